//! Casts. The result type holds the length, scale, sign and character set to convert to.

pub(super) mod json;
pub(super) mod number;
pub(super) mod string;
pub(super) mod time;

use crate::types::{FieldType, SqlType, Str};
use crate::{EvalContext, Result};

/// Cuts the text of a JSON value or a vector to the length of a cast's result type. A BINARY(n) is not padded.
pub(super) fn fit_unpadded(cx: &mut EvalContext, text: String, field: &FieldType) -> Result<Option<Str>> {
    let tp = if field.tp == SqlType::String { SqlType::VarString } else { field.tp };
    string::fit_string(cx, text.into_bytes(), &FieldType { tp, ..field.clone() })
}
