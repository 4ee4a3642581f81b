//! Mathematical functions.
//!
//! The last digits of a trigonometric function, of `EXP` and of a fractional power may differ from TiDB's.

use std::f64::consts::{LOG2_E, LOG10_E, PI};

use bstr::BStr;

use super::{Sig, Table};
use crate::expr::{Call, Expr, Row};
use crate::types::number::{format_f64, trim, widen};
use crate::types::{Decimal, EvalType, Str};
use crate::{Error, EvalContext, Result};

/// MySQL's error code.
const INVALID_ARGUMENT_FOR_LOGARITHM: i32 = 3020;

pub(super) const FUNCTIONS: Table = &[
    (Sig::AbsInt, |call| int(call, abs_int)),
    (Sig::AbsUInt, |call| int(call, Ok)),
    (Sig::AbsReal, |call| real(call, f64::abs)),
    (Sig::AbsDecimal, |call| decimal(call, |value| Some(value.abs()))),
    (Sig::CeilIntToInt, |call| int(call, Ok)),
    (Sig::CeilIntToDec, int_to_decimal),
    (Sig::CeilDecToInt, |call| decimal_to_int(call, ceil)),
    (Sig::CeilDecToDec, |call| decimal(call, ceil)),
    (Sig::CeilReal, |call| real(call, f64::ceil)),
    (Sig::FloorIntToInt, |call| int(call, Ok)),
    (Sig::FloorIntToDec, int_to_decimal),
    (Sig::FloorDecToInt, |call| decimal_to_int(call, floor)),
    (Sig::FloorDecToDec, |call| decimal(call, floor)),
    (Sig::FloorReal, |call| real(call, f64::floor)),
    (Sig::RoundInt, |call| int(call, Ok)),
    (Sig::RoundDec, |call| decimal(call, |value| value.round(0))),
    (Sig::RoundReal, |call| real(call, f64::round_ties_even)),
    (Sig::Log1Arg, |call| logarithm(call, libm::log)),
    (Sig::Log2, |call| logarithm(call, log2)),
    (Sig::Log10, |call| logarithm(call, |x| libm::log(x) * LOG10_E)),
    (Sig::Log2Args, |call| real_pair(call, log_to_base)),
    // `libm::exp(1.0)` is not the float nearest to e, and TiDB's result is.
    (Sig::Exp, |call| fallible(call, |_, x| finite(x.exp(), "exp", &[x]))),
    (Sig::Pow, |call| real_pair(call, |_, x, y| finite(pow(x, y), "pow", &[x, y]))),
    (Sig::Sqrt, |call| real(call, f64::sqrt)),
    (Sig::Sin, |call| real(call, libm::sin)),
    (Sig::Cos, |call| real(call, libm::cos)),
    (Sig::Cot, |call| fallible(call, |_, x| finite(1.0 / libm::tan(x), "cot", &[x]))),
    (Sig::Asin, |call| real(call, libm::asin)),
    (Sig::Acos, |call| real(call, libm::acos)),
    (Sig::Atan1Arg, |call| real(call, libm::atan)),
    (Sig::Atan2Args, |call| real_pair(call, |_, y, x| Ok(Some(libm::atan2(y, x))))),
    (Sig::Radians, |call| real(call, |x| x * (PI / 180.0))),
    (Sig::Degrees, |call| real(call, |x| x * 180.0 / PI)),
    (Sig::Pi, |call| call.rowwise::<f64>(&[], |_, _| Ok(Some(PI)))),
    (Sig::Sign, |call| call.unary::<f64, i64>(|_, x| Ok(Some(i64::from(x > 0.0) - i64::from(x < 0.0))))),
    (Sig::Conv, |call| call.rowwise::<Str>(&[EvalType::String, EvalType::Int, EvalType::Int], |_, row| conv(row))),
    (Sig::RandWithSeedFirstGen, |call| {
        call.rowwise::<f64>(&[EvalType::Int], |_, row| Ok(Some(first_random(row.get::<i64>(0).unwrap_or(0)))))
    }),
];

