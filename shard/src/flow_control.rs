//! Throttles client writes while flushes or compactions lag, so that the engine never stalls the Raft loop.
//!
//! The task that polls the engine's statistics also flushes memtables with many tombstones, which slow down scans.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::Instant;
use executor::Class;
use futures_util::FutureExt as _;

use super::config::MaintenanceConfig;
use super::error::RegionError;
use super::shard::{Shard, add};
use engine::EngineStats;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pressure is in thousandths. At the maximum, writes are refused.
const PRESSURE_MAX: u64 = 1000;
/// A shard's write rate at the lowest and at the highest pressure, in bytes per second.
const RATES: (u64, u64) = (128 << 20, 256 << 10);
/// The number of memtable tombstones that justifies a flush.
const TOMBSTONES_MIN: u64 = 1024;
/// Only a flush slower than this holds back appends. A follower may need them to commit the entries that it has.
const SLOW_FLUSH: Duration = Duration::from_millis(100);

/// Storage statistics shared by all shards of a node.
#[derive(Debug, Default)]
pub struct StorageGauge {
    file_bytes: AtomicU64,
    throttled_shards: AtomicUsize,
    compactions: AtomicUsize,
}

/// A permit to run a manual compaction.
pub(crate) struct CompactionPermit<'a>(&'a AtomicUsize);

impl Drop for CompactionPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl StorageGauge {
    /// Returns the size of all SSTs and Raft logs.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether compaction debt throttles the writes of any shard.
    pub fn is_throttled(&self) -> bool {
        self.throttled_shards.load(Ordering::Relaxed) > 0
    }

    /// Acquires a permit. Manual compactions are limited because they occupy blocking-pool threads that flushes need.
    pub(crate) fn try_start_compaction(&self) -> Option<CompactionPermit<'_>> {
        let running = self.compactions.fetch_add(1, Ordering::Relaxed);
        Some(CompactionPermit(&self.compactions)).filter(|_| running < (executor::cores() / 4).max(1))
    }
}

/// A shard's flow control.
#[derive(Default)]
pub(crate) struct FlowControl {
    wake: executor::Notify,
    stats: RefCell<EngineStats>,
    pressure: Cell<u64>,
    /// The earliest start of the next throttled write.
    next_write: Cell<Instant>,
    pub(crate) flush_started: Cell<Option<Instant>>,
}

impl FlowControl {
    /// Wakes the task, which polls the engine or exits if the shard has finished.
    pub(crate) fn wake(&self) {
        self.wake.notify();
    }
}

/// Returns the position of the compaction debt between the soft and the hard limit, in thousandths.
fn pressure(stats: &EngineStats, config: &MaintenanceConfig) -> u64 {
    let between = |value: u64, soft: u64, hard: u64| {
        let share = u128::from(value.saturating_sub(soft)) * u128::from(PRESSURE_MAX);
        share.div_ceil(u128::from(hard.saturating_sub(soft).max(1))).min(u128::from(PRESSURE_MAX)) as u64
    };
    let l0 = between(stats.l0_depth, config.l0_files_threshold, config.l0_files_threshold.saturating_mul(3));
    let pending = between(stats.pending_compaction_bytes, config.soft_pending_bytes, config.hard_pending_bytes);
    if config.flow_control { l0.max(pending) } else { 0 }
}

fn bytes_per_second(pressure: u64) -> u64 {
    (RATES.0 * (PRESSURE_MAX - pressure).pow(2) / PRESSURE_MAX.pow(2)).max(RATES.1)
}

impl Shard {
    /// Returns the engine's statistics from the last poll.
    pub fn engine_stats(&self) -> EngineStats {
        self.flow.stats.borrow().clone()
    }

    /// Returns the write pressure, from 0 (not throttled) to 1000 (writes are refused).
    pub fn write_pressure(&self) -> u64 {
        self.flow.pressure.get()
    }

