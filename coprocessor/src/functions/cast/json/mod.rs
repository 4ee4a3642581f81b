//! Casts to and from JSON.

use super::fit_unpadded;
use super::number::fit_decimal;
use crate::column::Scalar;
use crate::expr::{Call, Expr};
use crate::functions::{Sig, Table};
use crate::types::json::{Node, unquote};
use crate::types::time::null_if_invalid;
use crate::types::{Decimal, Duration, FieldFlags, FieldType, Json, JsonRef, SqlType, Str, Time, TimeKind, number};
use crate::{Error, EvalContext, Flags, Result, code};

pub(in crate::functions) const FUNCTIONS: Table = &[
    (Sig::CastIntAsJson, from_int),
    (Sig::CastRealAsJson, |call| call.unary::<f64, Json>(|_, value| Ok(Some(value.into())))),
    (Sig::CastDecimalAsJson, |call| call.unary::<Decimal, Json>(|_, value| Ok(Some(value.to_f64().into())))),
    (Sig::CastStringAsJson, from_string),
    (Sig::CastTimeAsJson, |call| call.unary::<Time, Json>(|_, value| Ok(Some(value.into())))),
    (Sig::CastDurationAsJson, |call| call.unary::<Duration, Json>(|_, value| Ok(Some(value.into())))),
    (Sig::CastJsonAsJson, |call| cast::<Json>(call, |_, value, _| Ok(Some(value.into())))),
    (Sig::CastJsonAsInt, |call| cast(call, |cx, value, field| to_int(cx, value, field.is_unsigned()).map(Some))),
    (Sig::CastJsonAsReal, |call| cast(call, |cx, value, _| value.to_f64(cx).map(Some))),
    (Sig::CastJsonAsDecimal, |call| cast(call, to_decimal)),
    (Sig::CastJsonAsString, |call| cast(call, |cx, value, field| fit_unpadded(cx, value.to_string(), field))),
    (Sig::CastJsonAsTime, |call| cast(call, to_time)),
    (Sig::CastJsonAsDuration, |call| cast(call, to_duration)),
];

fn from_int(call: Call) -> Result<Expr> {
    let source = call.arg_field(0)?;
    let convert: fn(i64) -> Json = if source.has(FieldFlags::BOOLEAN) {
        |value| (value != 0).into()
    } else if source.is_unsigned() || source.tp == SqlType::Year {
        |value| (value as u64).into()
    } else {
        Json::from
    };
    call.unary::<i64, Json>(move |_, value| Ok(Some(convert(value))))
}

fn from_string(call: Call) -> Result<Expr> {
    let (source, parses) = (call.arg_field(0)?, call.field.has(FieldFlags::PARSE_TO_JSON));
    let is_binary = source.collation.is_binary() && !source.tp.is_hybrid();
    call.unary::<Str, Json>(move |cx, text| match (is_binary, parses) {
        (true, _) => opaque(cx, text, &source).map(Some),
        (false, true) => Json::parse(text).map(Some),
        (false, false) => Ok(Some(Json::string(text))),
    })
}

/// A BINARY(n) is cut or padded to n bytes.
fn opaque(cx: &EvalContext, bytes: &[u8], source: &FieldType) -> Result<Json> {
    let len = if source.tp == SqlType::String && source.flen > 0 { source.flen as usize } else { bytes.len() };
    if len > cx.max_allowed_packet.max(bytes.len()) {
        return Err(Error::sql(code::ALLOWED_PACKET_OVERFLOWED, format!("BINARY({len}) exceeds max_allowed_packet")));
    }
    let mut bytes = bytes.to_vec();
    bytes.resize(len, 0);
    Ok(Json::opaque(source.tp as u8, &bytes))
}

fn cast<R: Scalar>(
    call: Call,
    convert: fn(&mut EvalContext, JsonRef<'_>, &FieldType) -> Result<Option<R>>,
) -> Result<Expr> {
    let field = call.field.clone();
    call.unary::<Json, R>(move |cx, value| convert(cx, value, &field))
}

fn to_int(cx: &mut EvalContext, value: JsonRef<'_>, unsigned: bool) -> Result<i64> {
    match value.node() {
        Node::Bool(value) => Ok(value.into()),
        Node::Int(value @ ..0) if unsigned && cx.flags.has(Flags::IN_INSERT) => {
            cx.handle_truncate(number::overflows(value, "bigint")).map(|()| 0)
        }
        Node::Int(value) => Ok(value),
        Node::Uint(value) if !unsigned && value > i64::MAX as u64 => {
            cx.handle_truncate(number::overflows(value, "bigint")).map(|()| i64::MAX)
        }
        Node::Uint(value) => Ok(value as i64),
        Node::Double(value) if unsigned => Ok(number::f64_to_u64(cx, value)? as i64),
        Node::Double(value) => number::f64_to_i64(cx, value),
        Node::String(text @ [b'-', _, ..]) => number::str_to_i64(cx, text),
        Node::String(text) => Ok(number::str_to_u64(cx, text)? as i64),
        _ => cx.handle_truncate(Error::truncated("INTEGER", value)).map(|()| 0),
    }
}

fn to_decimal(cx: &mut EvalContext, value: JsonRef<'_>, field: &FieldType) -> Result<Option<Decimal>> {
    let decimal = match value.node() {
        Node::Bool(value) => i64::from(value).into(),
        Node::Int(value) => value.into(),
        Node::Uint(value) => value.into(),
        Node::Double(value) => number::str_to_decimal(cx, number::format_f64_compact(value).as_bytes())?,
        Node::String(text) => number::str_to_decimal(cx, text)?,
        _ => cx.handle_truncate(Error::truncated("DECIMAL", value)).map(|()| Decimal::ZERO)?,
    };
    fit_decimal(cx, decimal, field).map(Some)
}

fn to_time(cx: &mut EvalContext, value: JsonRef<'_>, field: &FieldType) -> Result<Option<Time>> {
    let (kind, fsp) = (field.time_kind(), field.fsp());
    let time = match value.node() {
        Node::Time(time) => Ok(time.with_fsp(fsp).with_kind(kind)),
        Node::Duration(duration) => {
            duration.to_time(cx).and_then(|time| time.convert(cx, kind)?.round(&cx.time_zone, fsp))
        }
        Node::String(text) => Time::parse(cx, &unquote(text).unwrap_or(text.into()), kind, fsp),
        _ => {
            let name = match kind {
                TimeKind::Date => "date",
                TimeKind::DateTime => "datetime",
                TimeKind::Timestamp => "timestamp",
            };
            return cx.handle_truncate(Error::truncated(name, value)).map(|()| None);
        }
    };
    Ok(null_if_invalid(cx, time)?.map(|time| if kind == TimeKind::Date { time.midnight() } else { time }))
}

fn to_duration(cx: &mut EvalContext, value: JsonRef<'_>, field: &FieldType) -> Result<Option<Duration>> {
    let fsp = field.fsp();
    Ok(Some(match value.node() {
        // TiDB does not round in either case.
        Node::Time(time) => time.to_duration().with_fsp(fsp),
        Node::Duration(duration) => duration,
        Node::String(text) => {
            Duration::parse(cx, &unquote(text).unwrap_or(text.into()), fsp)?.unwrap_or(Duration::new(0, fsp)?)
        }
        _ => return cx.handle_truncate(Error::truncated("TIME", value)).map(|()| None),
    }))
}

#[cfg(test)]
mod tests;
