//! Disk usage levels. A node refuses more as its disk fills, so that the operations that free space can still run.
//!
//! ```text
//!   reserve ───────── reserve / 2 ───────── reserve / 8 ───────── 0 bytes free
//!  Normal │ AlmostFull      │ AlreadyFull         │ Exhausted
//!         │ client writes are refused; leaders transfer to stores with free space
//!         │ operations that free space run ───────┤
//!         │ followers accept entries ─────────────┤ no entries are accepted
//! ```
//!
//! Unflushed data counts as used. A flush that runs out of space is retried; the shard continues up to its replay cap.
//!
//! A leader refuses writes if its own store is full, or if the stores that are not full form no quorum. It learns their
//! levels from `disk_usage` in Raft messages. A full follower accepts entries for as long as it can.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use base::StoreId;
use proto::kvrpcpb::DiskFullOpt;
use proto::{disk_usage, kvrpcpb, metapb};

use super::error::RegionError;
use super::peer::PeerState;
use super::shard::Shard;

/// How full a store's disk is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum DiskUsage {
    /// At least the reserve is free.
    #[default]
    Normal,
    /// Less than the reserve is free.
    AlmostFull,
    /// Less than half of the reserve is free.
    AlreadyFull,
    /// Less than an eighth of the reserve is free. The rest is kept for flushes and compactions.
    Exhausted,
}

impl DiskUsage {
    /// Returns the level for `available` free bytes and the given `reserve`. Dropping below the level `before` takes an
    /// eighth more free space, as hysteresis.
    pub fn of(available: u64, reserve: u64, before: DiskUsage) -> DiskUsage {
        let level = |bytes: u64| match bytes {
            _ if bytes >= reserve => DiskUsage::Normal,
            _ if bytes >= reserve / 2 => DiskUsage::AlmostFull,
            _ if bytes >= reserve / 8 => DiskUsage::AlreadyFull,
            _ => DiskUsage::Exhausted,
        };
        let (current, with_margin) = (level(available), level(available - available / 9));
        if current >= before { current } else { with_margin.min(before) }
    }

    fn to_wire(self) -> disk_usage::DiskUsage {
        match self {
            DiskUsage::Normal => disk_usage::DiskUsage::Normal,
            DiskUsage::AlmostFull => disk_usage::DiskUsage::AlmostFull,
            DiskUsage::AlreadyFull | DiskUsage::Exhausted => disk_usage::DiskUsage::AlreadyFull,
        }
    }

    fn from_wire(wire: disk_usage::DiskUsage) -> DiskUsage {
        match wire {
            disk_usage::DiskUsage::Normal => DiskUsage::Normal,
            disk_usage::DiskUsage::AlmostFull => DiskUsage::AlmostFull,
            disk_usage::DiskUsage::AlreadyFull => DiskUsage::AlreadyFull,
        }
    }

    /// Returns the highest level at which a request may still write.
    fn allowed(context: &kvrpcpb::Context) -> DiskUsage {
        match context.disk_full_opt() {
            DiskFullOpt::NotAllowedOnFull => DiskUsage::Normal,
            DiskFullOpt::AllowedOnAlmostFull => DiskUsage::AlmostFull,
            DiskFullOpt::AllowedOnAlreadyFull => DiskUsage::Exhausted,
        }
    }
}

/// The node's disk usage, shared by all cores. Core 0 polls the disk and updates it.
#[derive(Debug, Default)]
pub struct DiskGauge {
    usage: AtomicU8,
    unflushed: AtomicU64,
}

impl DiskGauge {
    /// Returns the level at the last poll.
    pub fn usage(&self) -> DiskUsage {
        match self.usage.load(Ordering::Relaxed) {
            0 => DiskUsage::Normal,
            1 => DiskUsage::AlmostFull,
            2 => DiskUsage::AlreadyFull,
            _ => DiskUsage::Exhausted,
        }
    }

    /// Publishes a new level.
    pub fn set(&self, usage: DiskUsage) {
        self.usage.store(usage as u8, Ordering::Relaxed);
    }

    /// Returns the bytes in memtables and logs that flushes have yet to write to SSTs.
    pub fn unflushed_bytes(&self) -> u64 {
        self.unflushed.load(Ordering::Relaxed)
    }

