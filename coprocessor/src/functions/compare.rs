//! Comparisons and IN.

use super::Table;

pub(super) const FUNCTIONS: Table = &[];
