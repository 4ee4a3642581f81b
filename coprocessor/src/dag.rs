//! A DAG request: a scan and a chain of executors, and after an index lookup a second chain.

use std::time::Duration;

use mvcc::txn::Pairs;
use prost::Message;
use proto::tipb::{self, ExecType};

use crate::chain::{Chain, Summary};
use crate::codec::key::INT_ROW_KEY_LEN;
use crate::executors::{Batch, IndexScan, Scan, TableScan, required};
use crate::handler::{Handler, PointRanges, ScanMode};
use crate::lookup::{IndexSide, Lookup, RowSide};
use crate::output::Output;
use crate::{Error, EvalContext, Flags, Result};

/// The longest chain of executors. TiDB builds at most a handful.
const EXECUTORS_MAX: usize = 64;

/// A page ends when its rows and its executors' state reach this size.
const PAGE_BYTES: usize = 8 << 20;

/// An aggregation with more groups than this is not divided, because every part might return all of them.
const DIVISIBLE_GROUPS_MAX: usize = 64;

pub(crate) struct Dag {
    scan: Box<dyn Scan>,
    mode: ScanMode,
    /// The executors after the scan, up to the lookup if there is one.
    chain: Chain,
    lookup: Option<Box<Lookup>>,
    /// Whether `chain` has passed all its rows to the lookup.
    has_ended_entries: bool,
    output: Output,
    wants_summaries: bool,
    /// The plan ends with an aggregation, and the executors before it treat each row by itself.
    only_aggregates: bool,
}

