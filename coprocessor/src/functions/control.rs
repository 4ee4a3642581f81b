//! IF, IFNULL, CASE and COALESCE.

use super::Table;

pub(super) const FUNCTIONS: Table = &[];
