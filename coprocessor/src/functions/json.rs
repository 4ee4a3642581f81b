//! JSON functions.

use super::Table;

pub(super) const FUNCTIONS: Table = &[];
