//! Coprocessor requests like those that TiDB sends for short range queries, on a table of an id, a number and a text.

use std::ops::Range;
use std::rc::Rc;

use anyhow::{Result, ensure};
use base::Prng;
use base::codec::memcomparable;
use bytes::Bytes;
use prost::Message as _;
use proto::coprocessor::{KeyRange, Request};
use proto::tipb::{self, ExecType, Executor, Expr, ExprType, ScalarFuncSig};

use crate::client::tikv::{RpcMode, Tikv};
use crate::load::{Completion, Worker};
use crate::workload::data::DataSet;
use crate::workload::{Session, txn};

/// `t`, a table id that TiDB never allocates, and `_r`.
const ROW_PREFIX: &[u8] = b"txnkey-ct_r";
const ROWS: u64 = 100;
const TEXT_BYTES: usize = 112;
/// The request type of a plan.
const DAG: i64 = 103;

/// MySQL's type codes, the types of the columns, and the id of `utf8mb4_bin`.
const INT: i32 = 8;
const DECIMAL: i32 = 246;
const CHAR: i32 = 254;
const COLUMNS: [i32; 3] = [INT, INT, CHAR];
const COLLATION: i32 = -46;

pub(crate) struct PushdownWorker {
    session: Session,
    plans: [Bytes; 4],
    snapshot: u64,
}

impl PushdownWorker {
    /// Returns `workers` workers, which read at the timestamp `snapshot`.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        workers: usize,
        (rows, snapshot): (DataSet, u64),
        prng: &mut Prng,
    ) -> Vec<PushdownWorker> {
        let worker = |session| PushdownWorker { session, plans: plans(), snapshot };
        Session::many(client, RpcMode::Batched, workers, rows, prng).map(worker).collect()
    }
}

impl Worker for PushdownWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        let (session, start_ts) = (&mut self.session, self.snapshot);
        let ids = session.data.draw_range(&mut session.prng, ROWS).collect();
        let plan = &self.plans[session.prng.below(self.plans.len() as u64) as usize];
        let request = |ids: Vec<u64>| {
            let end = [&row_key(ids[ids.len() - 1])[..], &[0]].concat().into();
            let ranges = vec![KeyRange { start: row_key(ids[0]), end }];
            Request { tp: DAG, data: plan.clone(), ranges, start_ts, ..Default::default() }
        };
        for response in session
            .client
            .send_by_region(session.route(), ids, |id| memcomparable(&row_key(*id)).into(), request)
            .await?
        {
            let result = tipb::SelectResponse::decode(response.data.clone())?;
            let has_failed = result.error.is_some() || response.locked.is_some() || !response.other_error.is_empty();
            ensure!(!has_failed, "a query failed: {response:?}");
            ensure!(!result.chunks.is_empty(), super::MISSING_KEY);
        }
        Ok(Completion::now(1))
    }
}

/// Writes the table.
pub(crate) async fn prepare(client: &Tikv, rows: u64) -> Result<()> {
    let pairs = |ids: Range<u64>| ids.map(|id| (row_key(id), row(id))).collect();
    for first in (0..rows).step_by(ROWS as usize) {
        txn::write_pairs(client, (0, RpcMode::Unary), pairs(first..rows.min(first + ROWS))).await?;
    }
    Ok(())
}

/// Encodes an integer so that its bytes sort like its value.
fn ordered(value: u64) -> [u8; 8] {
    (value | 1 << 63).to_be_bytes()
}

pub(super) fn row_key(id: u64) -> Bytes {
    [ROW_PREFIX, &ordered(id)].concat().into()
}

/// Returns a row of version 2.
fn row(id: u64) -> Bytes {
    // The version, flags, counts of values and NULLs, column ids, and the end of each value.
    let header = [0x80, 0, 2, 0, 0, 0, 2, 3, 1, 0, 1 + TEXT_BYTES as u8, 0];
    let text = format!("{:016x}", base::hash::fold(1, id)).repeat(TEXT_BYTES / 16);
    [&header[..], &[(id % 8) as u8], text.as_bytes()].concat().into()
}

/// Returns plans that select, sum with a filter, group, and sort.
fn plans() -> [Bytes; 4] {
    let [id, number, text] = std::array::from_fn(|at| expr(ExprType::ColumnRef, COLUMNS[at], &ordered(at as u64), &[]));
    let call =
        |sig: ScalarFuncSig, tp, args: &[&Expr]| Expr { sig: sig.into(), ..expr(ExprType::ScalarFunc, tp, &[], args) };
    let sum = expr(ExprType::Sum, DECIMAL, &[], &[&call(ScalarFuncSig::CastIntAsDecimal, DECIMAL, &[&id])]);
    let aggregate = |group_by| {
        let agg_func = vec![sum.clone(), expr(ExprType::Count, INT, &[], &[&id])];
        let aggregation = Some(tipb::Aggregation { agg_func, group_by, streamed: false });
        Executor { aggregation, ..executor(ExecType::TypeAggregation) }
    };
    let selection = Some(tipb::Selection { conditions: vec![call(ScalarFuncSig::GeInt, INT, &[&id, &number])] });
    let order_by = vec![tipb::ByItem { expr: Some(text), desc: false }];
    let top_n = Some(tipb::TopN { limit: 10, order_by, ..Default::default() });
    [
        plan(Vec::new(), 3),
        plan(vec![Executor { selection, ..executor(ExecType::TypeSelection) }, aggregate(Vec::new())], 2),
        plan(vec![aggregate(vec![number])], 3),
        plan(vec![Executor { top_n, ..executor(ExecType::TypeTopN) }], 3),
    ]
}

/// Encodes a scan of the table, followed by `executors`, with `width` result columns.
fn plan(mut executors: Vec<Executor>, width: u32) -> Bytes {
    let column = |(column_id, tp)| tipb::ColumnInfo {
        column_id,
        tp,
        collation: COLLATION,
        pk_handle: column_id == 1,
        ..Default::default()
    };
    let scan = tipb::TableScan { columns: (1..).zip(COLUMNS).map(column).collect(), ..Default::default() };
    executors.insert(0, Executor { tbl_scan: Some(scan), ..executor(ExecType::TypeTableScan) });
    let (output_offsets, encode_type) = ((0..width).collect(), tipb::EncodeType::TypeChunk.into());
    tipb::DagRequest { executors, output_offsets, encode_type, ..Default::default() }.encode_to_vec().into()
}

fn executor(tp: ExecType) -> Executor {
    Executor { tp: tp.into(), ..Default::default() }
}

fn expr(tp: ExprType, result: i32, value: &[u8], children: &[&Expr]) -> Expr {
    Expr {
        tp: tp.into(),
        val: Bytes::copy_from_slice(value),
        children: children.iter().map(|child| child.encode_to_vec().into()).collect(),
        field_type: Some(tipb::FieldType {
            tp: result,
            flen: -1,
            decimal: -1,
            collate: COLLATION,
            ..Default::default()
        }),
        ..Default::default()
    }
}
