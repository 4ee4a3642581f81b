//! Runs tables of calls that are written as text.
//!
//! A line is `Signature result_type | argument | ... => outcome`. Arguments are `NULL`, `'text'`, `1`, `1u`, `1.5`,
//! `1.5e0`, or a type and a value such as `date 2024-00-31`.

use proto::tipb::ScalarFuncSig as Sig;

use crate::column::Value;
use crate::functions::testing::{Arg, call_in, context, field, string, unsigned};
use crate::types::time::{TimeFields, text};
use crate::types::{Duration, FieldType, SqlType, Time, TimeZone};
use crate::{EvalContext, Flags, functions};

/// Returns the context of a SELECT in a zone with daylight saving time.
pub(in crate::functions) fn in_berlin() -> EvalContext {
    let mut cx = context();
    cx.time_zone = TimeZone::from_request("Europe/Berlin", 0).expect("a zone");
    cx
}

/// Returns the context of an UPDATE in strict mode.
pub(in crate::functions) fn in_update() -> EvalContext {
    let mut cx = context();
    cx.flags = Flags::IN_UPDATE_OR_DELETE;
    cx
}

/// Checks the outcome of every line, and reports all that differ.
pub(in crate::functions) fn check(context: impl Fn() -> EvalContext, table: &str) {
    let mut failures = Vec::new();
    for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (call, expected) = line.split_once(" => ").expect("an outcome");
        let mut parts = call.split(" | ");
        let (name, result) = parts.next().and_then(|head| head.split_once(' ')).expect("a result type");
        let sig: Sig = functions::signatures().find(|sig| sig.as_str_name() == name).expect("a signature");
        let outcome = call_in(&mut context(), sig, field_type(result), &parts.map(argument).collect::<Vec<_>>());
        if outcome != expected {
            failures.push(format!("{line}, but got {outcome}"));
        }
    }
    assert!(failures.is_empty(), "{} calls differ:\n{}", failures.len(), failures.join("\n"));
}

/// Reads `name`, `name(decimal)` or `name(flen,decimal)`.
fn field_type(text: &str) -> FieldType {
    let mut parts = text.split(['(', ',', ')']);
    let tp = match parts.next().expect("a name") {
        "int" => SqlType::LongLong,
        "real" => SqlType::Double,
        "decimal" => SqlType::Decimal,
        "char" => SqlType::VarString,
        "year" => SqlType::Year,
        "date" => SqlType::Date,
        "datetime" => SqlType::DateTime,
        "time" => SqlType::Duration,
        name => panic!("unknown type {name}"),
    };
    let mut sizes = parts.filter_map(|size| size.parse().ok()).rev();
    let (decimal, flen) = (sizes.next().unwrap_or(-1), sizes.next().unwrap_or(-1));
    FieldType { flen, decimal, ..field(tp) }
}

fn argument(literal: &str) -> Arg<'_> {
    if let Some(quoted) = literal.strip_prefix('\'') {
        return string(quoted.strip_suffix('\'').expect("a closing quote"));
    }
    let (tp, value) = match literal.split_once(' ') {
        Some((tp, value)) => return typed(field_type(tp), value),
        None if literal == "NULL" => (SqlType::Null, Value::Null),
        None if literal.ends_with('u') => {
            return (unsigned(), Value::Int(literal.trim_end_matches('u').parse::<u64>().expect("an integer") as i64));
        }
        None if literal.contains('e') => (SqlType::Double, Value::Real(literal.parse().expect("a real"))),
        None if literal.contains('.') => (SqlType::Decimal, Value::Decimal(literal.parse().expect("a decimal"))),
        None => (SqlType::LongLong, Value::Int(literal.parse().expect("an integer"))),
    };
    (FieldType::new(tp), value)
}

/// Builds a value from its fields, without the parsers under test and without validation.
fn typed<'a>(field: FieldType, value: &str) -> Arg<'a> {
    let (whole, fraction) = value.split_once('.').unwrap_or((value, ""));
    let mut numbers = whole.split(['-', ' ', ':']).filter_map(|number| number.parse::<u32>().ok());
    let [a, b, c, hour, minute, second] = std::array::from_fn(|_| numbers.next().unwrap_or(0));
    let (micro, fsp) = (text::fraction_micros(fraction.as_bytes()), fraction.len() as u8);
    let value = match field.tp {
        SqlType::Year => Value::Int(a.into()),
        SqlType::Duration => {
            let nanos = (i64::from((a * 60 + b) * 60 + c) * 1_000_000 + i64::from(micro)) * 1000;
            Value::Duration(Duration::new(if value.starts_with('-') { -nanos } else { nanos }, fsp).expect("a TIME"))
        }
        _ => {
            let fields = TimeFields { year: a, month: b, day: c, hour, minute, second, micro };
            Value::Time(Time::new(fields, field.time_kind(), fsp).expect("a time"))
        }
    };
    (field, value)
}
