//! The executors of a DAG request. Each batch of scanned pairs is pushed through the chain.

mod aggregate;
mod aggregation;
mod batch;
mod index_scan;
mod limit;
mod projection;
mod selection;
mod table_scan;
mod top_n;

use mvcc::txn::Pairs;
use proto::tipb::{self, ExecType};

pub(crate) use batch::Batch;
pub(crate) use index_scan::IndexScan;
pub(crate) use table_scan::TableScan;

use crate::column::Column;
use crate::expr::Expr;
use crate::types::{FieldType, TimeZone};
use crate::{Error, EvalContext, Result};

/// The id of the column that holds the row's integer handle. Columns with lower ids are special too.
const HANDLE_COLUMN: i64 = -1;
/// The id under which older versions of TiDB ask for the partition id.
const PARTITION_ID_COLUMN: i64 = -2;
/// The id of the column that holds the id of the row's table or partition.
const PHYSICAL_TABLE_ID_COLUMN: i64 = -3;
/// The id of the column that holds the row's commit timestamp.
const COMMIT_TS_COLUMN: i64 = -5;

/// The most columns of a scan or of a common handle. A table has at most 4,096.
pub(crate) const COLUMNS_MAX: usize = 8192;

/// The first executor, which decodes columns from scanned pairs.
pub(crate) trait Scan: Send + Sync {
    /// Returns the types of the columns.
    fn schema(&self) -> &[FieldType];

    /// Decodes the columns at `positions` for the pairs at `rows`.
    fn decode(&self, pairs: &Pairs, rows: &[u32], positions: &[usize], zone: &TimeZone) -> Result<Vec<Column>>;
}

/// An executor after the scan.
pub(crate) trait Executor: Send {
    /// Consumes a batch, and returns the rows that are ready.
    fn push<'a>(&mut self, cx: &mut EvalContext, batch: Batch<'a>) -> Result<Batch<'a>>;

    /// Returns the rows that were held back. It is called once, at the end of the input or of a page.
    fn finish(&mut self) -> Result<Batch<'static>> {
        Ok(Batch::default())
    }

    /// Returns how many more input rows can affect the output.
    fn rows_wanted(&self) -> usize {
        usize::MAX
    }

    /// Returns the number of held rows that count toward the page size.
    fn pending_rows(&self) -> usize {
        0
    }

    /// Returns the approximate memory of the held rows.
    fn bytes(&self) -> usize {
        0
    }
}

/// Builds an executor whose input has the types in `schema`, and replaces them by the types of its output.
pub(crate) fn build(
    executor: &tipb::Executor,
    schema: &mut Vec<FieldType>,
    cx: &mut EvalContext,
) -> Result<Box<dyn Executor>> {
    Ok(match ExecType::try_from(executor.tp) {
        Ok(ExecType::TypeSelection) => Box::new(selection::Selection::new(required(&executor.selection)?, schema, cx)?),
        Ok(ExecType::TypeProjection) => {
            Box::new(projection::Projection::new(required(&executor.projection)?, schema, cx)?)
        }
        Ok(ExecType::TypeLimit) => match required(&executor.limit)? {
            limit if limit.partition_by.is_empty() && !limit.truncate_key_expr.is_empty() => {
                Box::new(limit::LimitWithTies::new(limit, schema, cx)?)
            }
            limit => Box::new(limit::Limit::new(limit, schema, cx)?),
        },
        Ok(ExecType::TypeTopN) => Box::new(top_n::TopN::new(required(&executor.top_n)?, schema, cx)?),
        Ok(tp @ (ExecType::TypeAggregation | ExecType::TypeStreamAgg)) => {
            let is_sorted = tp == ExecType::TypeStreamAgg;
            Box::new(aggregation::Aggregation::new(required(&executor.aggregation)?, is_sorted, schema, cx)?)
        }
        Ok(tp) => return Err(Error::plan(format!("the executor {} is not supported here", tp.as_str_name()))),
        Err(_) => return Err(Error::plan(format!("unknown executor type {}", executor.tp))),
    })
}

/// Returns the message that a plan's type field selects.
pub(crate) fn required<T>(message: &Option<T>) -> Result<&T> {
    message.as_ref().ok_or_else(|| Error::plan("the plan lacks the message that its type requires"))
}

/// Returns the error for a special column that a scan cannot fill. No row has it, so it would read as NULL.
fn unsupported_column(id: i64, scan: &str) -> Error {
    Error::plan(format!("the special column {id} is not supported in {scan}"))
}

/// Returns the types of a scan's columns.
fn scan_schema(columns: &[tipb::ColumnInfo], primary_column_ids: &[i64]) -> Result<Vec<FieldType>> {
    if columns.len().max(primary_column_ids.len()) > COLUMNS_MAX {
        return Err(Error::plan(format!("a scan has more than {COLUMNS_MAX} columns")));
    }
    columns.iter().map(FieldType::from_column).collect()
}

/// Builds an expression whose values have the representation of its declared type, as an output column must.
fn build_output(expr: &tipb::Expr, schema: &[FieldType], cx: &mut EvalContext) -> Result<Expr> {
    let expr = Expr::build(expr, schema, cx)?;
    let eval_type = expr.field().tp.eval_type();
    expr.coerce(eval_type)
}

fn build_by_items(items: &[tipb::ByItem], schema: &[FieldType], cx: &mut EvalContext) -> Result<Vec<Expr>> {
    items.iter().map(|item| Expr::build(required(&item.expr)?, schema, cx)).collect()
}
