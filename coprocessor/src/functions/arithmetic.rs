//! The arithmetic operators. An overflow is an error whatever the statement's flags.

use std::fmt::Display;

use super::{Sig, Table};
use crate::column::Column;
use crate::expr::{Call, Expr, collect};
use crate::types::decimal::{Inexact, Operator};
use crate::types::number::{format_f64_compact, widen};
use crate::types::{Decimal, EvalType};
use crate::{Error, EvalContext, Result};

pub(super) const FUNCTIONS: Table = &[
    (Sig::PlusInt, plus_int),
    (Sig::MinusInt, minus_int),
    (Sig::MultiplyInt, |call| signed(call, "*", i64::checked_mul)),
    // TiDB reads a signed factor as unsigned too.
    (Sig::MultiplyIntUnsigned, |call| mixed(call, "*", i128::checked_mul, [true, true], true)),
    (Sig::IntDivideInt, int_divide_int),
    (Sig::ModIntSignedSigned, |call| call.binary::<i64, i64, i64>(mod_signed)),
    (Sig::ModIntSignedUnsigned, |call| mixed(call, "%", i128::checked_rem, [false, true], false)),
    (Sig::ModIntUnsignedSigned, |call| mixed(call, "%", i128::checked_rem, [true, false], true)),
    (Sig::ModIntUnsignedUnsigned, |call| mixed(call, "%", i128::checked_rem, [true, true], true)),
    (Sig::UnaryMinusInt, unary_minus_int),
    (Sig::PlusReal, |call| real(call, "+", |a, b| a + b)),
    (Sig::MinusReal, |call| real(call, "-", |a, b| a - b)),
    (Sig::MultiplyReal, |call| real(call, "*", |a, b| a * b)),
    (Sig::DivideReal, |call| real_division(call, "/", |a, b| a / b)),
    (Sig::ModReal, |call| real_division(call, "%", |a, b| a % b)),
    (Sig::UnaryMinusReal, |call| call.unary::<f64, f64>(|_, a| Ok(Some(-a)))),
    (Sig::PlusDecimal, |call| decimal(call, "+", Operator::Add)),
    (Sig::MinusDecimal, |call| decimal(call, "-", Operator::Subtract)),
    (Sig::MultiplyDecimal, |call| decimal(call, "*", Operator::Multiply)),
    (Sig::DivideDecimal, divide_decimal),
    (Sig::IntDivideDecimal, int_divide_decimal),
    (Sig::ModDecimal, |call| call.binary::<Decimal, Decimal, Decimal>(mod_decimal)),
    (Sig::UnaryMinusDecimal, |call| call.unary::<Decimal, Decimal>(|_, a| Ok(Some(-a)))),
];

#[cold]
fn overflow(sql_type: &str, a: impl Display, symbol: &str, b: impl Display) -> Error {
    Error::out_of_range(sql_type, format_args!("({a} {symbol} {b})"))
}

#[cold]
fn division_by_zero<T>(cx: &mut EvalContext) -> Result<Option<T>> {
    cx.handle_division_by_zero().map(|()| None)
}

/// Returns for each of two arguments whether it is unsigned.
fn signedness(call: &Call) -> Result<[bool; 2]> {
    Ok([call.arg_field(0)?.is_unsigned(), call.arg_field(1)?.is_unsigned()])
}

/// Returns the bits of `value` as a BIGINT or a BIGINT UNSIGNED, if it fits.
fn narrow(value: i128, is_unsigned: bool) -> Option<i64> {
    Some(value as i64).filter(|bits| widen(*bits, is_unsigned) == value)
}

fn bigint(is_unsigned: bool) -> &'static str {
    if is_unsigned { "BIGINT UNSIGNED" } else { "BIGINT" }
}

fn signed(call: Call, symbol: &'static str, apply: impl Fn(i64, i64) -> Option<i64> + Send + 'static) -> Result<Expr> {
    call.binary::<i64, i64, i64>(move |_, a, b| apply(a, b).map(Some).ok_or_else(|| overflow("BIGINT", a, symbol, b)))
}

