//! Flushes the memtables, and returns only when their SSTs are in the manifest.
//!
//! RocksDB's atomic flush does not promise that while another flush runs: `AtomicFlushMemTables` pairs the CFs with each
//! other's memtable ids, so its wait can end with the earlier flush. Callers therefore take turns, and a flush is repeated
//! until no immutable memtable is left, because RocksDB also starts flushes by itself.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use rocksdb::{FlushOptions, properties as property};

use super::{RocksEngine, engine_error, throttle};
use crate::EngineError;

/// Disk space that a flush needs beyond the memtables' size, for the SSTs' metadata and the manifest.
const FLUSH_OVERHEAD_BYTES: u64 = 256 << 10;

/// Bytes that flushes of this process are about to write.
static FLUSHING_BYTES: AtomicU64 = AtomicU64::new(0);

/// Orders the flushes of one engine, which are numbered from 1. Only threads that may block use it.
#[derive(Default)]
pub(super) struct Flushes {
    last_started: AtomicU64,
    /// Locked during a flush.
    last_succeeded: Mutex<u64>,
}

/// Disk space that is reserved for a running flush.
struct SpaceReservation(u64);

impl SpaceReservation {
    /// After a flush hits a full disk, RocksDB rejects all writes and compactions, even those that would free space,
    /// until that flush succeeds. A flush that may not fit must therefore not start.
    fn reserve(path: &Path, bytes: u64) -> Result<SpaceReservation, EngineError> {
        let needed = FLUSHING_BYTES.fetch_add(bytes, Ordering::Relaxed) + bytes + FLUSH_OVERHEAD_BYTES;
        let reservation = SpaceReservation(bytes);
        match executor::fs::disk_space_blocking(path) {
            Ok((_, free)) if free < needed => {
                Err(EngineError::NoSpace(format!("a flush needs up to {needed} bytes, but only {free} are free")))
            }
            // If the free space is unknown, the flush is attempted.
            _ => Ok(reservation),
        }
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        FLUSHING_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

impl RocksEngine {
    pub(crate) fn flush(&self) -> Result<(), EngineError> {
        let _shared = self.share_instance();
        self.flush_memtables()?;
        self.partition_if_large();
        Ok(())
    }

    pub(super) fn flush_memtables(&self) -> Result<(), EngineError> {
        let flushes = &self.shared.flushes;
        // A read-modify-write, so that any later flush sees this caller's writes.
        let started_before = flushes.last_started.fetch_add(0, Ordering::AcqRel);
        let mut last_succeeded = flushes.last_succeeded.lock().unwrap_or_else(PoisonError::into_inner);
        // One flush serves all callers that were waiting when it started.
        if *last_succeeded > started_before {
            return Ok(());
        }
        let number = flushes.last_started.fetch_add(1, Ordering::AcqRel) + 1;
        let sequence = self.last_sequence();
        self.request_flush()?;
        while self.sum(property::NUM_IMMUTABLE_MEM_TABLE) > 0 {
            self.request_flush()?;
        }
        *last_succeeded = number;
        self.shared.flushed_sequence.fetch_max(sequence, Ordering::AcqRel);
        throttle::report_backlog(&self.stats());
        Ok(())
    }

    /// Starts a flush, and waits for it or for an earlier one.
    fn request_flush(&self) -> Result<(), EngineError> {
        self.check_open()?;
        let memtable = &self.shared.memtable_bytes;
        let bytes = memtable.swap(0, Ordering::Relaxed);
        // RocksDB may have flushed by itself, before a compaction or after an error.
        let needed = bytes.min(self.sum(property::CUR_SIZE_ALL_MEM_TABLES));
        let flushed = SpaceReservation::reserve(&self.shared.path, needed).and_then(|_reservation| {
            let mut options = FlushOptions::default();
            options.set_wait(true);
            let handle = self.handle();
            handle.db().flush_cfs_opt(&handle.cfs(), &options).map_err(engine_error)
        });
        flushed.inspect_err(|_| {
            memtable.fetch_add(bytes, Ordering::Relaxed);
            // Compactions may free the space that the flush needs.
            throttle::suspend();
        })
    }
}