    /// Replaces a core's contribution `before` to the unflushed bytes with `now`.
    pub fn update_unflushed(&self, before: u64, now: u64) {
        // Wrapping arithmetic also handles a decrease.
        self.unflushed.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }
}

/// The other stores that have reported a full disk. Bounded by the number of stores that send Raft messages here.
pub(crate) type FullStores = BTreeMap<StoreId, DiskUsage>;

impl Shard {
    /// Records the disk usage that a Raft message reports for its sender's store.
    pub(crate) fn record_disk_usage(&self, store: StoreId, wire: disk_usage::DiskUsage) {
        let mut full = self.full_stores.borrow_mut();
        match DiskUsage::from_wire(wire) {
            DiskUsage::Normal if full.is_empty() => {}
            DiskUsage::Normal => drop(full.remove(&store)),
            usage => drop(full.insert(store, usage)),
        }
    }

    /// Returns this store's disk usage for outgoing Raft messages.
    pub(crate) fn wire_disk_usage(&self) -> i32 {
        self.outlet.disk().to_wire() as i32
    }

    /// Returns whether the store of `peer` has not reported a full disk.
    pub(crate) fn has_free_space(&self, peer: &metapb::Peer) -> bool {
        !self.full_stores.borrow().contains_key(&StoreId(peer.store_id))
    }

    /// Checks that there is enough disk space to propose a client's write.
    ///
    /// # Errors
    /// [`RegionError::DiskFull`] with the stores that lack space.
    pub(crate) fn check_disk(&self, peer: &PeerState, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        let (own, allowed) = (self.outlet.disk(), DiskUsage::allowed(context));
        let is_at_cap = self.metrics.log_unflushed_bytes.get() >= self.config.replay_cap_bytes;
        if own > allowed || (own == DiskUsage::Exhausted && is_at_cap) {
            return Err(RegionError::DiskFull { stores: vec![self.store] });
        }
        let full = self.full_stores.borrow();
        let is_full = |store: u64| full.get(&StoreId(store)).is_some_and(|usage| *usage > allowed);
        if full.is_empty() || has_quorum(&peer.meta.region, is_full) {
            return Ok(());
        }
        let stores = peer.meta.region.peers.iter().map(|other| other.store_id).filter(|store| is_full(*store));
        Err(RegionError::DiskFull { stores: stores.map(StoreId).collect() })
    }
}

/// Returns whether each of the region's voter sets has a majority on stores that are not full.
fn has_quorum(region: &metapb::Region, is_full: impl Fn(u64) -> bool) -> bool {
    let conf = raftstore::conf_state(region);
    let has_space =
        |id: &&u64| region.peers.iter().find(|peer| peer.id == **id).is_some_and(|peer| !is_full(peer.store_id));
    let is_quorum = |voters: &[u64]| voters.is_empty() || 2 * voters.iter().filter(has_space).count() > voters.len();
    is_quorum(&conf.voters) && is_quorum(&conf.voters_outgoing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_rises_in_steps_and_falls_with_hysteresis() {
        let mut usage = DiskUsage::Normal;
        let mut seen = Vec::new();
        for available in [900, 800, 799, 820, 898, 900, 399, 430, 460, 99, 105, 120, 2000, 0] {
            usage = DiskUsage::of(available, 800, usage);
            seen.push(usage);
        }
        use DiskUsage::{AlmostFull, AlreadyFull, Exhausted, Normal};
        let expected = [
            Normal,
            Normal,
            AlmostFull,
            AlmostFull,
            AlmostFull,
            Normal,
            AlreadyFull,
            AlreadyFull,
            AlmostFull,
            Exhausted,
            Exhausted,
            AlreadyFull,
            Normal,
            Exhausted,
        ];
        assert_eq!(seen, expected);
        assert_eq!(DiskUsage::of(0, 0, Normal), Normal, "nothing is reserved");
    }

    #[test]
    fn a_quorum_needs_stores_with_free_space() {
        let peer = |id| metapb::Peer { id, store_id: id * 10, ..Default::default() };
        let region = metapb::Region { peers: [1, 2, 3].map(peer).into(), ..Default::default() };
        assert!(has_quorum(&region, |store| store == 20));
        assert!(!has_quorum(&region, |store| store != 20));
    }
}
