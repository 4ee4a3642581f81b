//! Datums: a flag byte and a payload. They make up keys, rows of version 1, and the default result encoding.

use base::codec::{decode_memcomparable, decode_varint, encode_varint};

use crate::column::{Column, Value};
use crate::types::{Decimal, Duration, EvalType, FieldType, JsonRef, SqlType, Time, TimeZone, VectorRef};
use crate::{Error, Result};

pub(crate) const NULL: u8 = 0;
const COMPARABLE_BYTES: u8 = 1;
pub(super) const BYTES: u8 = 2;
const INT: u8 = 3;
const UINT: u8 = 4;
const FLOAT: u8 = 5;
const DECIMAL: u8 = 6;
const DURATION: u8 = 7;
const VARINT: u8 = 8;
const UVARINT: u8 = 9;
const JSON: u8 = 10;
const VECTOR: u8 = 20;

const SIGN: u64 = 1 << 63;

/// Splits `len` bytes off the front of `bytes`.
#[inline]
pub(crate) fn take<'a>(bytes: &mut &'a [u8], len: usize) -> Result<&'a [u8]> {
    bytes.split_off(..len).ok_or_else(|| Error::corrupt("a value is truncated"))
}

/// Splits `N` bytes off the front of `bytes`.
#[inline]
pub(crate) fn take_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N]> {
    Ok(take(bytes, N)?.try_into().expect("the length is N"))
}

#[inline]
pub(crate) fn decode_u64(bytes: &mut &[u8]) -> Result<u64> {
    take_array(bytes).map(u64::from_be_bytes)
}

/// Decodes an integer whose bytes sort like its value.
#[inline]
pub(crate) fn decode_i64(bytes: &mut &[u8]) -> Result<i64> {
    Ok((decode_u64(bytes)? ^ SIGN) as i64)
}

/// Decodes a float whose bytes sort like its value.
#[inline]
pub(crate) fn decode_f64(bytes: &mut &[u8]) -> Result<f64> {
    let bits = decode_u64(bytes)?;
    Ok(f64::from_bits(if bits & SIGN != 0 { bits ^ SIGN } else { !bits }))
}

fn decode_zigzag(bytes: &mut &[u8]) -> Result<i64> {
    let zigzag = decode_varint(bytes)?;
    Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}

fn encode_zigzag(value: i64, out: &mut Vec<u8>) {
    encode_varint((value << 1 ^ value >> 63) as u64, out);
}

pub(super) fn decode_bytes<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8]> {
    let len = decode_zigzag(bytes)?;
    take(bytes, len as usize)
}

/// Splits one datum, with its flag, off the front of `bytes`.
pub(crate) fn split<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8]> {
    let mut rest = *bytes;
    let [flag] = take_array(&mut rest)?;
    let len = match flag {
        NULL => 0,
        INT | UINT | FLOAT | DURATION => 8,
        VARINT | UVARINT => decode_varint(&mut rest).map(|_| 0)?,
        BYTES => decode_zigzag(&mut rest)? as usize,
        // The last group of nine bytes has a marker below 0xFF.
        COMPARABLE_BYTES => 9 * (1 + rest.chunks(9).take_while(|group| group.get(8) == Some(&0xFF)).count()),
        DECIMAL => Decimal::encoded_len(rest)?,
        JSON => JsonRef::encoded_len(rest)?,
        VECTOR => VectorRef::encoded_len(rest)?,
        _ => return Err(Error::corrupt(format_args!("unknown datum flag {flag}"))),
    };
    take(&mut rest, len)?;
    take(bytes, bytes.len() - rest.len())
}

/// Decodes an integer datum of any form, and advances `bytes`.
pub(crate) fn decode_int(bytes: &mut &[u8]) -> Result<i64> {
    match take_array(bytes)? {
        [INT | DURATION] => decode_i64(bytes),
        [UINT] => Ok(decode_u64(bytes)? as i64),
        [VARINT] => decode_zigzag(bytes),
        [UVARINT] => Ok(decode_varint(bytes)? as i64),
        [flag] => Err(Error::corrupt(format_args!("expected an integer, found the datum flag {flag}"))),
    }
}

/// Decodes a string datum of a key.
pub(crate) fn decode_key_string(datum: &[u8]) -> Result<Vec<u8>> {
    match datum {
        [COMPARABLE_BYTES, payload @ ..] => Ok(decode_memcomparable(payload)?.0),
        _ => Err(Error::corrupt("expected a string in a key")),
    }
}

