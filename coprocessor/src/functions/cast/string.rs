//! Casts from numbers and strings to strings.

use crate::functions::Table;

pub(in crate::functions) const FUNCTIONS: Table = &[];

/// Cuts or pads `text` to the length of a cast's result type. Returns `None` if the padded string would be too long.
#[allow(unused)]
pub(in crate::functions) fn fit_string(
    cx: &mut crate::EvalContext,
    text: Vec<u8>,
    field: &crate::types::FieldType,
) -> crate::Result<Option<Vec<u8>>> {
    todo!()
}
