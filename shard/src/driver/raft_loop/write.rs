//! The Raft loop's log write, and the work that need not wait for it.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;

use super::RaftLoop;
use crate::driver::apply_pass::ApplyPass;
use crate::driver::overtake::Overtaker;
use crate::raft::collect_effects;
use crate::types::{InjectedBug, ShardFailure, Unlogged, add};

/// The time between two steps that overtake a log write. Writes that arrive within it share their messages.
const OVERTAKE_INTERVAL: Duration = Duration::from_millis(1);

impl RaftLoop {
    /// Makes the records durable, and applies committed data writes meanwhile. Returns the records that have arisen
    /// since the write began.
    pub(super) async fn write_log(&mut self) -> Result<Option<Unlogged>, ShardFailure> {
        let (ctx, now) = (&self.shard.ctx, executor::now());
        let reserve = || ctx.resources.log_budget.reserve(now, ctx.settings().log_writes_per_second);
        if let Some(start) = self.regulator.log_write_start(self.ready.entry_bytes(), now, reserve) {
            add(&ctx.metrics.log_waits_total, 1);
            self.apply_committed().await?;
            executor::sleep_until(start).await;
            self.step_routine().await?;
        }
        self.log.yield_before_copy(self.ready.entry_bytes()).await;
        self.log.append_all(&mut self.ready)?;
        let waiting = self.ready.waiting();
        self.await_log(false).await?;
        self.regulator.on_logged(self.log.written_at());
        Ok(self.ready.take_unlogged(waiting))
    }

    /// Seals the idle log. Returns whether leaders have overtaken the seal. A turn without further inputs must then
    /// follow, so that the log catches up.
    pub(super) async fn seal_log(&mut self) -> Result<bool, ShardFailure> {
        if self.shard.ctx.config.is_injected(InjectedBug::SealNotOvertaken) {
            return self.log.seal().await.map(|()| false);
        }
        self.await_log(true).await?;
        Ok(self.overtaker.has_stepped())
    }

    /// Writes the appended records or a seal. Leaders overtake the write if it is slow.
    async fn await_log(&mut self, is_seal: bool) -> Result<(), ShardFailure> {
        let RaftLoop { shard, log, ready, merges, gate, flusher, overtaker, .. } = self;
        let is_writing = Cell::new(is_seal || log.has_pending());
        overtaker.count_write(log.raft_log().pending_bytes());
        let write = async {
            let written = if is_seal { log.seal().await } else { log.sync().await };
            is_writing.set(false);
            written
        };
        let meanwhile = async {
            let mut next_step = if is_writing.get() { Overtaker::start_time(shard) } else { None };
            if is_writing.get() && ready.has_committed_only_writes() {
                log.yield_before_copy(log.raft_log().pending_bytes() as usize).await;
                // The core submits the log write when this task yields.
                executor::yield_now().await;
            }
            loop {
                if ready.has_committed_only_writes() {
                    let committed = ready.take_committed();
                    flusher.record_writers(shard, &committed);
                    let pass = ApplyPass::new(shard, log, ready, merges, gate.is_ingesting());
                    flusher.count_txn_bytes(pass.run(committed, gate).await?);
                }
                let Some(due) = next_step.filter(|_| !ready.has_committed()) else { return Ok(()) };
                // This needs no waker, because `join!` polls `write` first.
                let written = poll_fn(|_| if is_writing.get() { Poll::Pending } else { Poll::Ready(()) });
                futures_util::select_biased! {
                    () = written.fuse() => return Ok(()),
                    () = executor::sleep_until(due).fuse() => {}
                }
                if shard.stall.is_stalled() || gate.is_closed() {
                    return Ok(());
                }
                // No tick ends the delay while the write lasts.
                ready.release_delayed();
                overtaker.step(shard, log.raft_log(), ready).await?;
                next_step = Some(executor::now() + OVERTAKE_INTERVAL);
            }
        };
        let (written, applied) = futures_util::join!(write, meanwhile);
        written.and(applied)
    }

    /// Applies all committed entries.
    pub(super) async fn apply_committed(&mut self) -> Result<(), ShardFailure> {
        collect_effects(&self.shard, &mut self.ready);
        if self.ready.has_committed() { self.apply(Vec::new()).await } else { Ok(()) }
    }

    /// Adds the inputs that have arrived during a wait for the disk to the next log write.
    pub(super) async fn step_routine(&mut self) -> Result<(), ShardFailure> {
        self.shard.notify_watchers();
        for input in self.shard.inbox.take_routine() {
            self.step(input).await?;
        }
        collect_effects(&self.shard, &mut self.ready);
        self.release_barriers();
        Ok(())
    }

    /// Call it once the effects of all stepped proposals are collected.
    pub(super) fn release_barriers(&mut self) {
        for barrier in self.barriers.drain(..) {
            // The caller may have left after a rejection.
            let _ = barrier.send(());
        }
    }
}
