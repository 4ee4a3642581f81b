//! What a node knows about its own loss of Raft log records. `peer::lost_log` explains the consequences.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::RegionId;

/// Whether the node's peers may lack entries that they have acknowledged.
#[derive(Debug, Default)]
pub struct LogLoss {
    /// Counts the signs of a loss.
    signs: AtomicU64,
    /// The value of `signs` when the node last found that it had everything back.
    settled: AtomicU64,
    is_recorded: AtomicBool,
    /// The regions that only a corrupt log knows.
    unreadable: OnceLock<BTreeSet<RegionId>>,
}

impl LogLoss {
    /// Counts a sign of a loss. Returns whether it is the first since the last loss was settled.
    pub fn report(&self) -> bool {
        self.signs.fetch_add(1, Ordering::SeqCst) == self.settled.load(Ordering::SeqCst)
    }

    /// Returns the number of signs so far.
    pub fn signs(&self) -> u64 {
        self.signs.load(Ordering::SeqCst)
    }

    /// Returns whether there is a loss that is not settled.
    pub fn is_open(&self) -> bool {
        self.signs() != self.settled.load(Ordering::SeqCst)
    }

    /// Returns whether a restart would know of the loss. Until then, no peer may remove its signs by a rebuild.
    pub(crate) fn is_recorded(&self) -> bool {
        self.is_recorded.load(Ordering::SeqCst)
    }

    /// Notes that the loss is durably recorded.
    pub fn set_recorded(&self) {
        self.is_recorded.store(true, Ordering::SeqCst);
    }

    /// Ends the loss, unless there are more than `signs` by now. The caller may then remove its record.
    pub fn settle(&self, signs: u64) {
        self.is_recorded.store(false, Ordering::SeqCst);
        self.settled.store(signs, Ordering::SeqCst);
    }

    /// Sets the regions that have no peer because their log is corrupt. Only the first call counts.
    pub fn set_unreadable(&self, regions: BTreeSet<RegionId>) {
        self.unreadable.get_or_init(|| regions);
    }

    /// Returns those regions.
    pub fn unreadable(&self) -> &BTreeSet<RegionId> {
        static NONE: BTreeSet<RegionId> = BTreeSet::new();
        self.unreadable.get().unwrap_or(&NONE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_after_the_last_check_keeps_the_loss_open() {
        let loss = LogLoss::default();
        assert!(!loss.is_open() && loss.report());
        let checked = loss.signs();
        assert!(!loss.report());
        loss.settle(checked);
        assert!(loss.is_open());
        loss.settle(loss.signs());
        assert!(!loss.is_open() && loss.report());
    }
}
