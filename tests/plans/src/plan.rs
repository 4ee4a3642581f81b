//! Builders of expressions, executors and requests.

use prost::Message;
use proto::coprocessor::{KeyRange, Request};
use proto::tipb::{self, ColumnInfo, ExecType, Executor, Expr, ExprType, FieldType, ScalarFuncSig};

use crate::{Cell, TABLE, index_key, ordered};

/// The type code of BIGINT.
pub const INT: i32 = 8;
/// The type code of VARCHAR.
pub const TEXT: i32 = 15;
/// The type code of DECIMAL.
pub const DECIMAL: i32 = 246;
/// The statement flags of a SELECT.
pub const SELECT: u64 = 0b1_1110_0010;

/// Returns a nullable binary type of unspecified length.
pub fn field(tp: i32) -> FieldType {
    FieldType { tp, flen: -1, decimal: -1, collate: -63, ..Default::default() }
}

/// Returns a nullable binary column of unspecified length.
pub fn column(column_id: i64, tp: i32) -> ColumnInfo {
    ColumnInfo { column_id, tp, column_len: -1, decimal: -1, collation: -63, ..Default::default() }
}

/// Returns the integer primary key, whose id is 1.
pub fn handle_column() -> ColumnInfo {
    ColumnInfo { pk_handle: true, ..column(1, INT) }
}

/// Returns an expression without children.
pub fn leaf(tp: ExprType, val: &[u8], field: FieldType) -> Expr {
    Expr { tp: tp.into(), val: val.to_vec().into(), field_type: Some(field), ..Default::default() }
}

/// Returns a reference to an input column, with that column's type.
pub fn input(position: i64) -> Expr {
    Expr { field_type: None, ..leaf(ExprType::ColumnRef, &ordered(position), field(INT)) }
}

/// Returns a constant.
pub fn constant(cell: Cell) -> Expr {
    match cell {
        Cell::Null => leaf(ExprType::Null, &[], field(6)),
        Cell::Int(value) => leaf(ExprType::Int64, &ordered(value), field(INT)),
        Cell::Text(text) => leaf(ExprType::Bytes, &text, field(TEXT)),
    }
}

/// Returns a call of an aggregate function with a result of the type `tp`.
pub fn aggregate(function: ExprType, tp: i32, args: &[Expr]) -> Expr {
    Expr { children: args.iter().map(|arg| arg.encode_to_vec().into()).collect(), ..leaf(function, &[], field(tp)) }
}

/// Returns a call of a scalar function with a result of the type `tp`.
pub fn call(sig: ScalarFuncSig, tp: i32, args: &[Expr]) -> Expr {
    Expr { sig: sig.into(), ..aggregate(ExprType::ScalarFunc, tp, args) }
}

fn executor(tp: ExecType) -> Executor {
    Executor { tp: tp.into(), ..Default::default() }
}

/// Returns a table scan.
pub fn table_scan(columns: &[ColumnInfo], primary_column_ids: &[i64], desc: bool) -> Executor {
    let (columns, primary_column_ids) = (columns.to_vec(), primary_column_ids.to_vec());
    let scan = tipb::TableScan { columns, primary_column_ids, desc, ..Default::default() };
    Executor { tbl_scan: Some(scan), ..executor(ExecType::TypeTableScan) }
}

/// Returns an ascending index scan.
pub fn index_scan(columns: &[ColumnInfo], primary_column_ids: &[i64], unique: bool) -> Executor {
    let (columns, primary_column_ids) = (columns.to_vec(), primary_column_ids.to_vec());
    let scan = tipb::IndexScan { columns, primary_column_ids, unique, ..Default::default() };
    Executor { idx_scan: Some(scan), ..executor(ExecType::TypeIndexScan) }
}

/// Returns a selection.
pub fn selection(conditions: Vec<Expr>) -> Executor {
    Executor { selection: Some(tipb::Selection { conditions }), ..executor(ExecType::TypeSelection) }
}

/// Returns a projection.
pub fn projection(exprs: Vec<Expr>) -> Executor {
    Executor { projection: Some(tipb::Projection { exprs }), ..executor(ExecType::TypeProjection) }
}

/// Returns an item of ORDER BY or PARTITION BY.
pub fn by(expr: Expr, desc: bool) -> tipb::ByItem {
    tipb::ByItem { expr: Some(expr), desc }
}

/// Returns a limit.
pub fn limit(limit: u64, partition_by: Vec<tipb::ByItem>) -> Executor {
    Executor { limit: Some(tipb::Limit { limit, partition_by, ..Default::default() }), ..executor(ExecType::TypeLimit) }
}

/// Returns a limit that also keeps the rows that tie with its last one in `truncate_key_expr`.
pub fn limit_with_ties(limit: u64, truncate_key_expr: Vec<Expr>) -> Executor {
    let limit = tipb::Limit { limit, truncate_key_expr, ..Default::default() };
    Executor { limit: Some(limit), ..executor(ExecType::TypeLimit) }
}

/// Returns a TopN.
pub fn top_n(limit: u64, order_by: Vec<tipb::ByItem>, partition_by: Vec<tipb::ByItem>) -> Executor {
    Executor { top_n: Some(tipb::TopN { limit, order_by, partition_by }), ..executor(ExecType::TypeTopN) }
}

/// Returns an aggregation, by hashing or over sorted input.
pub fn aggregation(agg_func: Vec<Expr>, group_by: Vec<Expr>, streamed: bool) -> Executor {
    let tp = if streamed { ExecType::TypeStreamAgg } else { ExecType::TypeAggregation };
    Executor { aggregation: Some(tipb::Aggregation { agg_func, group_by, streamed }), ..executor(tp) }
}

/// Returns a SELECT of the first `width` columns of the last executor, as datums.
pub fn dag(executors: Vec<Executor>, width: u32) -> tipb::DagRequest {
    tipb::DagRequest { executors, output_offsets: (0..width).collect(), flags: SELECT, ..Default::default() }
}

/// Returns a SELECT that looks up the rows of the entries that `index_side` outputs, and passes them to `row_side`, which
/// starts with a table scan. The channel has the first `handle + 1` columns of an entry, of which the last is the handle.
pub fn lookup(mut index_side: Vec<Executor>, handle: u32, mut row_side: Vec<Executor>, width: u32) -> tipb::DagRequest {
    let executor_idx = index_side.len() as u32 + 1;
    index_side.last_mut().expect("an index scan").parent_idx = executor_idx;
    row_side[0].tbl_scan.as_mut().expect("a table scan").table_id = TABLE;
    let index_lookup = Some(tipb::IndexLookUp { index_handle_offsets: vec![handle], keep_order: false });
    row_side.insert(1, Executor { index_lookup, ..executor(ExecType::TypeIndexLookUp) });
    let channel = tipb::IntermediateOutputChannel { executor_idx, output_offsets: (0..=handle).collect() };
    tipb::DagRequest { intermediate_output_channels: vec![channel], ..dag([index_side, row_side].concat(), width) }
}

/// Returns a DAG request over the whole index.
pub fn index_request(plan: &tipb::DagRequest) -> Request {
    let range = KeyRange { start: index_key(&[]).into(), end: [index_key(&[]), vec![0xff]].concat().into() };
    Request { ranges: vec![range], ..request(103, plan) }
}

/// Returns a request of the type `tp` over all keys.
pub fn request(tp: i64, message: &impl Message) -> Request {
    Request { tp, data: message.encode_to_vec().into(), ranges: vec![KeyRange::default()], ..Default::default() }
}