fn int(call: Call, apply: fn(i64) -> Result<i64>) -> Result<Expr> {
    call.unary::<i64, i64>(move |_, value| apply(value).map(Some))
}

fn abs_int(value: i64) -> Result<i64> {
    value.checked_abs().ok_or_else(|| Error::out_of_range("BIGINT", format_args!("abs({value})")))
}

fn int_to_decimal(call: Call) -> Result<Expr> {
    let is_unsigned = call.arg_field(0)?.is_unsigned();
    call.unary::<i64, Decimal>(move |_, bits| Ok(Some(Decimal::new(widen(bits, is_unsigned), 0))))
}

/// `apply` returns `None` on overflow.
fn decimal(call: Call, apply: fn(Decimal) -> Option<Decimal>) -> Result<Expr> {
    call.unary::<Decimal, Decimal>(move |_, value| {
        apply(value).map(Some).ok_or_else(|| Error::out_of_range("DECIMAL", value))
    })
}

fn decimal_to_int(call: Call, round: fn(Decimal) -> Option<Decimal>) -> Result<Expr> {
    call.unary::<Decimal, i64>(move |_, value| {
        let integer = round(value).and_then(|integer| integer.to_i64().ok());
        integer.map(Some).ok_or_else(|| Error::out_of_range("BIGINT", value))
    })
}

fn ceil(value: Decimal) -> Option<Decimal> {
    let integer = value.truncate(0);
    if integer < value { integer.checked_add(Decimal::new(1, 0)) } else { Some(integer) }
}

fn floor(value: Decimal) -> Option<Decimal> {
    ceil(-value).map(|integer| -integer)
}

/// An argument outside the function's domain gives NULL.
fn real(call: Call, apply: fn(f64) -> f64) -> Result<Expr> {
    call.unary::<f64, f64>(move |_, x| Ok(Some(apply(x)).filter(|result| !result.is_nan())))
}

fn fallible(call: Call, apply: fn(&mut EvalContext, f64) -> Result<Option<f64>>) -> Result<Expr> {
    call.unary::<f64, f64>(apply)
}

fn real_pair(call: Call, apply: fn(&mut EvalContext, f64, f64) -> Result<Option<f64>>) -> Result<Expr> {
    call.binary::<f64, f64, f64>(apply)
}

fn finite(result: f64, function: &str, args: &[f64]) -> Result<Option<f64>> {
    if result.is_finite() {
        return Ok(Some(result));
    }
    let args: Vec<_> = args.iter().copied().map(format_f64).collect();
    Err(Error::out_of_range("DOUBLE", format_args!("{function}({})", args.join(", "))))
}

fn logarithm(call: Call, apply: fn(f64) -> f64) -> Result<Expr> {
    call.unary::<f64, f64>(move |cx, x| if x > 0.0 { Ok(Some(apply(x))) } else { invalid_logarithm(cx) })
}

fn log_to_base(cx: &mut EvalContext, base: f64, x: f64) -> Result<Option<f64>> {
    if base > 0.0 && base != 1.0 && x > 0.0 { Ok(Some(libm::log(x) / libm::log(base))) } else { invalid_logarithm(cx) }
}

fn invalid_logarithm(cx: &mut EvalContext) -> Result<Option<f64>> {
    cx.warn(Error::sql(INVALID_ARGUMENT_FOR_LOGARITHM, "Invalid argument for logarithm"));
    Ok(None)
}

/// Derived from the natural logarithm, as `LOG10` is, so that both round as in TiDB.
fn log2(x: f64) -> f64 {
    let (mantissa, exponent) = libm::frexp(x);
    f64::from(exponent) + libm::log(mantissa) * LOG2_E
}

