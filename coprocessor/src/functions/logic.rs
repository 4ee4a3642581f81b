//! Logical and bitwise operators, and truth tests.

use super::{Sig, Table};
use crate::Result;
use crate::column::{Column, Scalar};
use crate::expr::{Call, Expr, Operand};
use crate::types::{Decimal, Duration, EvalType, Json, JsonRef, Str, Time, Vector};

pub(super) const FUNCTIONS: Table = &[
    (Sig::LogicalAnd, |call| short_circuit(call, false)),
    (Sig::LogicalOr, |call| short_circuit(call, true)),
    (Sig::LogicalXor, |call| bitwise(call, |a, b| u64::from((a != 0) != (b != 0)))),
    (Sig::UnaryNotInt, |call| test::<i64>(call, NOT)),
    (Sig::IntIsTrue, |call| test::<i64>(call, IS_TRUE)),
    (Sig::IntIsTrueWithNull, |call| test::<i64>(call, IS_TRUE_OR_NULL)),
    (Sig::IntIsFalse, |call| test::<i64>(call, IS_FALSE)),
    (Sig::UnaryNotReal, |call| test::<f64>(call, NOT)),
    (Sig::RealIsTrue, |call| test::<f64>(call, IS_TRUE)),
    (Sig::RealIsTrueWithNull, |call| test::<f64>(call, IS_TRUE_OR_NULL)),
    (Sig::RealIsFalse, |call| test::<f64>(call, IS_FALSE)),
    (Sig::UnaryNotDecimal, |call| test::<Decimal>(call, NOT)),
    (Sig::DecimalIsTrue, |call| test::<Decimal>(call, IS_TRUE)),
    (Sig::DecimalIsTrueWithNull, |call| test::<Decimal>(call, IS_TRUE_OR_NULL)),
    (Sig::DecimalIsFalse, |call| test::<Decimal>(call, IS_FALSE)),
    (Sig::UnaryNotJson, |call| test::<Json>(call, NOT)),
    (Sig::IntIsNull, is_null::<i64>),
    (Sig::RealIsNull, is_null::<f64>),
    (Sig::DecimalIsNull, is_null::<Decimal>),
    (Sig::StringIsNull, is_null::<Str>),
    (Sig::TimeIsNull, is_null::<Time>),
    (Sig::DurationIsNull, is_null::<Duration>),
    (Sig::VectorFloat32IsNull, is_null::<Vector>),
    (Sig::BitAndSig, |call| bitwise(call, |a, b| a & b)),
    (Sig::BitOrSig, |call| bitwise(call, |a, b| a | b)),
    (Sig::BitXorSig, |call| bitwise(call, |a, b| a ^ b)),
    (Sig::BitNegSig, |call| call.unary::<i64, i64>(|_, bits| Ok(Some(!bits)))),
    (Sig::LeftShift, |call| bitwise(call, |bits, count| if count < 64 { bits << count } else { 0 })),
    (Sig::RightShift, |call| bitwise(call, |bits, count| if count < 64 { bits >> count } else { 0 })),
];

/// AND and OR. An operand whose truth is `decisive` determines the result, so the right one is evaluated only for the
/// rows where the left one does not.
fn short_circuit(call: Call, decisive: bool) -> Result<Expr> {
    let decided = Some(i64::from(decisive));
    call.vectorized::<i64>(&[EvalType::Int; 2], move |cx, args, input| {
        let (mut results, pending) = read_left(&args[0].eval(cx, input)?, input.len(), decided);
        if !pending.is_empty() {
            let mut buffer = Vec::new();
            merge_right(&args[1].eval(cx, input.select(&pending, &mut buffer))?, &pending, decided, &mut results);
        }
        Ok(Column::Int(results))
    })
}

/// Returns the truth values of the left operand, and the rows that are not decided.
// This function and `merge_right` are not inlined, so that the frames of a long chain of operators stay small.
#[inline(never)]
fn read_left(left: &Operand<'_>, len: usize, decided: Option<i64>) -> (Vec<Option<i64>>, Vec<u32>) {
    let left = left.reader::<i64>();
    let results: Vec<_> = (0..len).map(|row| truth(left(row))).collect();
    let mut pending = Vec::with_capacity(len);
    pending.extend((0..len as u32).filter(|row| results[*row as usize] != decided));
    (results, pending)
}

