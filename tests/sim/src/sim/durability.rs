//! What is acknowledged is durable at a quorum: a look into all disks at the moment at which a client learns of it.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::StoreId;
use checkers::voters::{fewest, voters_of};
use executor::sim::SimDisk;

use super::engines::TwinSource;
use super::invariants::NodeView;
use super::workload::count;

/// One acknowledged write in so many is looked for: each look reads the logs of all nodes.
const ONE_IN: u64 = 50;
/// Bytes of a value that are looked for. It begins with the worker's number and a count of its writes.
const NEEDLE_BYTES: usize = 40;

/// The disks of all nodes.
#[derive(Default)]
pub(super) struct Disks {
    nodes: Vec<NodeDisks>,
    acknowledged: Cell<u64>,
    /// Writes that were looked for.
    pub(super) looked_for: Cell<u64>,
    /// A block was damaged on purpose: from then on a disk may lack what was once durable there.
    pub(super) are_damaged: Rc<Cell<bool>>,
}

pub(super) struct NodeDisks {
    pub(super) disk: SimDisk,
    pub(super) twins: TwinSource,
    /// The node's store while it serves, else 0.
    pub(super) serves: Arc<AtomicU64>,
}

impl Disks {
    pub(super) fn new(nodes: Vec<NodeDisks>, are_damaged: Rc<Cell<bool>>) -> Disks {
        Disks { nodes, are_damaged, ..Disks::default() }
    }

    /// `value` of `key` was acknowledged just now.
    ///
    /// # Panics
    /// If it is looked for and is not durable at a quorum of the voters.
    pub(super) fn acknowledged(&self, key: &[u8], value: &[u8]) {
        count(&self.acknowledged);
        if !self.acknowledged.get().is_multiple_of(ONE_IN) || self.are_damaged.get() {
            return;
        }
        let Some(quorum) = self.quorum(key) else { return };
        count(&self.looked_for);
        let needle = &value[..value.len().min(NEEDLE_BYTES)];
        let held = self.nodes.iter().filter(|node| node.holds(needle)).count();
        let what = String::from_utf8_lossy(needle);
        assert!(held >= quorum, "{what:?} was acknowledged and is durable at {held} nodes, fewer than {quorum}");
    }

    /// Fewest voters of the key's region that are a quorum, by what any node knows: some lag behind, and by what they know
    /// another number may do. Of the configurations between those, which nobody has any more, one may have had fewer: the
    /// write may have been committed by it.
    fn quorum(&self, key: &[u8]) -> Option<usize> {
        let views = self.nodes.iter().filter_map(NodeDisks::view);
        let regions = views.filter_map(|view| view.region_of(key));
        let known = regions.map(|region| (region.region_epoch.unwrap_or_default().conf_ver, voters_of(&region)));
        fewest(known.collect()).map(|voters| voters / 2 + 1)
    }
}

impl NodeDisks {
    fn view(&self) -> Option<NodeView> {
        let store = self.serves.load(Ordering::Relaxed);
        (store != 0).then(|| NodeView { store: StoreId(store), engines: self.twins.engines() })
    }

    /// Whether it would be there after a power failure.
    fn holds(&self, needle: &[u8]) -> bool {
        self.twins.holds_value(needle) || self.disk.holds_durably(needle)
    }
}
