//! Casts among integers, reals and decimals, and from strings to them.

use bstr::BStr;

use crate::expr::{Call, Expr};
use crate::functions::{Sig, Table};
use crate::types::decimal::ParseError;
use crate::types::number::{self, format_f64_compact, trim, widen};
use crate::types::{Decimal, FieldType, SqlType, Str};
use crate::{Error, EvalContext, Flags, Result};

/// MySQL's error code for a scale above the precision.
const M_BIGGER_THAN_D: i32 = 1427;
/// TiDB's codes for a string whose number is reinterpreted with the other signedness.
const CAST_AS_SIGNED_OVERFLOW: i32 = 8030;
const CAST_NEGATIVE_AS_UNSIGNED: i32 = 8031;

pub(in crate::functions) const FUNCTIONS: Table = &[
    (Sig::CastIntAsInt, int_as_int),
    (Sig::CastIntAsReal, int_as_real),
    (Sig::CastIntAsDecimal, int_as_decimal),
    (Sig::CastRealAsInt, real_as_int),
    (Sig::CastRealAsReal, real_as_real),
    (Sig::CastRealAsDecimal, real_as_decimal),
    (Sig::CastDecimalAsInt, decimal_as_int),
    (Sig::CastDecimalAsReal, decimal_as_real),
    (Sig::CastDecimalAsDecimal, decimal_as_decimal),
    (Sig::CastStringAsInt, string_as_int),
    (Sig::CastStringAsReal, string_as_real),
    (Sig::CastStringAsDecimal, string_as_decimal),
];

/// Returns whether a negative argument silently becomes 0, as it does in an unsigned column of a UNION.
fn clips(call: &Call) -> Result<bool> {
    Ok(call.in_union()? && call.field.is_unsigned())
}

fn int_as_int(call: Call) -> Result<Expr> {
    let min = if clips(&call)? { 0 } else { i64::MIN };
    call.unary::<i64, i64>(move |_, value| Ok(Some(value.max(min))))
}

/// Returns the lower bound to which the argument's `i64` is raised (0 if the cast clips it), and whether its bits are
/// then read as unsigned.
fn int_source(call: &Call) -> Result<(i64, bool)> {
    let is_unsigned = call.arg_field(0)?.is_unsigned();
    Ok((if clips(call)? && !is_unsigned { 0 } else { i64::MIN }, is_unsigned || call.field.is_unsigned()))
}

fn int_as_real(call: Call) -> Result<Expr> {
    let (min, is_unsigned) = int_source(&call)?;
    call.unary::<i64, f64>(move |_, bits| Ok(Some(if is_unsigned { bits.max(min) as u64 as f64 } else { bits as f64 })))
}

fn int_as_decimal(call: Call) -> Result<Expr> {
    let ((min, is_unsigned), field) = (int_source(&call)?, call.field.clone());
    // A magnitude below this needs no fitting. TiDB's implicit casts have no scale, and digits for any argument.
    let exact_below = match (u32::try_from(field.flen), field.decimal) {
        (Ok(digits), 0) => 10u128.saturating_pow(digits),
        _ => 0,
    };
    call.unary::<i64, Decimal>(move |cx, bits| match widen(bits.max(min), is_unsigned) {
        value if value.unsigned_abs() < exact_below => Ok(Some(Decimal::new(value, 0))),
        value => fit_decimal(cx, Decimal::new(value, 0), &field).map(Some),
    })
}

fn real_as_int(call: Call) -> Result<Expr> {
    let (clips, is_unsigned) = (clips(&call)?, call.field.is_unsigned());
    call.unary::<f64, i64>(move |cx, value| match is_unsigned {
        true if clips && value < 0.0 => Ok(Some(0)),
        true => Ok(Some(number::f64_to_u64(cx, value)? as i64)),
        false => number::f64_to_i64(cx, value).map(Some),
    })
}

fn real_as_real(call: Call) -> Result<Expr> {
    let clips = clips(&call)?;
    call.unary::<f64, f64>(move |_, value| Ok(Some(if clips && value < 0.0 { 0.0 } else { value })))
}

/// In a UNION, TiDB clips a negative real even if the result is signed.
fn real_as_decimal(call: Call) -> Result<Expr> {
    let (clips, field) = (call.in_union()?, call.field.clone());
    call.unary::<f64, Decimal>(move |cx, value| {
        let value = if clips && value < 0.0 { 0.0 } else { value };
        let decimal = match Decimal::from_f64(value) {
            Some(decimal) => decimal,
            None => {
                handle_overflow(cx, "DECIMAL", "DECIMAL", format_f64_compact(value))?;
                with_sign(Decimal::largest(u8::MAX, 0), value < 0.0)
            }
        };
        fit_decimal(cx, decimal, &field).map(Some)
    })
}

