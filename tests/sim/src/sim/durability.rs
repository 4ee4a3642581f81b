//! Checks that a write is durable on a quorum of disks at the moment the client sees the acknowledgement.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::StoreId;
use checkers::voters::{min_voters, voter_count};
use executor::sim::SimDisk;

use super::encryption::MachineKeys;
use super::engines::SimEngineSource;
use super::imports::IMPORT_DIR;
use super::invariants::NodeView;
use super::workload::count;

/// Only one acknowledged write in this many is checked, because each check reads the logs of all nodes.
const CHECK_ONE_IN: u64 = 50;
/// Length of the value prefix to search for. A value starts with the worker's number and its write count.
const NEEDLE_BYTES: usize = 40;

#[derive(Default)]
pub(super) struct Disks {
    nodes: Vec<NodeDisks>,
    acknowledged: Cell<u64>,
    pub(super) durability_checks: Cell<u64>,
    /// Set once a log is corrupted. From then on a disk may lack data that was once durable.
    pub(super) is_log_corrupted: Rc<Cell<bool>>,
    /// Set once the first node's staged import files are corrupted. From then on that node may lack imported data.
    has_corrupt_imports: Cell<bool>,
}

pub(super) struct NodeDisks {
    pub(super) disk: SimDisk,
    pub(super) engines: SimEngineSource,
    pub(super) keys: Rc<MachineKeys>,
    /// The node's store id while it serves, else 0.
    pub(super) serving_store: Arc<AtomicU64>,
}

impl Disks {
    pub(super) fn new(nodes: Vec<NodeDisks>, is_log_corrupted: Rc<Cell<bool>>) -> Disks {
        Disks { nodes, is_log_corrupted, ..Disks::default() }
    }

    /// Corrupts the files that the first node has staged for imports. The other nodes keep theirs.
    pub(super) fn corrupt_import_files(&self) {
        if let Some(node) = self.nodes.first() {
            self.has_corrupt_imports.set(true);
            node.engines.truncate_external_files(Path::new(IMPORT_DIR));
        }
    }

    /// Handles the acknowledgement of a write.
    ///
    /// # Panics
    /// If the write is sampled and is not durable on a quorum of the voters.
    pub(super) fn on_acknowledged(&self, key: &[u8], value: &[u8]) {
        count(&self.acknowledged);
        if !self.acknowledged.get().is_multiple_of(CHECK_ONE_IN) || self.is_log_corrupted.get() {
            return;
        }
        let Some(quorum) = self.quorum(key) else { return };
        count(&self.durability_checks);
        let needle = &value[..value.len().min(NEEDLE_BYTES)];
        // If the first node may have lost imported data, count it as having the value.
        let excused = usize::from(self.has_corrupt_imports.get());
        let copies = excused + self.nodes.iter().skip(excused).filter(|node| node.is_durable(needle)).count();
        let prefix = String::from_utf8_lossy(needle);
        assert!(copies >= quorum, "{prefix:?} was acknowledged but is durable on {copies} nodes, fewer than {quorum}");
    }

    /// Returns the smallest quorum that may have committed a write to `key`. Lagging nodes may know other
    /// configurations of the region, and a configuration between those, which no node stores any more, may have had
    /// fewer voters.
    fn quorum(&self, key: &[u8]) -> Option<usize> {
        let views = self.nodes.iter().filter_map(NodeDisks::view);
        let regions = views.filter_map(|view| view.region_of(key));
        let configs = regions.map(|region| (region.region_epoch.unwrap_or_default().conf_ver, voter_count(&region)));
        min_voters(configs.collect()).map(|voters| voters / 2 + 1)
    }
}

impl NodeDisks {
    fn view(&self) -> Option<NodeView> {
        let store = self.serving_store.load(Ordering::Relaxed);
        (store != 0).then(|| NodeView { store: StoreId(store), engines: self.engines.current() })
    }

    /// Returns whether `needle` would survive a power failure. Files that are about to return may have it.
    fn is_durable(&self, needle: &[u8]) -> bool {
        self.engines.has_detached_files()
            || self.engines.has_durable_value(needle)
            || self.disk.contains_durable(needle)
            || self.keys.has_durable_record(&self.disk, needle)
    }
}
