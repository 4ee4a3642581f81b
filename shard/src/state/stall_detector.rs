//! Detects a Raft log operation that takes longer than `log_stall`.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Instant;

use crate::beacon::LogWrites;
use crate::context::ShardContext;
use crate::types::add;

/// Times the Raft loop's log operations, of which at most one runs at a time.
#[derive(Default)]
pub(crate) struct StallDetector {
    /// When the running operation started, and the ticks since then.
    busy: Cell<Option<(Instant, u32)>>,
    is_stalled: Cell<bool>,
    /// The log writes since the last tick of the Raft loop.
    pub(crate) writes: Cell<LogWrites>,
}

impl StallDetector {
    /// Runs a log operation under the detector.
    pub(crate) async fn monitor<T>(&self, ctx: &ShardContext, operation: impl Future<Output = T>) -> T {
        let started = executor::now();
        assert!(self.busy.replace(Some((started, 0))).is_none(), "log operations must not overlap");
        let result = operation.await;
        self.busy.set(None);
        if self.is_stalled.replace(false) {
            ctx.resources.stalls.fetch_sub(1, Ordering::Relaxed);
            let took = executor::now().since(started);
            tracing::warn!(shard = ctx.id.0, ?took, "Raft log recovered from a disk stall");
        }
        result
    }

    /// Returns whether the running operation has exceeded `log_stall`.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.get()
    }

    /// Counts a tick. On the first tick at which the running operation counts as stalled, returns when it started.
    pub(crate) fn tick(&self, ctx: &ShardContext, tick: Duration) -> Option<Instant> {
        let (since, ticks) = self.busy.get().filter(|_| !self.is_stalled())?;
        self.busy.set(Some((since, ticks + 1)));
        // Count ticks as well as time, so that a pause of the whole machine is not taken for a disk stall.
        let ticks_min = (ctx.config.log_stall.as_nanos() / tick.as_nanos().max(1)) as u32;
        if executor::now().since(since) < ctx.config.log_stall || ticks + 1 < ticks_min {
            return None;
        }
        self.is_stalled.set(true);
        ctx.resources.stalls.fetch_add(1, Ordering::Relaxed);
        add(&ctx.metrics.log_stalls_total, 1);
        Some(since)
    }
}
