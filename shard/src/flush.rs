//! Work between turns: flushing the engine, running the actions that wait for a flush, and purging the Raft log.

use std::rc::Rc;
use std::time::Duration;

use base::{Instant, RegionId};
use executor::{Class, Task};
use futures_channel::oneshot;

use super::disk::DiskUsage;
use super::lifecycle::EventReply;
use super::planted::InjectedBug;
use super::records::ApplyingRecord;
use super::shard::{Input, Shard, add};
use super::turn::{RaftLoop, ShardFailure, log_failed};
use engine::EngineError;
use raftlog::{LogError, RaftLog};

/// Minimum interval of log maintenance, which a log on a full disk would otherwise request continuously.
pub(super) const LOG_MAINTENANCE_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before retrying an engine operation that ran out of disk space. Equals the disk's poll interval.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Divides the flush thresholds while disk space is low: unflushed data needs space for SSTs and pins log files.
const LOW_SPACE_FLUSH_DIVISOR: u32 = 8;

/// How long after a space shortage the log keeps deleting its free segments.
const LOW_SPACE_PERIOD: Duration = Duration::from_secs(60);

/// A region, its local peer, and that peer's applied index.
pub(crate) type FlushMark = (RegionId, base::PeerId, u64);

#[derive(Clone, Copy, PartialEq, Eq)]
enum FlushReason {
    /// The log is large or old, or an action waits for a flush. The log may then purge the flushed entries.
    Log,
    /// The flush only keeps the memtables small. If any region has other peers, the log keeps its entries: a follower
    /// that has paused or just installed a snapshot might otherwise never catch up.
    Memtables,
}

/// An action that runs once a flush has persisted everything applied before the action was queued.
pub(crate) enum AfterFlush {
    /// Replies to a flush request.
    Reply(oneshot::Sender<()>),
    /// Destroys a stopped peer.
    Destroy { region: RegionId, reply: EventReply },
    /// Installs a snapshot that has SSTs or replaces a stopped peer. `keeps_log`: that peer's log is not corrupt.
    Ingest { record: Box<ApplyingRecord>, reply: EventReply, keeps_log: bool },
    /// Activates the peer of an ingested snapshot and deletes the snapshot's files.
    Ingested { record: Box<ApplyingRecord>, reply: EventReply },
    /// Commits a merge into `target`.
    Merge { target: RegionId },
}

impl AfterFlush {
    /// Returns whether this action installs a snapshot that overlaps `region`.
    pub(crate) fn overlaps(&self, region: &proto::metapb::Region) -> bool {
        let (AfterFlush::Ingest { record, .. } | AfterFlush::Ingested { record, .. }) = self else { return false };
        let incoming = record.peer.as_ref().and_then(|peer_record| peer_record.region.as_ref());
        incoming.is_some_and(|incoming| {
            base::keys::overlaps(&incoming.start_key, &incoming.end_key, &region.start_key, &region.end_key)
        })
    }
}

impl RaftLoop {
    /// Returns whether a flush, ingest or SST removal is running. Overlap would obscure which writes a flush covers.
    pub(super) fn is_engine_busy(&self) -> bool {
        self.flushing || self.defers_events()
    }

    fn may_flush(&self) -> bool {
        !self.is_engine_busy() && self.next_flush.is_none_or(|next| next <= executor::now())
    }
}

impl Shard {
    /// Runs between turns: starts a flush if one is due, and lets the log recycle its unused segments.
    pub(crate) async fn maintain(self: &Rc<Self>, turn: &mut RaftLoop, log: &Rc<RaftLog>) -> Result<(), ShardFailure> {
        self.metrics.log_bytes.set(log.size_bytes());
        self.metrics.log_unflushed_bytes.set(log.unflushed_bytes());
        self.metrics.inbox_bytes.set(self.inbox_bytes.get() as u64);
        if let Some(reason) = self.flush_due(turn, log).filter(|_| turn.may_flush()) {
            self.start_flush(reason, turn, log);
        }
        // Unflushed bytes count twice, so the flush that frees the segments also ends the shortage. Keep it in effect.
        if self.outlet.disk() > DiskUsage::Normal {
            turn.short_of_space_until = executor::now() + LOW_SPACE_PERIOD;
        }
        log.set_low_on_space(
            turn.short_of_space_until > Instant::default() && executor::now() < turn.short_of_space_until,
        );
        self.maintain_log(turn, log);
        if log.is_oversized()
            && let Some(maintenance) = turn.log_maintenance.take()
        {
            self.monitor_log_io(maintenance).await;
        }
        // The cap is a hard limit and the last resort after flow control. An exhausted disk may never allow a flush, so
        // `check_disk` refuses writes instead.
        while turn.is_engine_busy()
            && log.unflushed_bytes() >= self.config.replay_cap_bytes
            && self.outlet.disk() < DiskUsage::Exhausted
        {
            if let Some(input) = self.wait_for_engine().await {
                self.step(input, turn, log).await?;
            }
            if !turn.after_flush.is_empty() && turn.may_flush() {
                self.start_flush(FlushReason::Log, turn, log);
            }
        }
        Ok(())
    }