    /// Polls the engine until the shard closes.
    pub(crate) async fn watch_engine(self: Rc<Self>) {
        let (storage, period) = (self.outlet.storage(), self.config.maintenance.period());
        let (mut file_bytes, mut next_flush) = (0, Instant::default());
        let (mut written_at, mut flushed_for_scans) = (executor::now(), 0);
        while self.is_running() {
            let engine = self.engine.clone();
            let stats = executor::blocking(Class::Background, move || engine.stats()).await;
            let now = executor::now();
            // Throttling does not help if a corrupt SST blocks compactions.
            let pressure =
                if self.repairs.has_corrupt_files() { 0 } else { pressure(&stats, &self.config.maintenance) };
            match (self.flow.pressure.replace(pressure), pressure) {
                (0, 1..) => drop(storage.throttled_shards.fetch_add(1, Ordering::Relaxed)),
                (1.., 0) => drop(storage.throttled_shards.fetch_sub(1, Ordering::Relaxed)),
                _ => {}
            }
            let before = std::mem::replace(&mut file_bytes, stats.disk_bytes + self.metrics.log_bytes.get());
            storage.file_bytes.fetch_add(file_bytes.wrapping_sub(before), Ordering::Relaxed);
            if self.flow.stats.replace(stats.clone()).last_sequence != stats.last_sequence {
                written_at = now;
            }
            let is_useful = stats.slow_scans != flushed_for_scans || now.since(written_at) >= period;
            if stats.memtable_tombstones >= TOMBSTONES_MIN && is_useful && now >= next_flush {
                (next_flush, flushed_for_scans) = (now + period, stats.slow_scans);
                let engine = self.engine.clone();
                // The Raft loop's next flush reports and handles a persistent failure.
                executor::spawn_local(
                    Class::Background,
                    executor::blocking(Class::Background, move || drop(engine.flush())),
                );
            }
            futures_util::select_biased! {
                () = self.flow.wake.notified().fuse() => {}
                () = executor::sleep(POLL_INTERVAL).fuse() => {}
            }
        }
    }

    /// Delays a client write of `bytes` according to the compaction debt.
    ///
    /// # Errors
    /// [`RegionError::ServerIsBusy`] or [`RegionError::DeadlineExceeded`] if the delay would be too long.
    pub(crate) async fn throttle(
        &self,
        bytes: impl FnOnce() -> usize,
        deadline: Option<Instant>,
    ) -> Result<(), RegionError> {
        let pressure = self.flow.pressure.get();
        if pressure == 0 {
            return Ok(());
        }
        add(&self.metrics.throttled_writes_total, 1);
        let now = executor::now();
        let start = self.flow.next_write.get().max(now);
        if pressure == PRESSURE_MAX || start.since(now) > self.config.busy_timeout {
            return Err(RegionError::ServerIsBusy { reason: "compactions are behind".into(), backoff_ms: 500 });
        }
        if deadline.is_some_and(|deadline| start >= deadline) {
            return Err(RegionError::DeadlineExceeded);
        }
        self.flow.next_write.set(start + Duration::from_secs_f64(bytes() as f64 / bytes_per_second(pressure) as f64));
        executor::sleep_until(start).await;
        Ok(())
    }

    /// Returns whether writes must wait for the running flush. Reaching the replay cap would block the Raft loop.
    pub(crate) fn is_flush_behind(&self) -> bool {
        self.flow.flush_started.get().is_some_and(|started| {
            let bytes = self.metrics.log_unflushed_bytes.get() + self.inbox_bytes.get() as u64;
            bytes >= self.config.replay_cap_bytes / 8 * 7 && executor::now().since(started) >= SLOW_FLUSH
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_rises_from_the_soft_to_the_hard_limit() {
        let config = MaintenanceConfig { soft_pending_bytes: 100, hard_pending_bytes: 200, ..Default::default() };
        let at = |l0_depth, pending_compaction_bytes| EngineStats {
            l0_depth,
            pending_compaction_bytes,
            ..Default::default()
        };
        let found = [at(20, 100), at(21, 0), at(40, 110), at(0, 150), at(60, 0), at(0, u64::MAX)];
        assert_eq!(found.each_ref().map(|stats| pressure(stats, &config)), [0, 25, 500, 500, 1000, 1000]);
        assert_eq!(pressure(&found[4], &MaintenanceConfig { flow_control: false, ..config }), 0);
        assert_eq!([500, 999].map(bytes_per_second), [32 << 20, RATES.1]);
    }
}