/// An operator on integers of any signedness. `apply` fails for a zero divisor, or beyond 128 bits.
fn mixed(
    call: Call,
    symbol: &'static str,
    apply: fn(i128, i128) -> Option<i128>,
    args_unsigned: [bool; 2],
    result_unsigned: bool,
) -> Result<Expr> {
    call.binary::<i64, i64, i64>(move |cx, a, b| {
        let (a, b) = (widen(a, args_unsigned[0]), widen(b, args_unsigned[1]));
        match apply(a, b).map(|result| narrow(result, result_unsigned)) {
            Some(Some(bits)) => Ok(Some(bits)),
            None if b == 0 => division_by_zero(cx),
            _ => Err(overflow(bigint(result_unsigned), a, symbol, b)),
        }
    })
}

fn plus_int(call: Call) -> Result<Expr> {
    match signedness(&call)? {
        [false, false] => signed(call, "+", i64::checked_add),
        args_unsigned => mixed(call, "+", i128::checked_add, args_unsigned, true),
    }
}

/// Under the mode `NO_UNSIGNED_SUBTRACTION` the result type is signed whatever the arguments are.
fn minus_int(call: Call) -> Result<Expr> {
    let result_unsigned = call.field.is_unsigned();
    match signedness(&call)? {
        // TiDB lets `0 - i64::MIN` wrap around.
        [false, false] => signed(call, "-", |a, b| if a == 0 { Some(b.wrapping_neg()) } else { a.checked_sub(b) }),
        args_unsigned => mixed(call, "-", i128::checked_sub, args_unsigned, result_unsigned),
    }
}

fn int_divide_int(call: Call) -> Result<Expr> {
    let args_unsigned = signedness(&call)?;
    mixed(call, "DIV", i128::checked_div, args_unsigned, args_unsigned.contains(&true))
}

fn mod_signed(cx: &mut EvalContext, a: i64, b: i64) -> Result<Option<i64>> {
    if b == 0 { division_by_zero(cx) } else { Ok(Some(a.wrapping_rem(b))) }
}

fn unary_minus_int(call: Call) -> Result<Expr> {
    let is_unsigned = call.arg_field(0)?.is_unsigned();
    call.unary::<i64, i64>(move |_, bits| {
        let value = widen(bits, is_unsigned);
        narrow(-value, false).map(Some).ok_or_else(|| Error::out_of_range("BIGINT", format_args!("-{value}")))
    })
}

#[inline]
fn finite(result: f64, a: f64, symbol: &str, b: f64) -> Result<Option<f64>> {
    if result.is_finite() {
        return Ok(Some(result));
    }
    Err(overflow("DOUBLE", format_f64_compact(a), symbol, format_f64_compact(b)))
}

fn real(call: Call, symbol: &'static str, apply: impl Fn(f64, f64) -> f64 + Send + 'static) -> Result<Expr> {
    call.binary::<f64, f64, f64>(move |_, a, b| finite(apply(a, b), a, symbol, b))
}

fn real_division(call: Call, symbol: &'static str, apply: fn(f64, f64) -> f64) -> Result<Expr> {
    call.binary::<f64, f64, f64>(
        move |cx, a, b| if b == 0.0 { division_by_zero(cx) } else { finite(apply(a, b), a, symbol, b) },
    )
}

fn decimal(call: Call, symbol: &'static str, operator: Operator) -> Result<Expr> {
    call.vectorized::<Decimal>(&[EvalType::Decimal; 2], move |cx, args, input| {
        let (a, b) = (args[0].eval(cx, input)?, args[1].eval(cx, input)?);
        if let Some(results) = a.values::<Decimal>().compute(operator, b.values::<Decimal>(), input.len()) {
            return Ok(Column::Decimal(results));
        }
        let (a, b) = (a.reader::<Decimal>(), b.reader::<Decimal>());
        collect(input.len(), |row| {
            let (Some(a), Some(b)) = (a(row), b(row)) else { return Ok(None) };
            match a.apply(operator, b) {
                Ok(result) => Ok(Some(result)),
                Err(Inexact::Truncated(_)) => Err(Inexact::truncation_error()),
                Err(Inexact::Overflow) => Err(overflow("DECIMAL", a, symbol, b)),
            }
        })
    })
}