/// Decodes a datum of a column of the type `field`, and appends it to `column`.
pub(crate) fn decode_into(datum: &[u8], field: &FieldType, zone: &TimeZone, column: &mut Column) -> Result<()> {
    let payload = &mut &datum[..];
    let [flag] = take_array(payload)?;
    let string;
    let value = match (field.tp.eval_type(), flag) {
        (_, NULL) => Value::Null,
        (eval_type @ (EvalType::Int | EvalType::Time | EvalType::Duration), _) => {
            stored_int(decode_int(&mut &datum[..])?, eval_type, field, zone)?
        }
        (EvalType::String, BYTES) => Value::String(decode_bytes(payload)?),
        (EvalType::String, COMPARABLE_BYTES) => {
            string = decode_key_string(datum)?;
            Value::String(&string)
        }
        (EvalType::Real, FLOAT) => stored_real(payload, field)?,
        (EvalType::Decimal, DECIMAL) => stored_decimal(payload, field)?,
        (EvalType::Json, JSON) => Value::Json(JsonRef::decode(payload)?),
        (EvalType::Vector, VECTOR) => Value::Vector(VectorRef::decode(payload)?),
        _ => return Err(Error::corrupt(format_args!("a {:?} column has the datum flag {flag}", field.tp))),
    };
    column.push(value);
    Ok(())
}

/// Converts a stored integer to the time, the duration or the integer that it stands for.
#[inline(always)]
pub(crate) fn stored_int(
    value: i64,
    eval_type: EvalType,
    field: &FieldType,
    zone: &TimeZone,
) -> Result<Value<'static>> {
    Ok(match eval_type {
        EvalType::Time => Value::Time(Time::from_packed(value as u64, field.time_kind(), field.fsp(), zone)?),
        EvalType::Duration => Value::Duration(Duration::new(value, field.fsp())?),
        _ => Value::Int(value),
    })
}

/// Decodes a stored FLOAT or DOUBLE.
#[inline(always)]
pub(crate) fn stored_real(payload: &mut &[u8], field: &FieldType) -> Result<Value<'static>> {
    let value = decode_f64(payload)?;
    Ok(Value::Real(if field.tp == SqlType::Float { f64::from(value as f32) } else { value }))
}

/// Decodes a stored decimal, and rounds it if it has more scale than its column.
#[inline(always)]
pub(crate) fn stored_decimal(payload: &mut &[u8], field: &FieldType) -> Result<Value<'static>> {
    let value = Decimal::decode(payload)?;
    if field.decimal < 0 || i32::from(value.scale()) <= field.decimal {
        return Ok(Value::Decimal(value));
    }
    value.round(field.decimal).map(Value::Decimal).ok_or_else(|| Error::corrupt("a decimal is out of range"))
}

/// Appends the datum of a value of the type `field`, in the compact form that TiDB's statistics hash.
pub(crate) fn encode(value: Value<'_>, field: &FieldType, zone: &TimeZone, out: &mut Vec<u8>) -> Result<()> {
    match value {
        Value::Null => out.push(NULL),
        Value::Int(value) if field.tp.is_hybrid() || (field.is_unsigned() && field.tp != SqlType::Year) => {
            out.push(UVARINT);
            encode_varint(value as u64, out);
        }
        Value::Int(value) => encode_int(value, out),
        Value::Duration(value) => encode_int(value.nanos(), out),
        Value::Time(value) => {
            out.push(UVARINT);
            encode_varint(value.to_packed(zone)?, out);
        }
        Value::Real(value) => {
            out.push(FLOAT);
            out.extend((if value >= 0.0 { value.to_bits() | SIGN } else { !value.to_bits() }).to_be_bytes());
        }
        Value::Decimal(value) => encode_decimal(value, None, out)?,
        Value::String(bytes) => {
            out.push(BYTES);
            encode_zigzag(bytes.len() as i64, out);
            out.extend_from_slice(bytes);
        }
        Value::Json(value) => {
            out.push(JSON);
            value.encode(out);
        }
        Value::Vector(value) => {
            out.push(VECTOR);
            value.encode(out);
        }
    }
    Ok(())
}

fn encode_int(value: i64, out: &mut Vec<u8>) {
    out.push(VARINT);
    encode_zigzag(value, out);
}

/// Appends the datum of a decimal, with this precision and scale or else the value's own.
pub(crate) fn encode_decimal(value: Decimal, precision_and_scale: Option<(u8, u8)>, out: &mut Vec<u8>) -> Result<()> {
    out.push(DECIMAL);
    value.encode(precision_and_scale, out)
}
