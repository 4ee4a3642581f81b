//! The chunk encoding of results: one column after another, in TiDB's memory layout.
//!
//! ```text
//!  u32 rows, u32 NULL count, [bitmap, if there is a NULL], [rows + 1 offsets, if the length varies], data
//! ```

use crate::Result;
use crate::column::{Column, Value, check_size};
use crate::types::{EvalType, FieldType, SqlType};

/// Appends the first `rows` values of a column of the type `field`.
pub(crate) fn encode_column(column: &Column, rows: usize, field: &FieldType, out: &mut Vec<u8>) -> Result<()> {
    let (mut bitmap, mut nulls) = (vec![0u8; rows.div_ceil(8)], 0u32);
    for row in 0..rows {
        let is_null = column.is_null(row);
        bitmap[row / 8] |= u8::from(!is_null) << (row % 8);
        nulls += u32::from(is_null);
    }
    out.extend((rows as u32).to_le_bytes());
    out.extend(nulls.to_le_bytes());
    if nulls > 0 {
        out.extend(bitmap);
    }
    let width = fixed_width(field.tp);
    let offsets = out.len();
    if width.is_none() {
        out.resize(offsets + 8 * (rows + 1), 0);
    }
    let data = out.len();
    out.reserve(width.map_or(column.data_len(), |width| width * rows));
    for row in 0..rows {
        match column.get(row) {
            Value::Null => out.resize(out.len() + width.unwrap_or(0), 0),
            value => encode_value(value, field, out)?,
        }
        if width.is_none() {
            // The name of an ENUM or a SET may be much longer than its number.
            check_size(out.len())?;
            let end = (out.len() - data) as u64;
            out[offsets + 8 * (row + 1)..][..8].copy_from_slice(&end.to_le_bytes());
        }
    }
    Ok(())
}

fn fixed_width(tp: SqlType) -> Option<usize> {
    match tp.eval_type() {
        _ if tp == SqlType::Float => Some(4),
        _ if tp.is_hybrid() => None,
        EvalType::Int | EvalType::Real | EvalType::Time | EvalType::Duration => Some(8),
        EvalType::Decimal => Some(40),
        EvalType::String | EvalType::Json | EvalType::Vector => None,
    }
}

#[inline]
fn encode_value(value: Value<'_>, field: &FieldType, out: &mut Vec<u8>) -> Result<()> {
    match value {
        Value::Null => {}
        Value::Int(value) => {
            if field.tp != SqlType::Bit {
                out.extend(value.to_le_bytes());
            }
            if field.tp.is_hybrid() {
                field.write_hybrid(value as u64, out)?;
            }
        }
        Value::Real(value) if field.tp == SqlType::Float => out.extend((value as f32).to_le_bytes()),
        Value::Real(value) => out.extend(value.to_le_bytes()),
        Value::Decimal(value) => out.extend_from_slice(&value.to_chunk()),
        Value::String(bytes) => out.extend_from_slice(bytes),
        Value::Time(value) => out.extend(value.to_bits().to_le_bytes()),
        Value::Duration(value) => out.extend(value.nanos().to_le_bytes()),
        Value::Json(value) => value.encode(out),
        Value::Vector(value) => value.encode(out),
    }
    Ok(())
}
