//! ANALYZE: samples, sketches and histograms of one region, which TiDB merges into a table's statistics.
//!
//! Values are datums, and timestamps stay in UTC.

mod columns;
mod histogram;
mod index;
mod row_sampling;
mod sketch;

use std::time::Duration;

use mvcc::txn::Pairs;
use prost::Message;
use proto::tipb::{self, AnalyzeType};

use self::columns::ColumnStatistics;
use self::index::IndexStatistics;
use self::row_sampling::RowSampling;
use crate::codec::datum;
use crate::column::Value;
use crate::executors::required;
use crate::handler::Handler;
use crate::types::{FieldType, TimeZone};
use crate::{Error, EvalContext, Result};

/// Builds the handler of a request. Keys start with `keyspace_len` bytes of keyspace.
pub(crate) fn build(request: &tipb::AnalyzeReq, keyspace_len: usize) -> Result<Box<dyn Handler>> {
    let index = |is_handle| IndexStatistics::new(required(&request.idx_req)?, is_handle, keyspace_len);
    let columns = || ColumnStatistics::new(required(&request.col_req)?, keyspace_len);
    Ok(match AnalyzeType::try_from(request.tp) {
        Ok(AnalyzeType::TypeFullSampling) => Box::new(RowSampling::new(required(&request.col_req)?, keyspace_len)?),
        Ok(AnalyzeType::TypeIndex) => Box::new(index(false)?),
        Ok(AnalyzeType::TypeCommonHandle) => Box::new(index(true)?),
        Ok(AnalyzeType::TypeColumn) => Box::new(columns()?),
        Ok(AnalyzeType::TypeMixed) => Box::new(Mixed(columns()?, index(true)?)),
        _ => return Err(Error::plan(format!("the ANALYZE request type {} is not supported", request.tp))),
    })
}

/// The statistics of a table's columns and of its common handle, from one scan.
struct Mixed(ColumnStatistics, IndexStatistics);

impl Handler for Mixed {
    fn bytes(&self) -> usize {
        self.0.bytes() + self.1.bytes()
    }

    fn push(&mut self, cx: &mut EvalContext, pairs: &Pairs) -> Result<()> {
        self.0.push(cx, pairs)?;
        self.1.push(cx, pairs)
    }

    fn finish(&mut self, _: &mut EvalContext, _: Duration) -> Result<Vec<u8>> {
        let (columns_resp, index_resp) = (Some(self.0.response()), Some(self.1.response()));
        Ok(tipb::AnalyzeMixedResp { columns_resp, index_resp }.encode_to_vec())
    }
}

/// Converts a size of the request.
fn size(value: impl Into<i64>, name: &str) -> Result<usize> {
    usize::try_from(value.into()).map_err(|_| Error::plan(format!("{name} is negative")))
}

/// Appends a column's value as the datum that TiDB would store for it.
fn encode_value(value: Value<'_>, field: &FieldType, out: &mut Vec<u8>) -> Result<()> {
    match (value, u8::try_from(field.flen), u8::try_from(field.decimal)) {
        (Value::Decimal(value), Ok(precision @ 1..), Ok(scale)) => {
            datum::encode_decimal(value, Some((precision, scale)), out)
        }
        _ => datum::encode(value, field, &TimeZone::utc(), out),
    }
}

/// Like [`encode_value`], but with a string's sort key in its place, so that equal values get equal bytes.
fn encode_comparable(value: Value<'_>, field: &FieldType, sort_key: &mut Vec<u8>, out: &mut Vec<u8>) -> Result<()> {
    let Value::String(text) = value else { return encode_value(value, field, out) };
    sort_key.clear();
    field.collation.write_sort_key(text, sort_key);
    encode_value(Value::String(sort_key), field, out)
}
