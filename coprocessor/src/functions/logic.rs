//! Logical and bitwise operators, and truth tests.

use super::Table;

pub(super) const FUNCTIONS: Table = &[];
