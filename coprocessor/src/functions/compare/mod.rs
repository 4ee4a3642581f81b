//! Comparison operators and IN.

mod in_list;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use self::in_list::in_list;
use super::{Sig, Table};
use crate::Result;
use crate::column::Scalar;
use crate::expr::{Call, Expr};
use crate::types::{Collation, Decimal, Duration, FieldType, Json, JsonRef, Str, Time, Vector, VectorRef};

pub(super) const FUNCTIONS: Table = &[
    (Sig::EqInt, |call| compare::<i64>(call, EQ)),
    (Sig::NeInt, |call| compare::<i64>(call, NE)),
    (Sig::LtInt, |call| compare::<i64>(call, LT)),
    (Sig::LeInt, |call| compare::<i64>(call, LE)),
    (Sig::GtInt, |call| compare::<i64>(call, GT)),
    (Sig::GeInt, |call| compare::<i64>(call, GE)),
    (Sig::NullEqInt, |call| compare::<i64>(call, NULL_EQ)),
    (Sig::EqReal, |call| compare::<f64>(call, EQ)),
    (Sig::NeReal, |call| compare::<f64>(call, NE)),
    (Sig::LtReal, |call| compare::<f64>(call, LT)),
    (Sig::LeReal, |call| compare::<f64>(call, LE)),
    (Sig::GtReal, |call| compare::<f64>(call, GT)),
    (Sig::GeReal, |call| compare::<f64>(call, GE)),
    (Sig::NullEqReal, |call| compare::<f64>(call, NULL_EQ)),
    (Sig::EqDecimal, |call| compare::<Decimal>(call, EQ)),
    (Sig::NeDecimal, |call| compare::<Decimal>(call, NE)),
    (Sig::LtDecimal, |call| compare::<Decimal>(call, LT)),
    (Sig::LeDecimal, |call| compare::<Decimal>(call, LE)),
    (Sig::GtDecimal, |call| compare::<Decimal>(call, GT)),
    (Sig::GeDecimal, |call| compare::<Decimal>(call, GE)),
    (Sig::NullEqDecimal, |call| compare::<Decimal>(call, NULL_EQ)),
    (Sig::EqString, |call| compare::<Str>(call, EQ)),
    (Sig::NeString, |call| compare::<Str>(call, NE)),
    (Sig::LtString, |call| compare::<Str>(call, LT)),
    (Sig::LeString, |call| compare::<Str>(call, LE)),
    (Sig::GtString, |call| compare::<Str>(call, GT)),
    (Sig::GeString, |call| compare::<Str>(call, GE)),
    (Sig::NullEqString, |call| compare::<Str>(call, NULL_EQ)),
    (Sig::EqTime, |call| compare::<Time>(call, EQ)),
    (Sig::NeTime, |call| compare::<Time>(call, NE)),
    (Sig::LtTime, |call| compare::<Time>(call, LT)),
    (Sig::LeTime, |call| compare::<Time>(call, LE)),
    (Sig::GtTime, |call| compare::<Time>(call, GT)),
    (Sig::GeTime, |call| compare::<Time>(call, GE)),
    (Sig::NullEqTime, |call| compare::<Time>(call, NULL_EQ)),
    (Sig::EqDuration, |call| compare::<Duration>(call, EQ)),
    (Sig::NeDuration, |call| compare::<Duration>(call, NE)),
    (Sig::LtDuration, |call| compare::<Duration>(call, LT)),
    (Sig::LeDuration, |call| compare::<Duration>(call, LE)),
    (Sig::GtDuration, |call| compare::<Duration>(call, GT)),
    (Sig::GeDuration, |call| compare::<Duration>(call, GE)),
    (Sig::NullEqDuration, |call| compare::<Duration>(call, NULL_EQ)),
    (Sig::EqJson, |call| compare::<Json>(call, EQ)),
    (Sig::NeJson, |call| compare::<Json>(call, NE)),
    (Sig::LtJson, |call| compare::<Json>(call, LT)),
    (Sig::LeJson, |call| compare::<Json>(call, LE)),
    (Sig::GtJson, |call| compare::<Json>(call, GT)),
    (Sig::GeJson, |call| compare::<Json>(call, GE)),
    (Sig::NullEqJson, |call| compare::<Json>(call, NULL_EQ)),
    (Sig::EqVectorFloat32, |call| compare::<Vector>(call, EQ)),
    (Sig::NeVectorFloat32, |call| compare::<Vector>(call, NE)),
    (Sig::LtVectorFloat32, |call| compare::<Vector>(call, LT)),
    (Sig::LeVectorFloat32, |call| compare::<Vector>(call, LE)),
    (Sig::GtVectorFloat32, |call| compare::<Vector>(call, GT)),
    (Sig::GeVectorFloat32, |call| compare::<Vector>(call, GE)),
    (Sig::NullEqVectorFloat32, |call| compare::<Vector>(call, NULL_EQ)),
    (Sig::InInt, in_list::<i64>),
    (Sig::InReal, in_list::<f64>),
    (Sig::InDecimal, in_list::<Decimal>),
    (Sig::InString, in_list::<Str>),
    (Sig::InTime, in_list::<Time>),
    (Sig::InDuration, in_list::<Duration>),
    (Sig::InJson, in_list::<Json>),
];

