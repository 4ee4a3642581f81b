//! DATE_ADD and DATE_SUB.

use super::Table;

pub(super) const FUNCTIONS: Table = &[];
