//! The running plans of a shard's background tasks, and the changes that void them. Tasks use `range_plan`.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock, Weak};

use base::{RegionId, keys};
use bytes::Bytes;
use proto::metapb;

use crate::types::{MigrationError, RegionError, busy};

/// What a plan is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// `outlives_peer` is an injected bug.
    Gc {
        safe_point: u64,
        outlives_peer: bool,
    },
    /// A scan for the size, the expired values or the split keys.
    SizeScan,
    Migration,
    Backup,
    /// The incremental scan of a subscription.
    Feed,
    SnapshotSend,
    /// An import that has its record, and must run where backups wait for it.
    Import,
    /// A run of the range cache, or a floor of the write times.
    Cache,
}

/// A change of a key range that can void the plans for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeChange {
    /// A peer was replaced by a Raft snapshot, migrated or destroyed, or is about to be.
    #[error("the peer was replaced or removed")]
    Peer,
    /// A split or a merge.
    #[error("the region was split or merged")]
    Bounds,
    /// SSTs are ingested.
    #[error("the region is ingesting an import")]
    Import,
    /// An import has its record, and may not have been applied.
    #[error("the region is about to apply an import")]
    AnnouncedImport,
    /// `UnsafeDestroyRange` runs on this shard.
    #[error("a part of the region is being destroyed")]
    Destruction,
    /// `UnsafeDestroyRange` runs on some shard of the node.
    #[error("a part of the region is being destroyed on this node")]
    NodeDestruction,
    /// A Raft entry has changed versions with this timestamp or later ones; 0 for a range deletion.
    #[error("old versions were written or deleted")]
    Versions(u64),
}

impl RangeChange {
    fn voids(self, purpose: Purpose) -> bool {
        match (self, purpose) {
            (RangeChange::Versions(ts), Purpose::Gc { safe_point, .. }) => ts <= safe_point,
            // The other tasks read one engine snapshot, and account for the entries that follow it.
            (RangeChange::Versions(_), _) => false,
            (_, Purpose::Import) => self == RangeChange::Peer,
            (RangeChange::AnnouncedImport, _) => purpose == Purpose::Backup,
            (RangeChange::NodeDestruction, _) => matches!(purpose, Purpose::Migration | Purpose::Feed),
            // The receiver replays the later entries, and only a destruction takes data out of an engine snapshot.
            (_, Purpose::SnapshotSend) => self == RangeChange::Destruction,
            (RangeChange::Peer, Purpose::Gc { outlives_peer, .. }) => !outlives_peer,
            _ => true,
        }
    }

    fn mark_rare_state(self, purpose: Purpose) {
        match (self, purpose) {
            (RangeChange::Bounds, Purpose::Gc { .. }) => base::rare::reached("split or merge during a GC sweep"),
            (RangeChange::Import, Purpose::Gc { .. }) => base::rare::reached("import during a GC sweep"),
            (RangeChange::Versions(_), Purpose::Gc { .. }) => base::rare::reached("old write during a GC sweep"),
            (RangeChange::Destruction, Purpose::SizeScan) => base::rare::reached("destruction during a size scan"),
            (RangeChange::NodeDestruction, Purpose::Migration) => base::rare::reached("destruction during a migration"),
            _ => {}
        }
    }
}

impl From<RangeChange> for RegionError {
    fn from(change: RangeChange) -> RegionError {
        busy(&change.to_string())
    }
}

impl From<RangeChange> for MigrationError {
    fn from(change: RangeChange) -> MigrationError {
        RegionError::from(change).into()
    }
}

/// The state that a plan shares with the registry.
pub(super) struct PlanState {
    pub(super) region: Arc<metapb::Region>,
    /// The keys that the task reads, if they are fewer than the region's.
    keys: Option<(Bytes, Bytes)>,
    purpose: Purpose,
    pub(super) voided_by: OnceLock<RangeChange>,
}

impl PlanState {
    fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        let (lower, upper) = self.keys.as_ref().map_or((&self.region.start_key, &self.region.end_key), |(a, b)| (a, b));
        keys::overlaps(lower, upper, start, end)
    }
}