fn decimal_as_int(call: Call) -> Result<Expr> {
    let (clips, is_unsigned) = (clips(&call)?, call.field.is_unsigned());
    call.unary::<Decimal, i64>(move |cx, value| {
        let bits = match is_unsigned {
            true if clips && value.is_negative() => Ok(0),
            true => value.to_u64().map(u64::cast_signed).map_err(u64::cast_signed),
            false => value.to_i64(),
        };
        bits.or_else(|bound| handle_overflow(cx, "BIGINT", "DECIMAL", value).map(|()| bound)).map(Some)
    })
}

fn decimal_as_real(call: Call) -> Result<Expr> {
    let clips = clips(&call)?;
    call.unary::<Decimal, f64>(move |_, value| {
        Ok(Some(if clips && value.is_negative() { 0.0 } else { value.to_f64() }))
    })
}

fn decimal_as_decimal(call: Call) -> Result<Expr> {
    let (clips, field) = (clips(&call)?, call.field.clone());
    call.unary::<Decimal, Decimal>(move |cx, value| {
        fit_decimal(cx, if clips && value.is_negative() { Decimal::ZERO } else { value }, &field).map(Some)
    })
}

/// Returns whether a trimmed string counts as a negative number.
fn has_minus(text: &[u8]) -> bool {
    matches!(text, [b'-', _, ..])
}

fn string_as_int(call: Call) -> Result<Expr> {
    let (clips, is_unsigned) = (clips(&call)?, call.field.is_unsigned());
    call.unary::<Str, i64>(move |cx, text| match trim(text) {
        text if clips && has_minus(text) => Ok(Some(0)),
        text => parse_int(cx, text, is_unsigned).map(Some),
    })
}

/// Only digits count: a point or an exponent ends the number. Both signed and unsigned numbers keep their bits.
fn parse_int(cx: &mut EvalContext, text: &[u8], is_unsigned: bool) -> Result<i64> {
    let (value, is_whole) = number::split_integer(text).map_or((0, false), |(value, rest)| (value, rest.is_empty()));
    let truncation = if is_whole { Ok(()) } else { cx.handle_truncate(Error::truncated("INTEGER", BStr::new(text))) };
    let clamped = value.clamp(i64::MIN.into(), u64::MAX.into());
    if clamped != value {
        let sql_type = if value < 0 { "BIGINT" } else { "BIGINT UNSIGNED" };
        return handle_overflow(cx, sql_type, "INTEGER", BStr::new(text)).map(|()| clamped as i64);
    }
    truncation?;
    if is_unsigned && has_minus(text) {
        let message = "Cast to unsigned converted negative integer to it's positive complement";
        cx.warn(Error::sql(CAST_NEGATIVE_AS_UNSIGNED, message));
    } else if !is_unsigned && value > i64::MAX.into() {
        let message = "Cast to signed converted positive out-of-range integer to its negative complement";
        cx.warn(Error::sql(CAST_AS_SIGNED_OVERFLOW, message));
    }
    Ok(value as i64)
}

fn string_as_real(call: Call) -> Result<Expr> {
    let (clips, field) = (clips(&call)?, call.field.clone());
    call.unary::<Str, f64>(move |cx, text| {
        let value = number::cast_str_to_f64(cx, text)?;
        fit_real(if clips && value < 0.0 { 0.0 } else { value }, &field).map(Some)
    })
}

fn string_as_decimal(call: Call) -> Result<Expr> {
    let (clips, field) = (clips(&call)?, call.field.clone());
    call.unary::<Str, Decimal>(move |cx, text| {
        let text = trim(text);
        let (value, error) = if clips && has_minus(text) { (Decimal::ZERO, None) } else { Decimal::parse(text) };
        match error {
            Some(ParseError::Truncated) => cx.handle_truncate(Error::truncated("DECIMAL", BStr::new(text)))?,
            Some(error) => cx.handle_truncate(error.to_error(text))?,
            None => {}
        }
        fit_decimal(cx, value, &field).map(Some)
    })
}

