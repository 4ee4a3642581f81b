//! A DAG request: a scan and a chain of executors.

use std::time::Duration;

use mvcc::txn::Pairs;
use prost::Message;
use proto::tipb::{self, ExecType};

use crate::codec::key::INT_ROW_KEY_LEN;
use crate::executors::{self, Batch, Executor, IndexScan, Scan, TableScan, required};
use crate::handler::{Handler, PointRanges, ScanMode};
use crate::output::Output;
use crate::{Error, EvalContext, Flags, Result};

/// The longest chain of executors. TiDB builds at most a handful.
const EXECUTORS_MAX: usize = 64;

/// A page ends when its rows and its executors' state reach this size.
const PAGE_BYTES: usize = 8 << 20;

/// An aggregation with more groups than this is not divided, because every part might return all of them.
const DIVISIBLE_GROUPS_MAX: usize = 64;

/// The work of one executor.
#[derive(Clone, Copy, Default)]
struct Summary {
    rows: u64,
    iterations: u64,
}

impl Summary {
    fn record(&mut self, batch: &Batch<'_>) {
        self.rows += batch.len() as u64;
        self.iterations += 1;
    }
}

pub(crate) struct Dag {
    scan: Box<dyn Scan>,
    mode: ScanMode,
    chain: Chain,
    wants_summaries: bool,
    /// The plan ends with an aggregation, and the executors before it treat each row by itself.
    only_aggregates: bool,
}

/// The executors after the scan.
struct Chain {
    executors: Vec<Box<dyn Executor>>,
    /// The scan's summary, and then one for each of `executors`.
    summaries: Vec<Summary>,
    output: Output,
}

impl Dag {
    /// Builds the plan, and applies its settings to `cx`, which must have its time zone already.
    pub(crate) fn new(request: &tipb::DagRequest, keyspace_len: usize, cx: &mut EvalContext) -> Result<Dag> {
        configure(request, cx)?;
        let Some((first, rest)) = request.executors.split_first().filter(|(_, rest)| rest.len() < EXECUTORS_MAX) else {
            return Err(Error::plan(format!("a plan needs a list of 1 to {EXECUTORS_MAX} executors")));
        };
        let (scan, mode) = build_scan(first, keyspace_len)?;
        let mut schema = scan.schema().to_vec();
        let executors =
            rest.iter().map(|executor| executors::build(executor, &mut schema, cx)).collect::<Result<_>>()?;
        let summaries = vec![Summary::default(); request.executors.len()];
        let chain = Chain { executors, summaries, output: Output::new(request, &schema)? };
        let only_aggregates = rest.split_last().is_some_and(|(last, before)| {
            matches!(last.tp(), ExecType::TypeAggregation | ExecType::TypeStreamAgg)
                && before
                    .iter()
                    .all(|executor| matches!(executor.tp(), ExecType::TypeSelection | ExecType::TypeProjection))
        });
        Ok(Dag { scan, mode, chain, wants_summaries: request.collect_execution_summaries, only_aggregates })
    }
}

fn configure(request: &tipb::DagRequest, cx: &mut EvalContext) -> Result<()> {
    cx.flags = Flags(request.flags);
    if let Some(increment) = request.div_precision_increment {
        let increment = u8::try_from(increment).ok().filter(|increment| *increment <= 30);
        cx.div_precision_increment = increment.ok_or_else(|| Error::plan("div_precision_increment exceeds 30"))?;
    }
    if let Some(bytes) = request.max_allowed_packet {
        cx.max_allowed_packet = bytes.min(crate::column::BYTES_MAX as u64) as usize;
    }
    if let Some(count) = request.max_warning_count {
        cx.warnings_max = count.min(u16::MAX.into()) as usize;
    }
    Ok(())
}

