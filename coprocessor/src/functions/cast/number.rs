//! Casts among integers, reals and decimals, and from strings to them.

use crate::functions::Table;

pub(in crate::functions) const FUNCTIONS: Table = &[];

/// Rounds and clamps `value` to the precision, scale and sign of a cast's result type.
#[allow(unused)]
pub(in crate::functions) fn fit_decimal(
    cx: &mut crate::EvalContext,
    value: crate::types::Decimal,
    field: &crate::types::FieldType,
) -> crate::Result<crate::types::Decimal> {
    todo!()
}