impl Dag {
    /// Builds the plan, and applies its settings to `cx`, which must have its time zone already. A lookup reads rows
    /// only if `lookup_start` is the start of the request's ranges.
    pub(crate) fn new(
        request: &tipb::DagRequest,
        keyspace_len: usize,
        lookup_start: Option<&[u8]>,
        cx: &mut EvalContext,
    ) -> Result<Dag> {
        configure(request, cx)?;
        if !(1..=EXECUTORS_MAX).contains(&request.executors.len()) {
            return Err(Error::plan(format!("a plan needs a list of 1 to {EXECUTORS_MAX} executors")));
        }
        let (scanned, row_side) = RowSide::split(request)?;
        let (first, rest) = (&scanned[0], &scanned[1..]);
        let keeps_columns = |executor: &tipb::Executor| {
            matches!(executor.tp(), ExecType::TypeSelection | ExecType::TypeLimit | ExecType::TypeTopN)
        };
        let wants_handle = row_side.as_ref().is_some_and(RowSide::has_common_handle) && rest.iter().all(keeps_columns);
        let (scan, mode, common_handle) = build_scan(first, keyspace_len, wants_handle)?;
        let mut schema = scan.schema().to_vec();
        let (chain, mut lookup) = (Chain::new(rest, &mut schema, cx)?, None);
        if let Some(row_side) = &row_side {
            let index_side = IndexSide { schema: &schema, common_handle, start: lookup_start, keyspace_len };
            let (built, row_schema) = Lookup::new(request, row_side, &index_side, cx)?;
            (lookup, schema) = (Some(Box::new(built)), row_schema);
        }
        let only_aggregates = rest.split_last().filter(|_| lookup.is_none()).is_some_and(|(last, before)| {
            matches!(last.tp(), ExecType::TypeAggregation | ExecType::TypeStreamAgg)
                && before
                    .iter()
                    .all(|executor| matches!(executor.tp(), ExecType::TypeSelection | ExecType::TypeProjection))
        });
        let (output, wants_summaries) =
            (Output::new(request, &request.output_offsets, &schema)?, request.collect_execution_summaries);
        Ok(Dag { scan, mode, chain, lookup, has_ended_entries: false, output, wants_summaries, only_aggregates })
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

/// Also returns the position of an added column with the common handle, if the plan `wants_handle` and an index has one.
fn build_scan(
    executor: &tipb::Executor,
    keyspace_len: usize,
    wants_handle: bool,
) -> Result<(Box<dyn Scan>, ScanMode, Option<usize>)> {
    match ExecType::try_from(executor.tp) {
        Ok(ExecType::TypeTableScan) => {
            let message = required(&executor.tbl_scan)?;
            let scan = TableScan::new(&message.columns, &message.primary_column_ids, keyspace_len)?;
            let points = match message.primary_column_ids.is_empty() {
                true => PointRanges::OfLength(keyspace_len + INT_ROW_KEY_LEN),
                false => PointRanges::None,
            };
            let (key_only, needs_commit_ts) = (scan.is_key_only(), scan.needs_commit_ts());
            Ok((Box::new(scan), ScanMode { reverse: message.desc, key_only, needs_commit_ts, points }, None))
        }
        Ok(ExecType::TypeIndexScan) => {
            let message = required(&executor.idx_scan)?;
            // A range over the whole index also runs from a key to its successor, so only a longer key can be a point.
            // The prefix of an index is as long as a row key with an integer handle.
            let index_prefix_len = keyspace_len + INT_ROW_KEY_LEN;
            let points = if message.unique { PointRanges::LongerThan(index_prefix_len) } else { PointRanges::None };
            let mut scan = IndexScan::new(message, keyspace_len)?;
            let common_handle = wants_handle.then(|| scan.add_common_handle()).flatten();
            Ok((Box::new(scan), ScanMode { reverse: message.desc, points, ..ScanMode::default() }, common_handle))
        }
        _ => Err(Error::plan("the first executor must be a table scan or an index scan")),
    }
}

impl Handler for Dag {
    fn scan_mode(&self) -> ScanMode {
        self.mode
    }

    fn rows_wanted(&self) -> usize {
        self.chain.rows_wanted().min(self.lookup.as_ref().map_or(usize::MAX, |lookup| lookup.entries_wanted()))
    }

    fn is_page_full(&self, rows: usize) -> bool {
        let in_lookup = self.lookup.as_ref().map_or(0, |lookup| lookup.pending_rows());
        self.chain.pending_rows() + in_lookup + self.output.rows >= rows || self.bytes() >= PAGE_BYTES
    }

    fn is_divisible(&self) -> bool {
        self.only_aggregates && !self.is_page_full(DIVISIBLE_GROUPS_MAX)
    }

    fn bytes(&self) -> usize {
        self.output.bytes + self.chain.bytes() + self.lookup.as_ref().map_or(0, |lookup| lookup.bytes())
    }

    fn push(&mut self, cx: &mut EvalContext, pairs: &Pairs) -> Result<()> {
        let batch = Batch::scanned(&*self.scan, pairs);
        match &mut self.lookup {
            Some(lookup) => self.chain.push(cx, batch, &mut **lookup),
            None => self.chain.push(cx, batch, &mut self.output),
        }
    }

    fn lookup(&self) -> Option<&Lookup> {
        self.lookup.as_deref()
    }

    fn lookup_mut(&mut self) -> Option<&mut Lookup> {
        self.lookup.as_deref_mut()
    }

    fn end_entries(&mut self, cx: &mut EvalContext) -> Result<()> {
        match &mut self.lookup {
            Some(lookup) if !std::mem::replace(&mut self.has_ended_entries, true) => {
                self.chain.finish(cx, &mut **lookup)
            }
            _ => Ok(()),
        }
    }

    fn push_rows(&mut self, cx: &mut EvalContext, rows: &Pairs) -> Result<()> {
        self.lookup.as_mut().map_or(Ok(()), |lookup| lookup.push_rows(cx, rows, &mut self.output))
    }

    fn finish(&mut self, cx: &mut EvalContext, elapsed: Duration) -> Result<Vec<u8>> {
        let (mut after_scan, mut intermediate_outputs) = (Vec::new(), Vec::new());
        if let Some(lookup) = &mut self.lookup {
            lookup.chain.finish(cx, &mut self.output)?;
            // The table scan and the lookup have the same rows.
            after_scan = [&lookup.chain.summaries[..1], &lookup.chain.summaries].concat();
            let (encode_type, chunks) = (lookup.channel.encode_type.into(), std::mem::take(&mut lookup.channel.chunks));
            intermediate_outputs.push(tipb::IntermediateOutput { encode_type, chunks });
        } else {
            self.chain.finish(cx, &mut self.output)?;
        }
        let summary = |summary: &Summary| tipb::ExecutorExecutionSummary {
            time_processed_ns: Some(elapsed.as_nanos() as u64),
            num_produced_rows: Some(summary.rows),
            num_iterations: Some(summary.iterations),
        };
        let summaries = self.chain.summaries.iter().chain(&after_scan).filter(|_| self.wants_summaries);
        let response = tipb::SelectResponse {
            chunks: std::mem::take(&mut self.output.chunks),
            encode_type: self.output.encode_type.into(),
            execution_summaries: summaries.map(summary).collect(),
            intermediate_outputs,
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