fn build_scan(executor: &tipb::Executor, keyspace_len: usize) -> Result<(Box<dyn Scan>, ScanMode)> {
    match ExecType::try_from(executor.tp) {
        Ok(ExecType::TypeTableScan) => {
            let message = required(&executor.tbl_scan)?;
            let scan = TableScan::new(&message.columns, &message.primary_column_ids, keyspace_len)?;
            let points = match message.primary_column_ids.is_empty() {
                true => PointRanges::OfLength(keyspace_len + INT_ROW_KEY_LEN),
                false => PointRanges::None,
            };
            let mode = ScanMode { reverse: message.desc, key_only: scan.is_key_only(), points };
            Ok((Box::new(scan), mode))
        }
        Ok(ExecType::TypeIndexScan) => {
            let message = required(&executor.idx_scan)?;
            // A range over the whole index also runs from a key to its successor, so only a longer key can be a point.
            // The prefix of an index is as long as a row key with an integer handle.
            let index_prefix_len = keyspace_len + INT_ROW_KEY_LEN;
            let points = if message.unique { PointRanges::LongerThan(index_prefix_len) } else { PointRanges::None };
            let mode = ScanMode { reverse: message.desc, key_only: false, points };
            Ok((Box::new(IndexScan::new(message, keyspace_len)?), mode))
        }
        _ => Err(Error::plan("the first executor must be a table scan or an index scan")),
    }
}

impl Chain {
    /// Pushes a batch through the executors from the one at `first` on.
    fn push(&mut self, cx: &mut EvalContext, first: usize, mut batch: Batch<'_>) -> Result<()> {
        self.summaries[first].record(&batch);
        for (executor, summary) in self.executors.iter_mut().zip(&mut self.summaries[1..]).skip(first) {
            if batch.len() == 0 {
                return Ok(());
            }
            cx.held_bytes = 0;
            batch = executor.push(cx, batch)?;
            summary.record(&batch);
        }
        if batch.len() == 0 { Ok(()) } else { self.output.push(cx, batch) }
    }

    fn finish(&mut self, cx: &mut EvalContext) -> Result<()> {
        for index in 0..self.executors.len() {
            let batch = self.executors[index].finish()?;
            if batch.len() > 0 {
                self.push(cx, index + 1, batch)?;
            }
        }
        Ok(())
    }
}

impl Handler for Dag {
    fn scan_mode(&self) -> ScanMode {
        self.mode
    }

    fn rows_wanted(&self) -> usize {
        // A limit bounds the number of scanned rows only if it directly follows the scan. A limit that is already
        // reached ends the scan wherever it is in the chain.
        let mut wanted = self.chain.executors.iter().map(|executor| executor.rows_wanted());
        let first = wanted.next().unwrap_or(usize::MAX);
        if wanted.any(|rows| rows == 0) { 0 } else { first }
    }

    fn is_page_full(&self, rows: usize) -> bool {
        let pending = self.chain.executors.iter().map(|executor| executor.pending_rows());
        pending.sum::<usize>() + self.chain.output.rows >= rows || self.bytes() >= PAGE_BYTES
    }

    fn is_divisible(&self) -> bool {
        self.only_aggregates && !self.is_page_full(DIVISIBLE_GROUPS_MAX)
    }

    fn bytes(&self) -> usize {
        self.chain.output.bytes + self.chain.executors.iter().map(|executor| executor.bytes()).sum::<usize>()
    }

    fn push(&mut self, cx: &mut EvalContext, pairs: &Pairs) -> Result<()> {
        self.chain.push(cx, 0, Batch::scanned(&*self.scan, pairs))
    }

    fn finish(&mut self, cx: &mut EvalContext, elapsed: Duration) -> Result<Vec<u8>> {
        self.chain.finish(cx)?;
        let summary = |summary: &Summary| tipb::ExecutorExecutionSummary {
            time_processed_ns: Some(elapsed.as_nanos() as u64),
            num_produced_rows: Some(summary.rows),
            num_iterations: Some(summary.iterations),
        };
        let response = tipb::SelectResponse {
            chunks: std::mem::take(&mut self.chain.output.chunks),
            encode_type: self.chain.output.encode_type.into(),
            execution_summaries: self.chain.summaries.iter().filter(|_| self.wants_summaries).map(summary).collect(),
            ..with_warnings(cx)
        };
        Ok(response.encode_to_vec())
    }
}

fn with_warnings(cx: &EvalContext) -> tipb::SelectResponse {
    let warnings = cx.warnings().iter().map(to_proto).collect();
    tipb::SelectResponse { warnings, warning_count: cx.warning_count() as i64, ..Default::default() }
}

/// Encodes the response to a DAG request whose evaluation failed.
pub(crate) fn encode_error(cx: &EvalContext, error: &Error) -> Vec<u8> {
    tipb::SelectResponse { error: Some(to_proto(error)), ..with_warnings(cx) }.encode_to_vec()
}

fn to_proto(error: &Error) -> tipb::Error {
    tipb::Error { code: error.code().unwrap_or(crate::code::UNKNOWN), msg: error.message().to_owned() }
}
