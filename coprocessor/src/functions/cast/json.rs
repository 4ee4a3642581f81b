//! Casts to and from JSON.

use crate::functions::Table;

pub(in crate::functions) const FUNCTIONS: Table = &[];