/// A change that takes time. Until it is dropped, no plan that it would void can begin.
pub(crate) struct RunningChange {
    change: RangeChange,
    start: Bytes,
    end: Bytes,
}

/// A shard's plans and running changes. There are only as many as running tasks, however many regions the shard has.
#[derive(Default)]
pub(crate) struct PlanRegistry {
    plans: RefCell<Vec<Weak<PlanState>>>,
    changes: RefCell<Vec<Weak<RunningChange>>>,
    /// The changes that `ReadCache` has yet to learn. Its runs and floors are too many to keep a plan each.
    voided: RefCell<Vec<(RangeChange, Bytes, Bytes)>>,
}

impl PlanRegistry {
    /// Registers a plan, unless `pending` or a running change would void it.
    pub(super) fn register(
        &self,
        (region, keys): (&Arc<metapb::Region>, Option<(Bytes, Bytes)>),
        purpose: Purpose,
        pending: Option<RangeChange>,
    ) -> Result<Arc<PlanState>, RangeChange> {
        let plan = PlanState { region: region.clone(), keys, purpose, voided_by: OnceLock::new() };
        let changes = self.changes.borrow();
        let running = changes.iter().filter_map(Weak::upgrade).filter(|run| plan.overlaps(&run.start, &run.end));
        if let Some(change) = running.map(|run| run.change).chain(pending).find(|change| change.voids(purpose)) {
            return Err(change);
        }
        Ok(track(&self.plans, plan))
    }

    /// Voids the plans that depend on a change of `region`.
    pub(crate) fn void(&self, change: RangeChange, region: &metapb::Region) {
        self.void_range(change, &region.start_key, &region.end_key);
    }

    /// Voids the plans that depend on a change of `[start, end)`, and refuses new ones until the result is dropped.
    #[must_use]
    pub(crate) fn start_change(&self, change: RangeChange, start: &Bytes, end: &Bytes) -> Arc<RunningChange> {
        self.void_range(change, start, end);
        track(&self.changes, RunningChange { change, start: start.clone(), end: end.clone() })
    }

    /// Returns whether a size scan of `region` is running, even a void one.
    pub(crate) fn is_measuring(&self, region: RegionId) -> bool {
        self.has_plan(region, |purpose| purpose == Purpose::SizeScan)
    }

    pub(super) fn has_plan(&self, region: RegionId, is_wanted: impl Fn(Purpose) -> bool) -> bool {
        let plans = self.plans.borrow();
        plans.iter().filter_map(Weak::upgrade).any(|plan| plan.region.id == region.0 && is_wanted(plan.purpose))
    }

    /// Tells the caches of the change by which `region` has got its range. No plan for it exists yet.
    pub(super) fn record_new_range(&self, change: RangeChange, region: &metapb::Region) {
        self.voided.borrow_mut().push((change, region.start_key.clone(), region.end_key.clone()));
    }

    /// Returns the changes since the last call that void a plan for [`Purpose::Cache`], with their ranges.
    pub(super) fn take_voided(&self) -> Vec<(RangeChange, Bytes, Bytes)> {
        self.voided.take()
    }

    fn void_range(&self, change: RangeChange, start: &Bytes, end: &Bytes) {
        if change.voids(Purpose::Cache) {
            self.voided.borrow_mut().push((change, start.clone(), end.clone()));
        }
        self.plans.borrow_mut().retain(|plan| {
            let Some(plan) = plan.upgrade() else { return false };
            if change.voids(plan.purpose) && plan.overlaps(start, end) && plan.voided_by.set(change).is_ok() {
                change.mark_rare_state(plan.purpose);
            }
            true
        });
    }
}

/// Adds `value` to `list` for as long as the result exists.
fn track<T>(list: &RefCell<Vec<Weak<T>>>, value: T) -> Arc<T> {
    let (mut list, value) = (list.borrow_mut(), Arc::new(value));
    list.retain(|other| other.strong_count() > 0);
    list.push(Arc::downgrade(&value));
    value
}
