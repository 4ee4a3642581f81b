//! Hashes and UUIDs.

use super::Table;

pub(super) const FUNCTIONS: Table = &[];
