//! Passes the writes that a shard has applied to its [taps](crate::read::Tap).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use base::RegionId;
use bytes::Bytes;
use cdc::RangeDelete;
use engine::{Engine, EngineSnapshot};
use mvcc::Modify;
use raftstore::command::{Command, WriteOp};
use raftstore::eraftpb::Entry;

use crate::apply::entry::Applied;
use crate::apply::{Outcome, to_cf};

/// A larger entry goes to all taps of its region, because decoding it would hold the Raft loop up.
const ROUTED_BYTES_MAX: usize = 256 << 10;

/// With more taps, even a large entry is routed, because each tap counts it against its memory quota.
const UNROUTED_TAPS_MAX: usize = 4;

/// A write entry that is in the engine.
#[derive(Clone)]
pub struct AppliedWrite {
    entry: Entry,
    /// The range deletes among its changes.
    pub range_deletes: Vec<RangeDelete>,
}

impl AppliedWrite {
    /// Returns the entry's index.
    pub fn index(&self) -> u64 {
        self.entry.index
    }

    /// Returns the memory that it keeps in use.
    pub fn bytes(&self) -> usize {
        size_of::<AppliedWrite>() + self.entry.data.len()
    }

    /// Decodes the changes, which share the entry's buffer.
    pub fn changes(&self) -> Vec<Modify> {
        let share = |bytes| self.entry.data.slice_ref(bytes);
        let convert = |op| match op {
            WriteOp::Put { cf, key, value } => {
                Some(Modify::Put { cf: to_cf(cf), key: share(key), value: share(value) })
            }
            WriteOp::Delete { cf, key } => Some(Modify::Delete { cf: to_cf(cf), key: share(key) }),
            WriteOp::DeleteRange { cf, start, end, notify_only, .. } => {
                (!notify_only).then(|| Modify::DeleteRange { cf: to_cf(cf), start: share(start), end: share(end) })
            }
        };
        self.ops().into_iter().filter_map(convert).collect()
    }

    /// Returns the keys in order, or `None` if a range is deleted.
    fn sorted_keys(&self) -> Option<Vec<&[u8]>> {
        let key_of = |op| match op {
            WriteOp::Put { key, .. } | WriteOp::Delete { key, .. } => Some(key),
            WriteOp::DeleteRange { .. } => None,
        };
        let mut keys: Vec<&[u8]> = self.ops().into_iter().map(key_of).collect::<Option<_>>()?;
        keys.sort_unstable();
        Some(keys)
    }

    fn ops(&self) -> Vec<WriteOp<&[u8]>> {
        match Command::decode(&self.entry) {
            Ok(Command::Write(write)) => write.ops,
            _ => unreachable!("the entry was applied as a write"),
        }
    }
}

/// An applied entry of a tapped region, until its batch is written.
pub(crate) struct TappedEntry {
    region: RegionId,
    index: u64,
    write: Option<AppliedWrite>,
}

pub(crate) struct TapState {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    /// The last index up to which the tap has seen every entry.
    pub(crate) index: Cell<u64>,
    /// By index: the data before each range delete, which the rows of earlier entries may need.
    pub(crate) before_deletes: RefCell<BTreeMap<u64, EngineSnapshot>>,
    pub(crate) on_write: Box<dyn Fn(AppliedWrite)>,
}

impl TapState {
    fn has_any(&self, sorted: &[&[u8]]) -> bool {
        let first = sorted.get(sorted.partition_point(|key| **key < *self.start));
        first.is_some_and(|key| base::keys::contains(&self.start, &self.end, key))
    }
}

/// The taps of a shard.
#[derive(Default)]
pub(crate) struct Taps(RefCell<BTreeMap<RegionId, Vec<Rc<TapState>>>>);

impl Taps {
    pub(crate) fn add(&self, region: RegionId, tap: Rc<TapState>) {
        self.0.borrow_mut().entry(region).or_default().push(tap);
    }

    pub(crate) fn remove(&self, region: RegionId, tap: &Rc<TapState>) {
        let mut regions = self.0.borrow_mut();
        let taps = regions.entry(region).or_default();
        taps.retain(|other| !Rc::ptr_eq(other, tap));
        if taps.is_empty() {
            regions.remove(&region);
        }
    }

    /// Ends the taps of a range that has changed without an entry.
    pub(crate) fn interrupt(&self, start: &[u8], end: &[u8]) {
        let regions = self.0.borrow();
        let taps = regions.values().flatten().filter(|tap| base::keys::overlaps(&tap.start, &tap.end, start, end));
        taps.for_each(|tap| tap.index.set(0));
    }

    /// Keeps an entry if its region has a tap. The engine must not have it yet.
    pub(crate) fn capture(
        &self,
        engine: &Engine,
        region: RegionId,
        entry: &Entry,
        effect: &Applied,
    ) -> Option<TappedEntry> {
        for tap in self.0.borrow().get(&region)? {
            let mut deletes = effect.range_deletes.iter().filter(|delete| !delete.is_import);
            if deletes.any(|delete| delete.within(&tap.start, &tap.end).is_some()) {
                // It lacks the batch's earlier entries, but has all that their commands have read under their latches.
                tap.before_deletes.borrow_mut().insert(entry.index, engine.snapshot());
            }
        }
        let write = (matches!(effect.outcome, Outcome::Done) && Command::is_write(entry))
            .then(|| AppliedWrite { entry: entry.clone(), range_deletes: effect.range_deletes.clone() });
        Some(TappedEntry { region, index: entry.index, write })
    }

    /// Passes an entry on once the engine has it. A tap that has missed one gets no more.
    pub(crate) fn publish(&self, TappedEntry { region, index, write }: TappedEntry) {
        let regions = self.0.borrow();
        let Some(taps) = regions.get(&region) else { return };
        let routed = write
            .as_ref()
            .filter(|write| taps.len() > if write.bytes() <= ROUTED_BYTES_MAX { 1 } else { UNROUTED_TAPS_MAX });
        let keys = routed.and_then(AppliedWrite::sorted_keys);
        for tap in taps.iter().filter(|tap| tap.index.get() + 1 == index) {
            tap.index.set(index);
            if let Some(write) = write.as_ref().filter(|_| keys.as_ref().is_none_or(|keys| tap.has_any(keys))) {
                (tap.on_write)(write.clone());
            }
        }
    }
}
