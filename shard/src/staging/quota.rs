//! The disk space that staged SSTs take, and how much more they may take.

use std::sync::atomic::{AtomicU64, Ordering};

/// The account of a node's staged SSTs. Core 0 sets its limit from the disk's free space.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Quota {
    written: AtomicU64,
    held: AtomicU64,
    #[default(AtomicU64::new(u64::MAX))]
    written_max: AtomicU64,
}

impl Quota {
    /// Returns the bytes that were written since the start.
    pub fn written_bytes(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Returns those of them that are not released yet.
    pub fn held_bytes(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    /// Lets imports go on until [`written_bytes`](Self::written_bytes) reaches `bytes`.
    pub fn limit(&self, bytes: u64) {
        self.written_max.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn fits(&self, bytes: u64) -> bool {
        self.written_bytes().saturating_add(bytes) < self.written_max.load(Ordering::Relaxed)
    }

    pub(super) fn take(&self, bytes: u64) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
        self.held.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release(&self, bytes: u64) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
    }
}
