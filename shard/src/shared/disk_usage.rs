//! Disk usage levels. A node refuses more as its disk fills, so that the operations that free space can still run.
//!
//! ```text
//!   reserve ───────── reserve / 2 ───────── reserve / 16 ──────── 0 bytes free
//!  Normal │ AlmostFull      │ AlreadyFull         │ Exhausted
//!         │ client writes are refused; leaders transfer to stores with free space
//!         │ operations that free space run ───────┤
//!         │ followers accept entries ─────────────┤ no entries are accepted
//! ```
//!
//! Unflushed data counts as used. A flush that runs out of space is retried; the shard continues up to its replay cap.
//!
//! A leader refuses writes if its own store is full, or if the stores that are not full form no quorum. It learns their
//! levels from `disk_usage` in Raft messages. Well before the disk is exhausted, space is *low*: a follower
//! then keeps the rest for the snapshots and compactions that can empty it (`peer::low_space`).

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering};

use proto::kvrpcpb::DiskFullOpt;
use proto::{disk_usage, kvrpcpb};

/// The quota of an exhausted disk for transactional deletes.
const EXHAUSTED_DELETE_BYTES: u64 = 4 << 20;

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
    /// Less than a sixteenth of the reserve is free. The rest is kept for flushes and compactions.
    Exhausted,
}

impl DiskUsage {
    /// Returns the level for `available` free bytes and the given `reserve`. Dropping below the level `before` takes an
    /// eighth more free space, as hysteresis.
    pub fn of(available: u64, reserve: u64, before: DiskUsage) -> DiskUsage {
        let level = |bytes: u64| match bytes {
            _ if bytes >= reserve => DiskUsage::Normal,
            _ if bytes >= reserve / 2 => DiskUsage::AlmostFull,
            _ if bytes >= reserve / 16 => DiskUsage::AlreadyFull,
            _ => DiskUsage::Exhausted,
        };
        let (current, with_margin) = (level(available), level(available - available / 9));
        if current >= before { current } else { with_margin.min(before) }
    }

    pub(crate) fn to_wire(self) -> disk_usage::DiskUsage {
        match self {
            DiskUsage::Normal => disk_usage::DiskUsage::Normal,
            DiskUsage::AlmostFull => disk_usage::DiskUsage::AlmostFull,
            DiskUsage::AlreadyFull | DiskUsage::Exhausted => disk_usage::DiskUsage::AlreadyFull,
        }
    }

    pub(crate) fn from_wire(wire: disk_usage::DiskUsage) -> DiskUsage {
        match wire {
            disk_usage::DiskUsage::Normal => DiskUsage::Normal,
            disk_usage::DiskUsage::AlmostFull => DiskUsage::AlmostFull,
            disk_usage::DiskUsage::AlreadyFull => DiskUsage::AlreadyFull,
        }
    }

    /// Returns the highest level at which a request may still write.
    pub(crate) fn allowed_by(context: &kvrpcpb::Context) -> DiskUsage {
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
    /// Whether `append_quota` applies. Otherwise the cores share no counter.
    has_append_quota: AtomicBool,
    /// The bytes that followers may append until the next poll.
    append_quota: AtomicI64,
    unflushed: AtomicU64,
    /// The bytes of transactional deletes that were admitted since the disk became exhausted.
    delete_bytes: AtomicU64,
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
        if usage < DiskUsage::Exhausted {
            self.delete_bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Returns whether followers save the remaining space.
    fn is_low(&self) -> bool {
        (self.has_append_quota.load(Ordering::Relaxed) && self.append_quota.load(Ordering::Relaxed) <= 0)
            || self.usage() == DiskUsage::Exhausted
    }

    /// Sets the bytes of entries after which space is low. A follower that catches up is faster than the polls.
    pub fn set_append_quota(&self, bytes: Option<u32>) {
        self.append_quota.store(bytes.map_or(i64::MAX, i64::from), Ordering::Relaxed);
        self.has_append_quota.store(bytes.is_some(), Ordering::Relaxed);
    }

    /// Returns false if space is low. Otherwise charges the append to the quota.
    pub(crate) fn admit_append(&self, bytes: impl FnOnce() -> usize) -> bool {
        let is_admitted = !self.is_low();
        if is_admitted && self.has_append_quota.load(Ordering::Relaxed) {
            self.append_quota.fetch_sub(bytes() as i64, Ordering::Relaxed);
        }
        is_admitted
    }

    /// Returns whether there is space for a snapshot. Unlike an entry, it is written only once.
    pub(crate) fn admit_snapshot(&self, bytes: u64, is_optional: bool) -> bool {
        let fits = !self.has_append_quota.load(Ordering::Relaxed)
            || (bytes / 2) as i64 <= self.append_quota.load(Ordering::Relaxed);
        (fits && self.admit_append(|| bytes as usize / 2)) || (!is_optional && self.usage() < DiskUsage::Exhausted)
    }

    /// Returns whether a transaction may write delete records of `bytes`. They take space until GC, which needs space
    /// itself, so an exhausted disk admits only a limited amount.
    pub fn admit_txn_deletes(&self, bytes: u64) -> bool {
        self.usage() < DiskUsage::Exhausted
            || self.delete_bytes.fetch_add(bytes, Ordering::Relaxed) < EXHAUSTED_DELETE_BYTES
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_disk_limits_transactional_deletes() {
        let gauge = DiskGauge::default();
        for usage in [DiskUsage::Exhausted, DiskUsage::AlreadyFull, DiskUsage::Exhausted] {
            gauge.set(usage);
            assert!(gauge.admit_txn_deletes(EXHAUSTED_DELETE_BYTES));
            assert_eq!(gauge.admit_txn_deletes(1), usage < DiskUsage::Exhausted);
        }
    }

    #[test]
    fn appends_stop_between_two_polls() {
        let gauge = DiskGauge::default();
        for (quota, admitted) in [(Some(250), 3), (Some(0), 0), (None, 10)] {
            gauge.set_append_quota(quota);
            assert_eq!((0..10).filter(|_| gauge.admit_append(|| 100)).count(), admitted);
        }
    }

    #[test]
    fn only_a_snapshot_that_the_quorum_needs_exceeds_the_quota() {
        let gauge = DiskGauge::default();
        gauge.set_append_quota(Some(100));
        assert_eq!([300, 150, 150].map(|bytes| gauge.admit_snapshot(bytes, true)), [false, true, false]);
        assert!(gauge.admit_snapshot(300, false));
        gauge.set(DiskUsage::Exhausted);
        assert!(!gauge.admit_snapshot(1, false));
    }

    #[test]
    fn usage_rises_in_steps_and_falls_with_hysteresis() {
        let mut usage = DiskUsage::Normal;
        let mut seen = Vec::new();
        for available in [900, 800, 799, 820, 898, 900, 399, 430, 460, 49, 52, 60, 2000, 0] {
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
}
