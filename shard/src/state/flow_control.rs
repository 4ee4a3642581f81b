//! Throttles client writes while flushes or compactions lag, so that the engine never stalls the Raft loop.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use base::{Instant, RegionId};
use engine::EngineStats;

use crate::context::ShardContext;
use crate::state::inbox::Inbox;
use crate::types::{MaintenanceConfig, PendingLimits, RegionError, add};

/// Pressure measures how far compactions lag, in thousandths of the way from the soft to the hard limit. At the
/// maximum, writes are refused.
const PRESSURE_MAX: u64 = 1000;

/// A shard's write rate at the lowest and at the highest pressure, in bytes per second.
const RATES: (u64, u64) = (128 << 20, 256 << 10);

/// A flush holds back writes and appends only after it has run for this long, because a follower may need further
/// appends to learn that its entries are committed.
const SLOW_FLUSH: Duration = Duration::from_millis(100);

/// Level-0 files at which compactions start.
const L0_COMPACTION_FILES: u64 = 4;

/// A shard's flow control.
#[derive(Default)]
pub(crate) struct FlowControl {
    stats: RefCell<EngineStats>,
    pressure: Cell<u64>,
    has_corrupt_files: Cell<bool>,
    /// The earliest start of the next throttled write.
    next_write: Cell<Instant>,
    flush_started: Cell<Option<Instant>>,
}

impl FlowControl {
    pub(crate) fn stats(&self) -> EngineStats {
        self.stats.borrow().clone()
    }

    pub(crate) fn pressure(&self) -> u64 {
        self.pressure.get()
    }

    /// Returns whether compactions, which cannot pass a corrupt SST, have fallen behind by the hard limit.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.has_corrupt_files.get() && self.pressure.get() == PRESSURE_MAX
    }

    /// Sets the pressure from new statistics, and returns the previous ones.
    pub(crate) fn update(&self, ctx: &ShardContext, stats: &EngineStats, has_corrupt_files: bool) -> EngineStats {
        self.has_corrupt_files.set(has_corrupt_files);
        let pressure = pressure(stats, &ctx.settings().maintenance);
        let was_throttled = self.pressure.replace(pressure) > 0;
        ctx.resources.storage.update_throttled(was_throttled, pressure > 0);
        // Slower writes do not help compactions that cannot run.
        let rate = (pressure > 0 && !has_corrupt_files).then(|| bytes_per_second(pressure));
        ctx.follower_limits.request(rate);
        ctx.follower_limits.remove_expired(executor::now());
        self.stats.replace(stats.clone())
    }

    /// Records the start of a flush, or its end with `None`.
    pub(crate) fn set_flush_started(&self, started: Option<Instant>) {
        self.flush_started.set(started);
    }

    /// Returns whether writes must wait for the running flush. Reaching the replay cap would block the Raft loop.
    pub(crate) fn is_flush_behind(&self, ctx: &ShardContext, inbox: &Inbox) -> bool {
        self.flush_started.get().is_some_and(|started| {
            let bytes = ctx.metrics.log_unflushed_bytes.get() + inbox.bytes() as u64;
            bytes >= ctx.config.replay_cap_bytes / 8 * 7 && executor::now().since(started) >= SLOW_FLUSH
        })
    }

    /// Returns how close flushes and compactions are to throttling writes, in percent.
    pub(crate) fn debt_percent(&self, ctx: &ShardContext, inbox: &Inbox) -> u32 {
        let (stats, config) = (self.stats.borrow(), ctx.settings().maintenance);
        let [depth, threshold] =
            [stats.l0_depth, config.l0_files_threshold].map(|files| files.saturating_sub(L0_COMPACTION_FILES));
        let pending = stats.pending_compaction_bytes / (config.pending_limits.soft_bytes / 100).max(1);
        if self.is_flush_behind(ctx, inbox) { 100 } else { pending.max(depth * 100 / threshold.max(1)).min(100) as u32 }
    }

    /// Delays a client write of `bytes` according to the compaction debt of this shard and of the region's followers.
    ///
    /// # Errors
    /// [`RegionError::ServerIsBusy`] or [`RegionError::DeadlineExceeded`] if the delay would be too long.
    pub(crate) async fn throttle(
        &self,
        ctx: &ShardContext,
        region: RegionId,
        bytes: impl FnOnce() -> usize,
        deadline: Option<Instant>,
    ) -> Result<(), RegionError> {
        let (pressure, for_followers) = (self.pressure.get(), ctx.follower_limits.next_write(region));
        // A backlogged shard refuses writes only after the leadership check, which sends clients to the new leader.
        if (pressure == 0 && for_followers.is_none()) || self.is_backlogged() {
            return Ok(());
        }
        add(&ctx.metrics.throttled_writes_total, 1);
        if for_followers.is_some() {
            base::rare::reached("write throttled for a follower");
        }
        let now = executor::now();
        let own_start = if pressure > 0 { self.next_write.get().max(now) } else { now };
        let start = own_start.max(for_followers.unwrap_or(now));
        if pressure == PRESSURE_MAX || start.since(now) > ctx.config.busy_timeout {
            return Err(RegionError::ServerIsBusy { reason: "compactions are behind".into(), backoff_ms: 500 });
        }
        if deadline.is_some_and(|deadline| start >= deadline) {
            return Err(RegionError::DeadlineExceeded);
        }
        let bytes = bytes();
        ctx.follower_limits.charge(region, start, bytes);
        self.next_write.set(own_start + Duration::from_secs_f64(bytes as f64 / bytes_per_second(pressure) as f64));
        executor::sleep_until(start).await;
        Ok(())
    }
}

/// Returns the position of the compaction debt between the soft and the hard limit, in thousandths.
fn pressure(stats: &EngineStats, config: &MaintenanceConfig) -> u64 {
    let between = |value: u64, soft: u64, hard: u64| {
        let share = u128::from(value.saturating_sub(soft)) * u128::from(PRESSURE_MAX);
        share.div_ceil(u128::from(hard.saturating_sub(soft).max(1))).min(u128::from(PRESSURE_MAX)) as u64
    };
    let l0 = between(stats.l0_depth, config.l0_files_threshold, config.l0_files_threshold.saturating_mul(3));
    let PendingLimits { soft_bytes, hard_bytes } = config.pending_limits;
    let pending = between(stats.pending_compaction_bytes, soft_bytes, hard_bytes);
    if config.flow_control { l0.max(pending) } else { 0 }
}

/// Returns the write rate, which falls quadratically as `pressure` rises.
fn bytes_per_second(pressure: u64) -> u64 {
    (RATES.0 * (PRESSURE_MAX - pressure).pow(2) / PRESSURE_MAX.pow(2)).max(RATES.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_rises_from_the_soft_to_the_hard_limit() {
        let pending_limits = PendingLimits { soft_bytes: 100, hard_bytes: 200 };
        let config = MaintenanceConfig { pending_limits, ..Default::default() };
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