/// A whole exponent is applied by squaring, which rounds as in TiDB.
fn pow(x: f64, y: f64) -> f64 {
    let (mut exponent, mut square, mut product) = (y.abs() as u64, x, 1.0);
    if exponent as f64 != y.abs() {
        return libm::pow(x, y);
    }
    while exponent > 0 {
        product *= if exponent % 2 == 1 { square } else { 1.0 };
        (exponent, square) = (exponent / 2, square * square);
    }
    match product.is_normal() {
        true if y < 0.0 => 1.0 / product,
        true => product,
        false => libm::pow(x, y),
    }
}

/// Returns the first number of MySQL's generator for a seed.
fn first_random(seed: i64) -> f64 {
    const MODULUS: u32 = (1 << 30) - 1;
    let first = (seed as u32).wrapping_mul(0x1_0001).wrapping_add(55_555_555) % MODULUS;
    let second = (seed as u32).wrapping_mul(0x1000_0001) % MODULUS;
    f64::from((first * 3 + second) % MODULUS) / f64::from(MODULUS)
}

/// `CONV(text, source, target)`. A negative base means that the number in that base is signed.
fn conv(row: Row<'_>) -> Result<Option<Str>> {
    let (Some(text), Some(source), Some(target)) = (row.get::<Str>(0), row.get::<i64>(1), row.get::<i64>(2)) else {
        return Ok(None);
    };
    let radix = |base: i64| (2..=36).contains(&base.unsigned_abs()).then_some(base.unsigned_abs() as u32);
    let (Some(source_radix), Some(target_radix)) = (radix(source), radix(target)) else { return Ok(None) };
    let mut value = parse_in_radix(trim(text), source_radix)?;
    if source < 0 {
        value = value.clamp(i64::MIN.into(), i64::MAX.into());
    }
    Ok(Some(format_in_radix(widen(value as i64, target > 0), target_radix)))
}

/// Parses a sign and as many digits as there are. Their value must fit 64 bits.
fn parse_in_radix(text: &[u8], radix: u32) -> Result<i128> {
    let unsigned = text.strip_prefix(b"-").or(text.strip_prefix(b"+")).unwrap_or(text);
    let digits = unsigned.iter().map_while(|byte| char::from(*byte).to_digit(radix));
    let magnitude =
        digits.clone().try_fold(0u64, |sum, digit| sum.checked_mul(radix.into())?.checked_add(digit.into()));
    let magnitude =
        magnitude.ok_or_else(|| Error::out_of_range("BIGINT UNSIGNED", BStr::new(&unsigned[..digits.count()])))?;
    Ok(if text.starts_with(b"-") { -i128::from(magnitude) } else { magnitude.into() })
}

fn format_in_radix(value: i128, radix: u32) -> Str {
    const DIGITS: &[u8; 36] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let (magnitude, radix) = (value.unsigned_abs() as u64, u64::from(radix));
    let quotients = std::iter::successors(Some(magnitude), |rest| Some(rest / radix).filter(|rest| *rest > 0));
    let mut text: Str = quotients.map(|rest| DIGITS[(rest % radix) as usize]).collect();
    text.extend((value < 0).then_some(b'-'));
    text.reverse();
    text
}

#[cfg(test)]
mod tests {
    use super::Sig::*;
    use crate::functions::testing::{call, decimal, field, int, null, real, string, uint};
    use crate::types::SqlType;