/// Returns the quotient, or `None` for a zero divisor.
fn quotient(cx: &mut EvalContext, a: Decimal, symbol: &str, b: Decimal) -> Result<Option<Decimal>> {
    match a.try_div(b, cx.div_precision_increment) {
        None => division_by_zero(cx),
        Some(Ok(quotient)) => Ok(Some(quotient)),
        Some(Err(Inexact::Truncated(quotient))) => {
            cx.handle_truncate(Error::truncated("DECIMAL", quotient)).map(|()| Some(quotient))
        }
        Some(Err(Inexact::Overflow)) => Err(overflow("DECIMAL", a, symbol, b)),
    }
}

fn divide_decimal(call: Call) -> Result<Expr> {
    let scale_min = call.field.decimal;
    call.binary::<Decimal, Decimal, Decimal>(move |cx, a, b| {
        Ok(quotient(cx, a, "/", b)?.map(|quotient| match i32::from(quotient.scale()) < scale_min {
            true => quotient.truncate(scale_min),
            false => quotient,
        }))
    })
}

fn int_divide_decimal(call: Call) -> Result<Expr> {
    let is_unsigned = signedness(&call)?.contains(&true);
    call.binary::<Decimal, Decimal, i64>(move |cx, a, b| {
        let Some(quotient) = quotient(cx, a, "DIV", b)? else { return Ok(None) };
        let bits = narrow(quotient.truncate(0).to_i128(), is_unsigned);
        bits.map(Some).ok_or_else(|| overflow(bigint(is_unsigned), a, "DIV", b))
    })
}

fn mod_decimal(cx: &mut EvalContext, a: Decimal, b: Decimal) -> Result<Option<Decimal>> {
    a.checked_rem(b).map_or_else(|| division_by_zero(cx), |remainder| Ok(Some(remainder)))
}

#[cfg(test)]
mod tests {
    use super::Sig::*;
    use crate::Flags;
    use crate::functions::testing::{call, call_in, context, decimal, field, int, null, real, uint, unsigned};
    use crate::types::{FieldType, SqlType};

    fn signed() -> FieldType {
        field(SqlType::LongLong)
    }

    #[test]
    fn integers_of_either_signedness() {
        for (sig, result, args, expected) in [
            (PlusInt, signed(), &[int(2), int(-5)][..], "-3"),
            (PlusInt, signed(), &[int(i64::MAX), int(1)], "error 1690"),
            (PlusInt, signed(), &[int(1), null()], "NULL"),
            (PlusInt, unsigned(), &[uint(u64::MAX), int(-1)], "18446744073709551614"),
            (PlusInt, unsigned(), &[int(-2), uint(1)], "error 1690"),
            (MinusInt, signed(), &[int(i64::MIN), int(1)], "error 1690"),
            (MinusInt, signed(), &[int(0), int(i64::MIN)], "-9223372036854775808"),
            (MinusInt, unsigned(), &[uint(1), uint(2)], "error 1690"),
            (MinusInt, unsigned(), &[uint(1 << 63), int(-1)], "9223372036854775809"),
            (MultiplyInt, signed(), &[int(-3), int(4)], "-12"),
            (MultiplyInt, signed(), &[int(-1), int(i64::MIN)], "error 1690"),
            (MultiplyIntUnsigned, unsigned(), &[uint(1), int(-1)], "18446744073709551615"),
            (MultiplyIntUnsigned, unsigned(), &[uint(u64::MAX), uint(u64::MAX)], "error 1690"),
            (IntDivideInt, signed(), &[int(-7), int(2)], "-3"),
            (IntDivideInt, signed(), &[int(i64::MIN), int(-1)], "error 1690"),
            (IntDivideInt, signed(), &[int(1), int(0)], "NULL (warning 1365)"),
            (IntDivideInt, unsigned(), &[uint(1), int(-2)], "0"),
            (IntDivideInt, unsigned(), &[uint(2), int(-2)], "error 1690"),
            (ModIntSignedSigned, signed(), &[int(i64::MIN), int(-1)], "0"),
            (ModIntSignedSigned, signed(), &[int(1), int(0)], "NULL (warning 1365)"),
            (ModIntSignedUnsigned, signed(), &[int(-7), uint(u64::MAX)], "-7"),
            (ModIntUnsignedSigned, unsigned(), &[uint(u64::MAX), int(-10)], "5"),
            (ModIntUnsignedUnsigned, unsigned(), &[uint(u64::MAX), uint(1 << 63)], "9223372036854775807"),
            (ModIntUnsignedUnsigned, unsigned(), &[uint(1), uint(0)], "NULL (warning 1365)"),
            (UnaryMinusInt, signed(), &[uint(1 << 63)], "-9223372036854775808"),
        ] {
            assert_eq!(call(sig, result, args), expected, "{sig:?} {args:?}");
        }
    }

