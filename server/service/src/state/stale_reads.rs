//! The regions that have recently served stale reads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use base::{Instant, RegionId};

/// One core's regions with recent stale reads, and the time of the last such read.
#[derive(Default)]
pub(crate) struct StaleReads {
    pub(crate) active: RefCell<BTreeMap<RegionId, Instant>>,
    pub(crate) is_running: Cell<bool>,
}
