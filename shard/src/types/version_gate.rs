//! The cluster-wide gate for the messages and data that release 0.2.0 does not understand.

use std::sync::atomic::{AtomicBool, Ordering};

use proto::metapb;

/// Open while no store runs release 0.2.0 or an earlier one. A store that is down counts until it is removed.
///
/// Each node follows PD's list of stores by itself, so nodes may disagree for a while. The gate closes again if an old
/// store registers. No gated protocol may therefore depend on it for its safety.
#[derive(Default)]
pub struct VersionGate(AtomicBool);

impl VersionGate {
    /// Takes the list of all stores. Releases up to 0.2.0 register no `git_hash`.
    pub fn observe_stores(&self, stores: &[metapb::Store]) {
        let is_old =
            |store: &&metapb::Store| store.git_hash.is_empty() && store.state() != metapb::StoreState::Tombstone;
        let old_store = stores.iter().find(is_old).map(|store| store.id);
        let is_open = old_store.is_none();
        if self.0.swap(is_open, Ordering::Relaxed) != is_open {
            tracing::info!(is_open, old_store, "the version gate has changed");
        }
    }

    /// Returns whether all stores are upgraded.
    pub fn is_open(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