/// Reports a value that does not fit. In a strict statement it is out of range for `error_type`. If truncation is a
/// warning, it is a truncated `warning_type` value.
fn handle_overflow(
    cx: &mut EvalContext,
    error_type: &str,
    warning_type: &str,
    value: impl std::fmt::Display,
) -> Result<()> {
    let is_warning = cx.flags.has(Flags::TRUNCATE_AS_WARNING);
    let error = if is_warning { Error::truncated(warning_type, value) } else { Error::out_of_range(error_type, value) };
    cx.handle_truncate(error)
}

fn with_sign(magnitude: Decimal, is_negative: bool) -> Decimal {
    if is_negative { -magnitude } else { magnitude }
}

/// Rounds `value` to the scale of a cast's result type. A value beyond its precision, sign or range is an error.
fn fit_real(mut value: f64, field: &FieldType) -> Result<f64> {
    if field.flen >= 0 && field.decimal >= 0 {
        let unit = libm::exp10(field.decimal.into());
        if (value * unit).is_finite() {
            value = (value * unit).round_ties_even() / unit;
        }
        if value.abs() > libm::exp10((field.flen - field.decimal).into()) - 1.0 / unit {
            return Err(Error::out_of_range("DOUBLE", ""));
        }
    }
    let is_float = field.tp == SqlType::Float;
    if (field.is_unsigned() && value < 0.0) || (is_float && value.abs() > f32::MAX.into()) {
        return Err(number::overflows(format_f64_compact(value), if is_float { "float" } else { "double" }));
    }
    Ok(value)
}

/// Rounds and clamps `value` to the precision, scale and sign of a cast's result type.
pub(in crate::functions) fn fit_decimal(cx: &mut EvalContext, value: Decimal, field: &FieldType) -> Result<Decimal> {
    let is_bounded = field.flen >= 0 && field.decimal >= 0;
    let value = if is_bounded { fit_digits(cx, value, field.flen, field.decimal)? } else { value };
    Ok(if field.is_unsigned() && value.is_negative() { Decimal::ZERO } else { value })
}

fn fit_digits(cx: &mut EvalContext, value: Decimal, precision: i32, scale: i32) -> Result<Decimal> {
    if precision < scale {
        let message = "For float(M,D), double(M,D) or decimal(M,D), M must be >= D (column '').";
        return Err(Error::sql(M_BIGGER_THAN_D, message));
    }
    let Some(rounded) = value.round(scale).filter(|rounded| i32::from(rounded.int_digits()) <= precision - scale)
    else {
        cx.handle_truncate(Error::out_of_range("DECIMAL", format_args!("({precision}, {scale})")))?;
        let saturate = |digits: i32| u8::try_from(digits).unwrap_or(u8::MAX);
        return Ok(with_sign(Decimal::largest(saturate(precision), saturate(scale)), value.is_negative()));
    };
    if rounded.scale() < value.scale() && rounded != value {
        cx.warn(Error::truncated("DECIMAL", value));
    }
    // A quotient that already has this scale keeps its display scale.
    Ok(if rounded.scale() == value.scale() { value } else { rounded })
}

#[cfg(test)]
mod tests {
    use super::Sig::*;
    use super::*;
    use crate::functions::testing::{call, call_in, context, decimal, field, int, real, string, uint, unsigned};

    fn signed() -> FieldType {
        field(SqlType::LongLong)
    }

    fn double() -> FieldType {
        field(SqlType::Double)
    }

    fn digits(flen: i32, decimal: i32) -> FieldType {
        FieldType { flen, decimal, ..field(SqlType::Decimal) }
    }

