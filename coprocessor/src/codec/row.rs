//! The values of rows.
//!
//! ```text
//!  version 1   (column id, value) as pairs of datums; a single 0 has no columns
//!  version 2   0x80, flags, u16 count, u16 NULL count, sorted ids, sorted NULL ids, end offsets, values, [checksum]
//! ```
//!
//! Version 2 is little-endian. Its ids are 1 byte and its offsets 2 bytes long, or both 4 in a large row.

use super::datum::{self, take, take_array};
use crate::column::Value;
use crate::types::{EvalType, FieldType, JsonRef, SqlType, TimeZone, VectorRef};
use crate::{Error, Result};

const VERSION_2: u8 = 0x80;
const LARGE: u8 = 1;

/// What a row holds for a column.
pub(crate) enum Cell<'a> {
    /// A value in the format of version 2.
    Compact(&'a [u8]),
    /// A datum.
    Datum(&'a [u8]),
    Null,
    Absent,
}

/// Finds a column in a row. `hint` is the column's position in the previous row, which is usually the same.
#[inline(always)]
pub(crate) fn find<'a>(row: &'a [u8], id: i64, hint: &mut usize) -> Result<Cell<'a>> {
    if let [VERSION_2, 0, count, 0, null_count, 0, body @ ..] = row
        && let (count, null_count) = (usize::from(*count), usize::from(*null_count))
        && let Some((ids, rest)) = body.split_at_checked(count + null_count)
        && let Some((offsets, values)) = rest.split_at_checked(2 * count)
        && *hint < count
        && i64::from(ids[*hint]) == id
    {
        return value_at::<2>(offsets, values, *hint);
    }
    search(row, id, hint)
}

/// Returns the value of a string or blob column, unless it is NULL or absent.
///
/// # Errors
/// The row is malformed, or has another type in that column.
pub fn string_column(row: &[u8], id: i64) -> Result<Option<&[u8]>> {
    match find(row, id, &mut 0)? {
        Cell::Compact(value) => Ok(Some(value)),
        Cell::Datum([datum::BYTES, payload @ ..]) => datum::decode_bytes(&mut &payload[..]).map(Some),
        Cell::Datum([datum::NULL]) | Cell::Null | Cell::Absent => Ok(None),
        Cell::Datum(_) => Err(Error::corrupt("a column has no string")),
    }
}

fn search<'a>(row: &'a [u8], id: i64, hint: &mut usize) -> Result<Cell<'a>> {
    match row {
        [VERSION_2, flags, rest @ ..] if flags & LARGE == 0 => search_v2::<1, 2>(rest, id, hint),
        [VERSION_2, _, rest @ ..] => search_v2::<4, 4>(rest, id, hint),
        [] | [datum::NULL] => Ok(Cell::Absent),
        _ => search_v1(row, id),
    }
}

fn search_v1(mut row: &[u8], id: i64) -> Result<Cell<'_>> {
    while !row.is_empty() {
        let (found, value) = (datum::decode_int(&mut row)?, datum::split(&mut row)?);
        if found == id {
            return Ok(Cell::Datum(value));
        }
    }
    Ok(Cell::Absent)
}

fn search_v2<'a, const ID: usize, const OFFSET: usize>(
    mut rest: &'a [u8],
    id: i64,
    hint: &mut usize,
) -> Result<Cell<'a>> {
    let count = usize::from(u16::from_le_bytes(take_array(&mut rest)?));
    let null_count = usize::from(u16::from_le_bytes(take_array(&mut rest)?));
    let (ids, null_ids) = (take(&mut rest, count * ID)?, take(&mut rest, null_count * ID)?);
    let offsets = take(&mut rest, count * OFFSET)?;
    let position = |ids: &[u8]| ids.as_chunks::<ID>().0.binary_search_by_key(&id, |id| unsigned(id) as i64);
    if let Ok(position) = position(ids) {
        *hint = position;
        return value_at::<OFFSET>(offsets, rest, position);
    }
    Ok(if position(null_ids).is_ok() { Cell::Null } else { Cell::Absent })
}

#[inline(always)]
fn value_at<'a, const OFFSET: usize>(offsets: &[u8], values: &'a [u8], position: usize) -> Result<Cell<'a>> {
    let ends = offsets.as_chunks::<OFFSET>().0;
    let start = position.checked_sub(1).map_or(0, |previous| unsigned(&ends[previous]));
    let value = values.get(start..unsigned(&ends[position]));
    value.map(Cell::Compact).ok_or_else(|| Error::corrupt("a row's offsets are out of bounds"))
}

#[inline(always)]
fn unsigned<const N: usize>(little_endian: &[u8; N]) -> usize {
    let mut bytes = [0; 4];
    bytes[..N].copy_from_slice(little_endian);
    u32::from_le_bytes(bytes) as usize
}

/// Decodes an integer of 1, 2, 4 or 8 bytes.
#[inline(always)]
pub(crate) fn decode_int(bytes: &[u8], is_signed: bool) -> Result<i64> {
    Ok(match (bytes, is_signed) {
        (&[a], true) => i64::from(a as i8),
        (&[a], false) => i64::from(a),
        (&[a, b], true) => i16::from_le_bytes([a, b]).into(),
        (&[a, b], false) => u16::from_le_bytes([a, b]).into(),
        (&[a, b, c, d], true) => i32::from_le_bytes([a, b, c, d]).into(),
        (&[a, b, c, d], false) => u32::from_le_bytes([a, b, c, d]).into(),
        _ => i64::from_le_bytes(bytes.try_into().map_err(|_| Error::corrupt("an integer has a wrong length"))?),
    })
}

/// Decodes a [`Cell::Compact`]. `eval_type` is that of `field`; a caller that passes a constant gets specialised code.
#[inline(always)]
pub(crate) fn decode<'a>(
    mut bytes: &'a [u8],
    eval_type: EvalType,
    field: &FieldType,
    zone: &TimeZone,
) -> Result<Value<'a>> {
    match eval_type {
        EvalType::Int => {
            let is_signed = field.tp == SqlType::Year || !(field.is_unsigned() || field.tp.is_hybrid());
            decode_int(bytes, is_signed).map(Value::Int)
        }
        EvalType::Time => datum::stored_int(decode_int(bytes, false)?, eval_type, field, zone),
        EvalType::Duration => datum::stored_int(decode_int(bytes, true)?, eval_type, field, zone),
        EvalType::Real => datum::stored_real(&mut bytes, field),
        EvalType::Decimal => datum::stored_decimal(&mut bytes, field),
        EvalType::String => Ok(Value::String(bytes)),
        EvalType::Json => JsonRef::decode(&mut bytes).map(Value::Json),
        EvalType::Vector => VectorRef::decode(&mut bytes).map(Value::Vector),
    }
}
