//! Evaluates single function calls in tests.

use base::UnixTime;
use proto::tipb::ScalarFuncSig;

use crate::column::{Column, Value};
use crate::expr::{Call, Expr, Input};
use crate::types::{FieldFlags, FieldType, SqlType};
use crate::{EvalContext, functions};

/// An argument with its declared type.
pub(crate) type Arg<'a> = (FieldType, Value<'a>);

/// Returns the context of a SELECT in UTC at 2024-01-02 03:04:05.
pub(crate) fn context() -> EvalContext {
    EvalContext::new(UnixTime(1_704_164_645_000_000_000), 1)
}

pub(crate) fn field(tp: SqlType) -> FieldType {
    FieldType::new(tp)
}

pub(crate) fn unsigned() -> FieldType {
    FieldType { flags: FieldFlags::UNSIGNED, ..field(SqlType::LongLong) }
}

pub(crate) fn int(value: i64) -> Arg<'static> {
    (field(SqlType::LongLong), Value::Int(value))
}

pub(crate) fn uint(value: u64) -> Arg<'static> {
    (unsigned(), Value::Int(value as i64))
}

pub(crate) fn real(value: f64) -> Arg<'static> {
    (field(SqlType::Double), Value::Real(value))
}

pub(crate) fn decimal(text: &str) -> Arg<'static> {
    (field(SqlType::Decimal), Value::Decimal(text.parse().expect("a decimal")))
}

/// Returns a string in `utf8mb4_bin`.
pub(crate) fn string(text: &str) -> Arg<'_> {
    let collation = crate::types::Collation::from_id(-46).expect("utf8mb4_bin");
    (FieldType { collation, ..field(SqlType::VarString) }, Value::String(text.as_bytes()))
}

pub(crate) fn null() -> Arg<'static> {
    (field(SqlType::Null), Value::Null)
}

/// Calls a function in a SELECT. Returns text such as `12`, `NULL`, `0 (warning 1292)` or `error 1690`.
pub(crate) fn call(sig: ScalarFuncSig, result: FieldType, args: &[Arg<'_>]) -> String {
    call_in(&mut context(), sig, result, args)
}

/// Like [`call`]. It passes the arguments as columns, and checks that constants give the same result.
pub(crate) fn call_in(cx: &mut EvalContext, sig: ScalarFuncSig, result: FieldType, args: &[Arg<'_>]) -> String {
    let columns: Vec<_> =
        args.iter().map(|(field, value)| Some(Column::single(field.tp.eval_type(), *value))).collect();
    let mut run = |args: Vec<Expr>| {
        let (known, prng) = (cx.warnings().len(), cx.prng.clone());
        let expr = functions::build(sig as i32, Call::new(result.clone(), args));
        let text = expr.and_then(|expr| Ok(show(expr.eval(cx, Input::new(&columns, 1))?.value(0), &result)));
        cx.prng = prng;
        let text = text.unwrap_or_else(|error| match error.code() {
            Some(code) => format!("error {code}"),
            None => format!("plan error: {error}"),
        });
        let codes = cx.warnings()[known..].iter().filter_map(|warning| warning.code());
        codes.fold(text, |text, code| format!("{text} (warning {code})"))
    };
    let text =
        run(args.iter().enumerate().map(|(position, (field, _))| Expr::column(position, field.clone())).collect());
    assert_eq!(run(args.iter().map(|(field, value)| Expr::constant(*value, field.clone())).collect()), text);
    text
}

/// Formats a value of the type `field`.
pub(crate) fn show(value: Value<'_>, field: &FieldType) -> String {
    match value {
        Value::Null => "NULL".into(),
        Value::Int(value) if field.is_unsigned() => (value as u64).to_string(),
        Value::Int(value) => value.to_string(),
        Value::Real(value) => value.to_string(),
        Value::Decimal(value) => value.to_string(),
        Value::String(bytes) => bstr::BStr::new(bytes).to_string(),
        Value::Time(value) => value.to_string(),
        Value::Duration(value) => value.to_string(),
        Value::Json(value) => value.to_string(),
        Value::Vector(value) => value.to_string(),
    }
}