    #[test]
    fn casts_in_a_select() {
        for (sig, result, args, expected) in [
            (CastIntAsInt, unsigned(), &[int(-1)][..], "18446744073709551615"),
            (CastIntAsReal, double(), &[int(-3)], "-3"),
            (CastIntAsDecimal, digits(2, 0), &[int(-99)], "-99"),
            (CastIntAsDecimal, digits(2, 0), &[int(-100)], "-99 (warning 1690)"),
            (CastIntAsDecimal, digits(19, 0), &[uint(u64::MAX)], "9999999999999999999 (warning 1690)"),
            (CastIntAsDecimal, digits(65, 0), &[int(i64::MIN)], "-9223372036854775808"),
            (CastIntAsDecimal, digits(4, 2), &[int(-12)], "-12.00"),
            (CastIntAsDecimal, digits(4, 2), &[uint(u64::MAX)], "99.99 (warning 1690)"),
            (CastRealAsInt, signed(), &[real(2.5)], "2"),
            (CastRealAsInt, signed(), &[real(-1e19)], "-9223372036854775808 (warning 1690)"),
            (CastRealAsInt, unsigned(), &[real(-1.0)], "18446744073709551615 (warning 1690)"),
            (CastRealAsInt, unsigned(), &[real(1e20)], "18446744073709551615 (warning 1690)"),
            (CastRealAsReal, double(), &[real(-1.5)], "-1.5"),
            (CastRealAsDecimal, digits(4, 2), &[real(1.005)], "1.01 (warning 1292)"),
            (CastRealAsDecimal, digits(4, 2), &[real(-1e100)], "-99.99 (warning 1292) (warning 1690)"),
            (CastDecimalAsInt, signed(), &[decimal("-2.5")], "-3"),
            (CastDecimalAsInt, signed(), &[decimal("9223372036854775807.5")], "9223372036854775807 (warning 1292)"),
            (CastDecimalAsInt, unsigned(), &[decimal("-0.4")], "0"),
            (CastDecimalAsInt, unsigned(), &[decimal("-0.5")], "0 (warning 1292)"),
            (CastDecimalAsReal, double(), &[decimal("-0.10")], "-0.1"),
            (CastDecimalAsDecimal, digits(4, 2), &[decimal("1.500")], "1.50"),
            (CastDecimalAsDecimal, digits(4, 2), &[decimal("99.995")], "99.99 (warning 1690)"),
            (CastStringAsInt, signed(), &[string(" 1.9")], "1 (warning 1292)"),
            (CastStringAsInt, signed(), &[string("")], "0 (warning 1292)"),
            (CastStringAsInt, signed(), &[string("18446744073709551615")], "-1 (warning 8030)"),
            (
                CastStringAsInt,
                signed(),
                &[string("-9223372036854775809x")],
                "-9223372036854775808 (warning 1292) (warning 1292)",
            ),
            (CastStringAsInt, unsigned(), &[string("-1")], "18446744073709551615 (warning 8031)"),
            (CastStringAsReal, double(), &[string("-.5e1x")], "-5 (warning 1292)"),
            (CastStringAsReal, double(), &[string(" ")], "0"),
            (CastStringAsDecimal, digits(4, 2), &[string("1.5e1")], "15.00"),
            (CastStringAsDecimal, digits(4, 2), &[string("8x")], "8.00 (warning 1292)"),
            (CastStringAsDecimal, digits(4, 2), &[string("1e99")], "99.99 (warning 1690) (warning 1690)"),
        ] {
            assert_eq!(call(sig, result, args), expected, "{sig:?} {args:?}");
        }
    }

    #[test]
    fn a_strict_statement_fails_and_an_insert_clips() {
        let mut cx = context();
        cx.flags = Flags::IN_INSERT;
        assert_eq!(call_in(&mut cx, CastStringAsInt, signed(), &[string("1x")]), "error 1292");
        assert_eq!(call_in(&mut cx, CastStringAsInt, signed(), &[string("99999999999999999999")]), "error 1690");
        assert_eq!(call_in(&mut cx, CastIntAsDecimal, digits(2, 0), &[int(100)]), "error 1690");
        cx.flags.0 |= Flags::IGNORE_TRUNCATE.0;
        assert_eq!(call_in(&mut cx, CastRealAsInt, unsigned(), &[real(-1.0)]), "0");
    }

    #[test]
    fn a_string_must_fit_the_real_type() {
        let bounded = || FieldType { flen: 4, decimal: 1, ..double() };
        assert_eq!(call(CastStringAsReal, bounded(), &[string("12.34")]), "12.3");
        assert_eq!(call(CastStringAsReal, bounded(), &[string("1000")]), "error 1690");
        assert_eq!(call(CastStringAsReal, field(SqlType::Float), &[string("1e39")]), "error 1690");
    }

    #[test]
    fn any_precision_and_scale_give_a_bounded_result() {
        assert_eq!(call(CastIntAsDecimal, digits(1, 2), &[int(1)]), "error 1427");
        let lengths = [i32::MIN, -1, 0, 1, 31, 80, 81, 82, 255, 256, i32::MAX];
        for (flen, scale) in lengths.into_iter().flat_map(|flen| lengths.map(|scale| (flen, scale))) {
            for text in ["-12.5", "1e80", "1e-80"] {
                assert!(call(CastStringAsDecimal, digits(flen, scale), &[string(text)]).len() < 120);
                assert!(!call(CastStringAsReal, digits(flen, scale), &[string(text)]).contains("NaN"));
            }
        }
    }
}