    #[test]
    fn signs_and_rounding() {
        for (sig, args, expected) in [
            (AbsInt, &[int(-3)][..], "3"),
            (AbsInt, &[int(i64::MIN)], "error 1690"),
            (AbsUInt, &[uint(3)], "3"),
            (AbsReal, &[real(-0.5)], "0.5"),
            (AbsDecimal, &[decimal("-0.50")], "0.50"),
            (Sign, &[real(-0.5)], "-1"),
            (Sign, &[real(0.0)], "0"),
            (CeilIntToDec, &[uint(u64::MAX)], "18446744073709551615"),
            (CeilDecToInt, &[decimal("1.01")], "2"),
            (CeilDecToInt, &[decimal("-0.9")], "0"),
            (CeilDecToDec, &[decimal("99999999999999999999.1")], "100000000000000000000"),
            (CeilReal, &[real(1.5)], "2"),
            (FloorIntToDec, &[int(-1)], "-1"),
            (FloorDecToInt, &[decimal("-1.01")], "-2"),
            (FloorDecToDec, &[decimal("-99999999999999999999.00")], "-99999999999999999999"),
            (FloorReal, &[real(-1.5)], "-2"),
            (RoundDec, &[decimal("-2.5")], "-3"),
            (RoundReal, &[real(2.5)], "2"),
        ] {
            assert_eq!(call(sig, field(SqlType::Double), args), expected, "{sig:?} {args:?}");
        }
    }

    #[test]
    fn functions_of_reals() {
        for (sig, args, expected) in [
            (Log1Arg, &[real(10.0)][..], "2.302585092994046"),
            (Log1Arg, &[real(0.0)], "NULL (warning 3020)"),
            (Log2, &[real(1024.0)], "10"),
            (Log2, &[real(10.0)], "3.321928094887362"),
            (Log10, &[real(100.0)], "2"),
            (Log10, &[real(1000.0)], "3"),
            (Log2Args, &[real(2.0), real(8.0)], "3"),
            (Log2Args, &[real(1.0), real(8.0)], "NULL (warning 3020)"),
            (Exp, &[real(1.0)], "2.718281828459045"),
            (Exp, &[real(710.0)], "error 1690"),
            (Pow, &[real(1.1), real(-10.0)], "0.3855432894295315"),
            (Pow, &[real(0.0), real(0.0)], "1"),
            (Pow, &[real(-8.0), real(0.5)], "error 1690"),
            (Pow, &[real(10.0), real(309.0)], "error 1690"),
            (Sqrt, &[real(2.25)], "1.5"),
            (Sqrt, &[real(-1.0)], "NULL"),
            (Sin, &[real(1.0)], "0.8414709848078965"),
            (Cos, &[real(0.0)], "1"),
            (Cot, &[real(0.0)], "error 1690"),
            (Asin, &[real(1.0)], "1.5707963267948966"),
            (Acos, &[real(1.5)], "NULL"),
            (Atan1Arg, &[real(1.0)], "0.7853981633974483"),
            (Atan2Args, &[real(0.0), real(-1.0)], "3.141592653589793"),
            (Radians, &[real(90.0)], "1.5707963267948966"),
            (Degrees, &[real(1.0)], "57.29577951308232"),
            (Pi, &[], "3.141592653589793"),
            (RandWithSeedFirstGen, &[int(-7)], "0.4039386654309357"),
            (RandWithSeedFirstGen, &[null()], "0.15522042769493574"),
        ] {
            assert_eq!(call(sig, field(SqlType::Double), args), expected, "{sig:?} {args:?}");
        }
    }

    #[test]
    fn conversions_between_bases() {
        for (sig, args, expected) in [
            (Conv, &[string(" zZ!"), int(36), int(2)][..], "10100001111"),
            (Conv, &[string("-1"), int(10), int(16)], "FFFFFFFFFFFFFFFF"),
            (Conv, &[string("ffffffffffffffff"), int(16), int(-10)], "-1"),
            (Conv, &[string("ffffffffffffffff"), int(-16), int(10)], "9223372036854775807"),
            (Conv, &[string("10000000000000000"), int(16), int(10)], "error 1690"),
            (Conv, &[string("9"), int(8), int(10)], "0"),
            (Conv, &[string("1"), int(i64::MIN), int(10)], "NULL"),
        ] {
            assert_eq!(call(sig, field(SqlType::Double), args), expected, "{sig:?} {args:?}");
        }
    }
}
