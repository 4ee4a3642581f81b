//! The cluster-wide gate for the messages and data that release 0.2.0 does not understand.

use std::sync::atomic::{AtomicBool, Ordering};

use proto::metapb;

/// Open while no store runs release 0.2.0 or an earlier one. A store that is down counts until it is removed.
///
/// Each node follows PD's list of stores by itself, so nodes may disagree for a while. Basalt's PD then refuses old
/// stores, but with another PD the gate can close again. No gated protocol may therefore depend on it for its safety.
#[derive(Default)]
pub struct VersionGate {
    is_open: AtomicBool,
    is_directory_upgraded: AtomicBool,
}

impl VersionGate {
    /// Takes the list of all stores. Releases up to 0.2.0 register no `git_hash`.
    pub fn observe_stores(&self, stores: &[metapb::Store]) {
        let is_old =
            |store: &&metapb::Store| store.git_hash.is_empty() && store.state() != metapb::StoreState::Tombstone;
        let old_store = stores.iter().find(is_old).map(|store| store.id);
        let is_open = old_store.is_none();
        if self.is_open.swap(is_open, Ordering::Relaxed) != is_open {
            tracing::info!(is_open, old_store, "the version gate has changed");
        }
    }

    /// Returns whether all stores are upgraded.
    pub fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    /// Records that old releases refuse the data directories of all stores.
    pub fn record_directory_upgrade(&self) {
        self.is_directory_upgraded.store(true, Ordering::Relaxed);
    }

    /// Returns whether new write records may have inline values, which old releases cannot read.
    pub fn allows_inline_values(&self) -> bool {
        self.is_open() && self.is_directory_upgraded.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_values_need_new_stores_and_an_upgraded_directory() {
        let gate = VersionGate::default();
        let stores = [metapb::Store { git_hash: "new".into(), ..Default::default() }, metapb::Store::default()];
        gate.observe_stores(&stores[..1]);
        assert!(!gate.allows_inline_values());
        gate.record_directory_upgrade();
        assert!(gate.allows_inline_values());
        gate.observe_stores(&stores);
        assert!(!gate.allows_inline_values());
    }
}
