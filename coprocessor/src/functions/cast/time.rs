//! Casts to and from times and durations, except those of JSON.

use crate::functions::Table;

pub(in crate::functions) const FUNCTIONS: Table = &[];
