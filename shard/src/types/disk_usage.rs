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
//! levels from `disk_usage` in Raft messages. Below a quarter of the reserve, space is *low*: a follower then
//! keeps the rest for the snapshots and compactions that can empty it (`peer::low_space`).

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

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
    is_low: AtomicBool,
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
    pub(crate) fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed) || self.usage() == DiskUsage::Exhausted
    }

    /// Publishes whether less than a quarter of the reserve is free.
    pub fn set_low(&self, is_low: bool) {
        self.is_low.store(is_low, Ordering::Relaxed);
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