    /// Purges the log and preallocates segments in a separate task, because that takes as long as hundreds of writes.
    fn maintain_log(self: &Rc<Self>, turn: &mut RaftLoop, log: &Rc<RaftLog>) {
        let now = executor::now();
        let is_idle = turn.log_maintenance.as_ref().is_none_or(Task::is_done);
        if !is_idle || now.since(turn.log_maintained) < LOG_MAINTENANCE_INTERVAL || !log.needs_purge() {
            return;
        }
        turn.log_maintained = now;
        let (shard, log) = (self.clone(), log.clone());
        turn.log_maintenance = Some(executor::spawn_local(Class::Raft, async move {
            if let Err(error) = purge_log(&log).await {
                shard.push(Input::LogFailed(error.to_string()));
            }
        }));
    }

    fn flush_due(&self, turn: &RaftLoop, log: &RaftLog) -> Option<FlushReason> {
        let divisor = if self.outlet.disk() > DiskUsage::Normal { LOW_SPACE_FLUSH_DIVISOR } else { 1 };
        let age = self.config.flush_age / divisor;
        let is_old = turn.oldest_unflushed.is_some_and(|oldest| executor::now().since(oldest) > age);
        let is_over_limit = log.unflushed_bytes() >= self.config.flush_at_bytes / u64::from(divisor);
        if is_over_limit || is_old || !turn.after_flush.is_empty() || turn.next_flush.is_some() {
            return Some(FlushReason::Log);
        }
        let bytes = self.engine.memtable_bytes();
        let is_large = bytes >= self.config.early_flush_bytes(turn.file_bytes);
        // A transaction seeks each key in every SST that may hold it, so more SSTs cost more than early flushes save.
        let is_transactional = turn.txn_bytes >= bytes / 4;
        (is_large && !is_transactional).then_some(FlushReason::Memtables)
    }

    /// Waits for the completion of the engine's running operation, and takes it from the inbox out of order.
    async fn wait_for_engine(&self) -> Option<Input> {
        let is_completion = |input: &Input| matches!(input, Input::Flushed(_) | Input::SstOpFinished(_));
        loop {
            {
                let mut inbox = self.inbox.borrow_mut();
                if let Some(at) = inbox.iter().position(is_completion) {
                    return inbox.remove(at);
                }
            }
            executor::sleep(Duration::from_millis(1)).await;
        }
    }

    fn start_flush(self: &Rc<Self>, reason: FlushReason, turn: &mut RaftLoop, log: &Rc<RaftLog>) {
        turn.flushing = true;
        self.flow.flush_started.set(Some(executor::now()));
        turn.txn_bytes = 0;
        turn.after_running_flush = std::mem::take(&mut turn.after_flush);
        if reason == FlushReason::Log {
            turn.oldest_unflushed = None;
        }
        add(&self.metrics.flushes_total, 1);
        let applied = self.flush_marks();
        let (shard, engine, last_event) = (self.clone(), self.engine.clone(), self.last_event.get());
        let log = log.clone();
        executor::spawn_local(Class::Background, async move {
            let skip = reason == FlushReason::Log && shard.config.is_injected(InjectedBug::FlushUnfinished);
            let work = move || if skip { Ok(0) } else { engine.flush().map(|()| engine.disk_bytes()) };
            let result = executor::blocking(Class::Background, work).await;
            if result.is_ok() && (reason == FlushReason::Log || !shard.needs_ticks()) {
                // Notify the log directly: the Raft loop may be blocked until the log can free space.
                log.flushed(applied, last_event);
            }
            shard.push(Input::Flushed(result));
        });
    }