/// A comparison operator.
#[derive(Clone, Copy)]
struct Operator {
    /// The orderings for which it is true. Bits 0, 1 and 2 stand for less, equal and greater.
    orderings: u8,
    /// Whether NULL is a value that equals itself.
    null_safe: bool,
}

const LT: Operator = Operator { orderings: 0b001, null_safe: false };
const EQ: Operator = Operator { orderings: 0b010, null_safe: false };
const LE: Operator = Operator { orderings: 0b011, null_safe: false };
const GT: Operator = Operator { orderings: 0b100, null_safe: false };
const NE: Operator = Operator { orderings: 0b101, null_safe: false };
const GE: Operator = Operator { orderings: 0b110, null_safe: false };
const NULL_EQ: Operator = Operator { null_safe: true, ..EQ };

fn compare<T: Comparable>(call: Call, operator: Operator) -> Result<Expr> {
    let rules = Rules::new(call.field.collation, &call.arg_field(0)?, &call.arg_field(1)?);
    call.binary_nullable::<T, T, i64>(move |_, left, right| {
        Ok(match (left, right) {
            (Some(left), Some(right)) => {
                Some(i64::from(operator.orderings >> (T::compare(left, right, rules) as i8 + 1) & 1))
            }
            _ => operator.null_safe.then_some(i64::from(left.is_none() && right.is_none())),
        })
    })
}

/// What the declared types contribute to a comparison.
#[derive(Clone, Copy)]
struct Rules {
    collation: Collation,
    left_unsigned: bool,
    right_unsigned: bool,
}

impl Rules {
    fn new(collation: Collation, left: &FieldType, right: &FieldType) -> Rules {
        Rules { collation, left_unsigned: left.is_unsigned(), right_unsigned: right.is_unsigned() }
    }
}

trait Comparable: Scalar {
    /// Whether the order is transitive, so that values can be sorted.
    const SORTABLE: bool = true;

    fn compare(left: Self::Ref<'_>, right: Self::Ref<'_>, rules: Rules) -> Ordering;
}

impl Comparable for i64 {
    #[inline]
    fn compare(left: i64, right: i64, rules: Rules) -> Ordering {
        let widen = |bits: i64, unsigned| if unsigned { i128::from(bits as u64) } else { i128::from(bits) };
        widen(left, rules.left_unsigned).cmp(&widen(right, rules.right_unsigned))
    }
}

impl Comparable for f64 {
    #[inline]
    fn compare(left: f64, right: f64, _: Rules) -> Ordering {
        // NaN is the lowest value.
        left.partial_cmp(&right).unwrap_or_else(|| right.is_nan().cmp(&left.is_nan()))
    }
}

impl Comparable for Str {
    #[inline]
    fn compare(left: &[u8], right: &[u8], rules: Rules) -> Ordering {
        rules.collation.compare(left, right)
    }
}

impl Comparable for Json {
    const SORTABLE: bool = false;

    fn compare(left: JsonRef<'_>, right: JsonRef<'_>, _: Rules) -> Ordering {
        left.compare_with_tolerance(right)
    }
}

impl Comparable for Vector {
    fn compare(left: VectorRef<'_>, right: VectorRef<'_>, _: Rules) -> Ordering {
        left.compare(right)
    }
}

macro_rules! comparable_by_ord {
    ($($type:ty),*) => {$(
        impl Comparable for $type {
            #[inline]
            fn compare(left: $type, right: $type, _: Rules) -> Ordering {
                left.cmp(&right)
            }
        }
    )*};
}

comparable_by_ord!(Decimal, Time, Duration);