    #[test]
    fn reals_and_decimals() {
        for (sig, args, expected) in [
            (PlusReal, &[real(0.5), real(2.0)][..], "2.5"),
            (PlusReal, &[real(1e308), real(1e308)], "error 1690"),
            (MinusReal, &[real(0.5), real(2.0)], "-1.5"),
            (MultiplyReal, &[real(-1e200), real(1e200)], "error 1690"),
            (DivideReal, &[real(1.0), real(8.0)], "0.125"),
            (DivideReal, &[real(1.0), real(0.0)], "NULL (warning 1365)"),
            (ModReal, &[real(-7.5), real(2.0)], "-1.5"),
            (UnaryMinusReal, &[real(1.5)], "-1.5"),
            (PlusDecimal, &[decimal("1.50"), decimal("-2.125")], "-0.625"),
            (MinusDecimal, &[decimal("1.50"), decimal("1.5")], "0.00"),
            (MultiplyDecimal, &[decimal("-1.50"), decimal("0.2")], "-0.300"),
            (DivideDecimal, &[decimal("2.0"), decimal("-3")], "-0.66667"),
            (DivideDecimal, &[decimal("0"), decimal("7")], "0.0000"),
            (DivideDecimal, &[decimal("1"), decimal("0.0")], "NULL (warning 1365)"),
            (IntDivideDecimal, &[decimal("-7.9"), decimal("2")], "-3"),
            (IntDivideDecimal, &[decimal("9223372036854775807"), decimal("0.5")], "error 1690"),
            (ModDecimal, &[decimal("-7.5"), decimal("2.00")], "-1.50"),
            (ModDecimal, &[decimal("1"), decimal("0")], "NULL (warning 1365)"),
            (UnaryMinusDecimal, &[decimal("0.0")], "0.0"),
        ] {
            assert_eq!(call(sig, field(SqlType::Double), args), expected, "{sig:?} {args:?}");
        }
    }

    #[test]
    fn results_beyond_their_type_fail() {
        let long = |digits: usize, fraction: &str| decimal(&("9".repeat(digits) + fraction));
        for (sig, args, expected) in [
            (UnaryMinusInt, &[int(i64::MIN)][..], "error 1690"),
            (PlusDecimal, &[long(81, ""), decimal("1")], "error 1690"),
            (PlusDecimal, &[long(72, ""), decimal("0.0000000001")], "error 1265"),
            (MultiplyDecimal, &[long(41, ""), long(41, ".5")], "error 1690"),
            (DivideDecimal, &[long(81, ""), decimal("0.1")], "error 1690"),
        ] {
            assert_eq!(call(sig, signed(), args), expected, "{sig:?} {args:?}");
        }
    }

    #[test]
    fn settings_of_the_session_apply() {
        assert_eq!(call(MinusInt, signed(), &[uint(1), uint(2)]), "-1");
        let (mut cx, args) = (context(), [decimal("2"), decimal("3")]);
        let wide_scale = FieldType { decimal: 11, ..field(SqlType::Decimal) };
        assert_eq!(call_in(&mut cx, DivideDecimal, wide_scale, &args), "0.66666666600");
        (cx.flags, cx.div_precision_increment) = (Flags::IN_UPDATE_OR_DELETE, 10);
        assert_eq!(call_in(&mut cx, DivideDecimal, field(SqlType::Decimal), &args), "0.6666666667");
        assert_eq!(call_in(&mut cx, IntDivideInt, signed(), &[int(1), int(0)]), "error 1365");
    }
}