#[inline(never)]
fn merge_right(right: &Operand<'_>, rows: &[u32], decided: Option<i64>, results: &mut [Option<i64>]) {
    let right = right.reader::<i64>();
    for (position, row) in rows.iter().enumerate() {
        let value = truth(right(position));
        if value == decided || value.is_none() {
            results[*row as usize] = value;
        }
    }
}

#[inline]
fn truth(value: Option<i64>) -> Option<i64> {
    value.map(|value| i64::from(value != 0))
}

fn bitwise(call: Call, operator: fn(u64, u64) -> u64) -> Result<Expr> {
    call.binary::<i64, i64, i64>(move |_, left, right| Ok(Some(operator(left as u64, right as u64) as i64)))
}

fn is_null<T: Scalar>(call: Call) -> Result<Expr> {
    call.unary_nullable::<T, i64>(|_, value| Ok(Some(i64::from(value.is_none()))))
}

/// A test of a truth value.
#[derive(Clone, Copy)]
struct Test {
    /// The truth value for which the result is 1.
    expected: bool,
    /// The result for NULL.
    null: Option<i64>,
}

const NOT: Test = Test { expected: false, null: None };
const IS_FALSE: Test = Test { expected: false, null: Some(0) };
const IS_TRUE: Test = Test { expected: true, null: Some(0) };
const IS_TRUE_OR_NULL: Test = Test { expected: true, null: None };

fn test<T: Truth>(call: Call, test: Test) -> Result<Expr> {
    call.unary_nullable::<T, i64>(move |_, value| {
        Ok(value.map(|value| i64::from(T::is_true(value) == test.expected)).or(test.null))
    })
}

trait Truth: Scalar {
    fn is_true(value: Self::Ref<'_>) -> bool;
}

impl Truth for i64 {
    fn is_true(value: i64) -> bool {
        value != 0
    }
}

impl Truth for f64 {
    fn is_true(value: f64) -> bool {
        value != 0.0
    }
}

impl Truth for Decimal {
    fn is_true(value: Decimal) -> bool {
        !value.is_zero()
    }
}

impl Truth for Json {
    fn is_true(value: JsonRef<'_>) -> bool {
        value.is_true()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::testing::{call, decimal, int, null, real, string, unsigned};

    #[test]
    fn operators_match_tidb() {
        let cases = [
            (Sig::LogicalAnd, vec![null(), int(0)], "0"),
            (Sig::LogicalOr, vec![null(), int(-3)], "1"),
            (Sig::LogicalXor, vec![int(2), int(4)], "0"),
            (Sig::LogicalXor, vec![int(2), null()], "NULL"),
            (Sig::UnaryNotReal, vec![real(0.1)], "0"),
            (Sig::UnaryNotDecimal, vec![decimal("0.00")], "1"),
            (Sig::UnaryNotInt, vec![null()], "NULL"),
            (Sig::IntIsTrue, vec![null()], "0"),
            (Sig::IntIsTrueWithNull, vec![null()], "NULL"),
            (Sig::DecimalIsTrueWithNull, vec![decimal("0.01")], "1"),
            (Sig::RealIsFalse, vec![real(-0.0)], "1"),
            (Sig::RealIsFalse, vec![null()], "0"),
            (Sig::StringIsNull, vec![string("")], "0"),
            (Sig::TimeIsNull, vec![null()], "1"),
            (Sig::BitAndSig, vec![int(-1), int(6)], "6"),
            (Sig::BitOrSig, vec![int(3), int(6)], "7"),
            (Sig::BitXorSig, vec![int(3), int(6)], "5"),
            (Sig::BitNegSig, vec![int(0)], "18446744073709551615"),
            (Sig::LeftShift, vec![int(3), int(63)], "9223372036854775808"),
            (Sig::LeftShift, vec![int(1), int(64)], "0"),
            (Sig::RightShift, vec![int(-1), int(63)], "1"),
            (Sig::RightShift, vec![int(-1), int(-1)], "0"),
        ];
        for (sig, args, expected) in cases {
            assert_eq!(call(sig, unsigned(), &args), expected, "{sig:?} {args:?}");
        }
    }
}
