//! The cluster-wide gate for the messages and data that older releases do not understand.
//!
//! A new message checks [`VersionGate::may_send`] with the level of its release, and a new stored format checks
//! [`VersionGate::may_store`]. Receivers and readers check nothing.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use proto::{ClusterLevels, Level, metapb};

/// The levels that a node may use.
///
/// Each node follows PD's list of stores by itself, so nodes may disagree for a while. Basalt's PD then refuses old
/// stores, but with another PD the gate can close again. No gated protocol may therefore depend on it for its safety.
#[derive(Default)]
pub struct VersionGate {
    supported: AtomicU32,
    finalized: AtomicU32,
    of_directories: AtomicU32,
}

impl VersionGate {
    /// Takes the list of all stores.
    pub fn observe_stores(&self, stores: &[metapb::Store]) {
        let Level(level) = ClusterLevels::of(stores).supported;
        if self.supported.swap(level, Relaxed) != level {
            tracing::info!(level, "the level that all stores support has changed");
        }
    }

    /// Records that the cluster will not go back to a release below `level`.
    pub fn finalize(&self, level: Level) {
        self.finalized.fetch_max(level.0, Relaxed);
    }

    /// Records that the releases below `level` refuse the data directories of all stores.
    pub fn record_directories(&self, level: Level) {
        self.of_directories.fetch_max(level.0, Relaxed);
    }

    /// Returns whether the node may send the messages of `level`.
    pub fn may_send(&self, level: Level) -> bool {
        level.0 <= self.supported.load(Relaxed).min(self.finalized.load(Relaxed))
    }

    /// Returns whether the node may write the formats of `level`, including Raft entries.
    pub fn may_store(&self, level: Level) -> bool {
        self.may_send(level) && level.0 <= self.of_directories.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_needs_new_stores_and_a_finalization_and_its_formats_need_all_directories() {
        let gate = VersionGate::default();
        let allowed = |level| (gate.may_send(level), gate.may_store(level));
        let stores = ["basalt-0.4.0+level.2.3+format.2", "basalt-0.3.0+format.2", "a1b2"]
            .map(|git_hash| metapb::Store { git_hash: git_hash.into(), ..Default::default() });
        gate.observe_stores(&stores[..1]);
        assert_eq!(allowed(Level::V0_4), (false, false));
        gate.finalize(Level::V0_4);
        assert_eq!(allowed(Level::V0_4), (true, false));
        gate.record_directories(Level::V0_4);
        assert_eq!(allowed(Level::V0_4), (true, true));
        gate.observe_stores(&stores[..2]);
        assert_eq!([Level::V0_3, Level::V0_4].map(allowed), [(true, true), (false, false)]);
        gate.observe_stores(&stores);
        assert_eq!(allowed(Level::V0_3), (false, false));
    }
}