    pub(crate) async fn step_flushed(
        self: &Rc<Self>,
        result: Result<u64, EngineError>,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        turn.flushing = false;
        self.flow.flush_started.set(None);
        if let Err(EngineError::NoSpace(error)) = &result {
            if turn.next_flush.is_none() {
                tracing::warn!(shard = self.id.0, %error, "failed to flush: the disk is full; retrying");
            }
            add(&self.metrics.flushes_refused_total, 1);
            turn.next_flush = Some(executor::now() + NO_SPACE_RETRY_DELAY);
            turn.after_flush.splice(..0, turn.after_running_flush.drain(..));
            return Ok(());
        }
        turn.file_bytes = result.map_err(engine_failed)?;
        turn.next_flush = None;
        // The log has segments to free.
        turn.log_maintained = Instant::default();
        // Send replies first, so that they do not wait for an ingest.
        turn.after_running_flush.sort_by_key(|next| !matches!(next, AfterFlush::Reply(_)));
        turn.flushed.extend(turn.after_running_flush.drain(..));
        self.after_flushes(turn, log).await
    }

    /// Runs the actions whose flush has finished, until one of them starts an ingest.
    pub(super) async fn after_flushes(self: &Rc<Self>, turn: &mut RaftLoop, log: &RaftLog) -> Result<(), ShardFailure> {
        while !turn.defers_events()
            && let Some(next) = turn.flushed.pop_front()
        {
            match next {
                AfterFlush::Reply(reply) => drop(reply.send(())),
                AfterFlush::Destroy { region, reply } => self.destroy_flushed(region, reply, log).await?,
                AfterFlush::Ingest { record, reply, keeps_log } => {
                    self.ingest_flushed(record, reply, keeps_log, turn, log).await?;
                }
                AfterFlush::Ingested { record, reply } => self.ingest_done(record, reply, log).await?,
                AfterFlush::Merge { target } => self.merge_flushed(target, turn, log).await?,
            }
        }
        Ok(())
    }

    /// Returns each peer's applied index, which a flush that starts now will persist.
    fn flush_marks(&self) -> Vec<FlushMark> {
        let peers = self.peers.borrow();
        peers.iter().map(|(region, peer)| (*region, peer.meta.peer_id(), peer.meta.applied_index)).collect()
    }

    /// Runs the final flush and seals the log. The next start redoes an unfinished ingest, and replays the log if the
    /// disk had no space for the flush.
    pub(crate) async fn finish(&self, turn: &RaftLoop, log: &RaftLog) -> Result<(), ShardFailure> {
        let last_event = turn.ingesting.as_ref().map_or(self.last_event.get(), |ingesting| ingesting.event - 1);
        let applied = self.flush_marks();
        let engine = self.engine.clone();
        match executor::blocking(Class::Background, move || engine.flush()).await {
            Err(EngineError::NoSpace(error)) => {
                tracing::warn!(shard = self.id.0, %error, "skipped the final flush: the disk is full")
            }
            flushed => {
                flushed.map_err(engine_failed)?;
                log.flushed(applied, last_event);
            }
        }
        purge_log(log).await.map_err(log_failed)?;
        match log.seal().await {
            Err(LogError::DiskFull(_)) => Ok(()),
            sealed => sealed.map_err(log_failed).map(drop),
        }
    }
}

pub(super) fn engine_failed(error: EngineError) -> ShardFailure {
    ShardFailure::Engine(error.to_string())
}

/// Purges the log, as far as the disk has space for the records that this writes.
pub(super) async fn purge_log(log: &RaftLog) -> Result<(), LogError> {
    match log.purge().await {
        Err(LogError::DiskFull(_)) => Ok(()),
        maintained => maintained.map(drop),
    }
}

/// Runs `work` on the blocking pool, and retries while the disk is full.
pub(super) async fn retry_on_no_space(
    work: impl Fn() -> Result<(), EngineError> + Clone + Send + 'static,
) -> Result<(), EngineError> {
    let mut has_warned = false;
    loop {
        match executor::blocking(Class::Background, work.clone()).await {
            Err(EngineError::NoSpace(error)) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "the engine is waiting for free disk space");
                }
                executor::sleep(NO_SPACE_RETRY_DELAY).await;
            }
            done => return done,
        }
    }
}
