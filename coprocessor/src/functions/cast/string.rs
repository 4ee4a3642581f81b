//! Casts from numbers and strings to strings.

use crate::column::Scalar;
use crate::expr::{Call, Expr};
use crate::functions::string::fits_packet;
use crate::functions::{Sig, Table};
use crate::types::collation::utf8;
use crate::types::{Decimal, FieldType, SqlType, Str, number};
use crate::{Error, EvalContext, Result, code};

pub(in crate::functions) const FUNCTIONS: Table = &[
    (Sig::CastIntAsString, |call| cast::<i64>(call, format_int)),
    (Sig::CastRealAsString, |call| cast::<f64>(call, format_real)),
    (Sig::CastDecimalAsString, |call| cast::<Decimal>(call, |value, _| value.unrounded().to_string().into())),
    (Sig::CastStringAsString, |call| cast::<Str>(call, |text, _| text.to_vec())),
];

/// `format` is given the value and its type.
fn cast<A: Scalar>(call: Call, format: fn(A::Ref<'_>, &FieldType) -> Str) -> Result<Expr> {
    let (source, target) = (call.arg_field(0)?, call.field.clone());
    call.unary::<A, Str>(move |cx, value| fit_string(cx, format(value, &source), &target))
}

fn format_int(value: i64, field: &FieldType) -> Str {
    match value {
        0 if field.tp == SqlType::Year => "0000".into(),
        _ if field.is_unsigned() => (value as u64).to_string().into(),
        _ => value.to_string().into(),
    }
}

fn format_real(value: f64, field: &FieldType) -> Str {
    if field.tp == SqlType::Float { number::format_f32(value as f32).into() } else { number::format_f64(value).into() }
}

/// Cuts or pads `text` to the length of a cast's result type. Returns `None` if the padded string would be too long.
pub(in crate::functions) fn fit_string(cx: &mut EvalContext, mut text: Str, field: &FieldType) -> Result<Option<Str>> {
    let Ok(flen) = usize::try_from(field.flen) else { return Ok(Some(text)) };
    if text.len() > flen {
        cut(cx, &mut text, field, flen)?;
    } else if text.len() < flen && field.tp == SqlType::String && field.collation.is_binary() {
        if !fits_packet(cx, "cast_as_binary", flen)? {
            return Ok(None);
        }
        text.resize(flen, 0);
    }
    Ok(Some(text))
}

/// Shortens a string of more than `flen` bytes to `flen` characters, or bytes if the type counts those.
fn cut(cx: &mut EvalContext, text: &mut Str, field: &FieldType, flen: usize) -> Result<()> {
    let is_binary = field.collation.is_binary();
    let (kept, len) = match field.tp {
        _ if is_binary => (flen, text.len()),
        SqlType::TinyBlob | SqlType::Blob | SqlType::MediumBlob | SqlType::LongBlob => {
            let ends_in_char = |end: &usize| bstr::decode_last_utf8(&text[..*end]).0.is_some();
            ((1..=flen).rfind(ends_in_char).unwrap_or(0), text.len())
        }
        _ => (utf8::prefix_len(text, flen), utf8::char_count(text)),
    };
    let loses_only_blanks = !is_binary && text[kept..].iter().all(|byte| b" \t\n\r".contains(byte));
    let error = |code, problem| Error::sql(code, format!("{problem}, field len {flen}, data len {len}"));
    match field.tp {
        _ if kept == text.len() => {}
        SqlType::String if loses_only_blanks => {}
        SqlType::VarChar if loses_only_blanks => cx.warn(error(code::DATA_TRUNCATED, "Data truncated")),
        _ => cx.handle_truncate(error(code::DATA_TOO_LONG, "Data Too Long"))?,
    }
    text.truncate(kept);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flags;
    use crate::column::Value;
    use crate::functions::testing::{call, call_in, context, decimal, field, int, null, real, string, uint};
    use crate::types::Collation;

    /// `collation` is a protocol id: -46 is `utf8mb4_bin`, and -63 is `binary`.
    fn target(tp: SqlType, flen: i32, collation: i32) -> FieldType {
        FieldType { flen, collation: Collation::from_id(collation).expect("a collation"), ..field(tp) }
    }

    #[test]
    fn numbers_are_formatted_by_their_types() {
        let cases = [
            (Sig::CastIntAsString, int(i64::MIN), "-9223372036854775808"),
            (Sig::CastIntAsString, uint(u64::MAX), "18446744073709551615"),
            (Sig::CastIntAsString, (field(SqlType::Year), Value::Int(0)), "0000"),
            (Sig::CastIntAsString, null(), "NULL"),
            (Sig::CastRealAsString, real(1e21), "1000000000000000000000"),
            (Sig::CastRealAsString, real(-1.5e-7), "-0.00000015"),
            (Sig::CastRealAsString, (field(SqlType::Float), Value::Real(0.1f32.into())), "0.1"),
        ];
        for (sig, arg, expected) in cases {
            assert_eq!(call(sig, target(SqlType::VarString, -1, -46), &[arg]), expected);
        }
    }

    #[test]
    fn decimals_keep_their_scale() {
        assert_eq!(call(Sig::CastDecimalAsString, field(SqlType::VarString), &[decimal("-0.50")]), "-0.50");
    }

    #[test]
    fn strings_are_cut_or_padded() {
        let cases = [
            (SqlType::VarString, 2, -46, "中文", "中文"),
            (SqlType::VarString, 1, -46, "中文", "中 (warning 1406)"),
            (SqlType::VarString, 0, -46, "a", " (warning 1406)"),
            (SqlType::VarString, 1, -46, "a ", "a (warning 1406)"),
            (SqlType::VarChar, 1, -46, "a \t", "a (warning 1265)"),
            (SqlType::String, 1, -46, "a \n", "a"),
            (SqlType::String, 3, -46, "a", "a"),
            (SqlType::Blob, 5, -46, "中文", "中 (warning 1406)"),
            (SqlType::String, 3, -63, "中文", "中 (warning 1406)"),
            (SqlType::String, 1, -63, "a ", "a (warning 1406)"),
            (SqlType::String, 3, -63, "a", "a\0\0"),
            (SqlType::VarString, 3, -63, "a", "a"),
            (SqlType::String, i32::MAX, -63, "a", "NULL (warning 1301)"),
        ];
        for (tp, flen, collation, text, expected) in cases {
            let result = call(Sig::CastStringAsString, target(tp, flen, collation), &[string(text)]);
            assert_eq!(result, expected, "{text:?} as {tp:?}({flen})");
        }
    }

    #[test]
    fn a_strict_statement_fails_on_truncation() {
        let mut cx = context();
        cx.flags = Flags::IN_INSERT;
        assert_eq!(
            call_in(&mut cx, Sig::CastIntAsString, target(SqlType::VarString, 1, -46), &[int(12)]),
            "error 1406"
        );
    }
}
