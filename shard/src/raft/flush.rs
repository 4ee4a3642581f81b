//! Flushes the engine, which has no write-ahead log of its own, so that the Raft log can drop applied entries.
//!
//! Each peer's applied index is recorded *before* a flush starts, and passed to the log once it has finished. The flush
//! may cover more, but never less. Work that the log cannot redo, such as an ingest, waits for a flush as an action.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use engine::{EngineError, UrgentFlush};
use executor::Class;
use futures_channel::oneshot;
use proto::metapb;

use crate::context::ShardContext;
use crate::raft::log_writer::LogWriter;
use crate::raft::sst_bounds::{Writers, publish_bounds};
use crate::shared::DiskUsage;
use crate::staging::StagedFile;
use crate::state::{Check, EngineInput, EventReply, ImportId, Shard, check_peers};
use crate::types::{
    ApplyingRecord, CommittedEntries, InjectedBug, PeerRecord, RegionError, ShardFailure, add, engine_failed,
};

/// Delay before retrying an engine operation that ran out of disk space. Equals the disk's poll interval.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Divides the flush thresholds while disk space is low: unflushed data needs space for SSTs and pins log files.
const LOW_SPACE_FLUSH_DIVISOR: u32 = 8;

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
    /// Ingests the verified files of an import.
    Import { import: ImportId, files: Vec<Arc<StagedFile>> },
    /// Resumes a peer that has applied an import, and deletes the import's files.
    Imported { import: ImportId, result: Result<(), RegionError> },
    /// Commits a merge into `target`.
    Merge { target: RegionId },
    /// Replaces a stopped force leader with the peers of `records`.
    Rebuild { region: RegionId, records: Vec<PeerRecord>, reply: EventReply },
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

/// Decides when to flush the engine, and keeps the actions that wait for a flush. At most one flush runs.
#[derive(Default)]
pub(crate) struct Flusher {
    /// Actions that wait for the next flush. A flush covers only the writes before its start.
    waiting: Vec<AfterFlush>,
    /// The running flush, with its actions.
    running: Option<Vec<AfterFlush>>,
    /// Actions whose flush has finished.
    flushed: VecDeque<AfterFlush>,
    /// Total size of the SSTs after the last flush; 0 before the first.
    file_bytes: u64,
    /// Bytes of locks and write records applied since the last flush started.
    txn_bytes: u64,
    writers: Writers,
    /// The log has reached its flush size since the start, and since the last flush for its age.
    is_staggered: bool,
    /// Held while an action waits for a flush, or for the end of the one before.
    urgency: Option<UrgentFlush>,
    /// When to retry a flush that failed for lack of disk space.
    retry_at: Option<Instant>,
}

impl Flusher {
    /// Queues `action` for after the next flush.
    pub(crate) fn after_flush(&mut self, action: AfterFlush) {
        self.waiting.push(action);
    }

    /// Returns whether a snapshot that overlaps `region` waits for a flush.
    pub(crate) fn has_snapshot_in(&self, region: &metapb::Region) -> bool {
        self.running.iter().flatten().chain(&self.waiting).any(|action| action.overlaps(region))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Records entries that are about to be applied.
    pub(crate) fn record_writers(&mut self, shard: &Shard, committed: &CommittedEntries) {
        self.writers.record(shard, committed);
        shard.ctx.follower_limits.record_writers(committed.iter().map(|(region, _)| *region));
    }

    pub(crate) fn count_txn_bytes(&mut self, bytes: u64) {
        self.txn_bytes += bytes;
    }

    /// Starts a flush if one is due. No SST operation may run: it would obscure which writes the flush covers.
    pub(crate) fn start_if_due(&mut self, shard: &Rc<Shard>, log: &LogWriter) {
        self.hurry_if_awaited(shard);
        let writers = self.writers;
        let for_split = || writers.is_flush_due(shard).then_some(FlushReason::Memtables);
        if self.may_start()
            && let Some(reason) = self.due(&shard.ctx, log).or_else(for_split)
        {
            self.start(shard, reason, log);
        }
    }

    /// Like [`start_if_due`](Self::start_if_due), but only if an action waits.
    pub(crate) fn start_if_awaited(&mut self, shard: &Rc<Shard>, log: &LogWriter) {
        self.hurry_if_awaited(shard);
        if !self.waiting.is_empty() && self.may_start() {
            self.start(shard, FlushReason::Log, log);
        }
    }

    fn hurry_if_awaited(&mut self, shard: &Shard) {
        if !self.waiting.is_empty() {
            self.urgency.get_or_insert_with(|| shard.ctx.resources.disk_budget.hurry_flushes());
        }
    }

    fn may_start(&self) -> bool {
        !self.is_running() && self.retry_at.is_none_or(|next| next <= executor::now())
    }

    /// Returns the reason to flush now, if there is one. The caller must then start a flush.
    fn due(&mut self, ctx: &ShardContext, log: &LogWriter) -> Option<FlushReason> {
        let divisor = if ctx.disk() > DiskUsage::Normal { LOW_SPACE_FLUSH_DIVISOR } else { 1 };
        let age = ctx.config.flush_age / divisor;
        let is_old = log.unflushed_since().is_some_and(|oldest| executor::now().since(oldest) > age);
        let limit = ctx.config.flush_at_bytes / u64::from(divisor);
        let limit = if self.is_staggered { limit } else { first_flush_bytes(limit, ctx.id) };
        let is_over_limit = log.raft_log().unflushed_bytes() >= limit;
        self.is_staggered = is_over_limit || (self.is_staggered && !is_old);
        if is_over_limit || is_old || log.pins_plain_files() || !self.waiting.is_empty() || self.retry_at.is_some() {
            return Some(FlushReason::Log);
        }
        let bytes = ctx.engine.memtable_bytes();
        let is_large = bytes >= ctx.config.early_flush_bytes(self.file_bytes);
        // A transaction seeks each key in every SST that may hold it. If at least a quarter of the memtables are locks
        // and write records, the extra SSTs of early flushes therefore cost more than they save.
        let is_transactional = self.txn_bytes >= bytes / 4;
        (is_large && !is_transactional).then_some(FlushReason::Memtables)
    }

    /// Starts a flush on a thread of its own, for all waiting actions. Its result arrives through the inbox.
    fn start(&mut self, shard: &Rc<Shard>, reason: FlushReason, log: &LogWriter) {
        let running = self.running.replace(std::mem::take(&mut self.waiting));
        assert!(running.is_none(), "flushes must not overlap");
        shard.flow.set_flush_started(Some(executor::now()));
        (self.txn_bytes, self.writers) = (0, Writers::None);
        if reason == FlushReason::Log {
            log.on_flush_started();
        }
        add(&shard.ctx.metrics.flushes_total, 1);
        let applied = (reason == FlushReason::Log || !shard.needs_ticks()).then(|| flush_marks(shard));
        let last_event = shard.peers.last_event();
        let (shard, engine, log) = (shard.clone(), shard.ctx.engine.clone(), log.raft_log().clone());
        executor::spawn_local(Class::Background, async move {
            // Compactions follow flushes.
            publish_bounds(&shard).await;
            let skip = reason == FlushReason::Log && shard.ctx.config.is_injected(InjectedBug::FlushLoggedButNotDone);
            let work = move || if skip { Ok(0) } else { engine.flush_within_budget().map(|()| engine.disk_bytes()) };
            let result = match shard.ctx.config.is_injected(InjectedBug::FlushHoldsPoolThread) {
                true => executor::blocking(Class::Background, work).await,
                false => executor::blocking_wait(work).await,
            };
            if let Some(applied) = applied.filter(|_| result.is_ok()) {
                let is_late = shard.ctx.config.is_injected(InjectedBug::FlushMarksAtEnd);
                let applied = if is_late { flush_marks(&shard) } else { applied };
                log.retain(needed_entries(&shard, &applied), shard.ctx.config.log_retention_bytes);
                // Notify the log directly: the Raft loop may be blocked until the log can free space.
                log.flushed(applied, last_event);
            }
            shard.inbox.push(EngineInput::Flushed(result));
        });
    }

    /// Handles the result of the running flush. Returns `false` if the disk was full and the flush will be retried.
    pub(crate) fn finish(&mut self, shard: &Shard, result: Result<u64, EngineError>) -> Result<bool, ShardFailure> {
        let mut actions = self.running.take().expect("only a running flush finishes");
        shard.flow.set_flush_started(None);
        self.urgency = None;
        if let Err(EngineError::NoSpace(error)) = &result {
            if self.retry_at.is_none() {
                tracing::warn!(shard = shard.ctx.id.0, %error, "failed to flush: the disk is full; retrying");
            }
            add(&shard.ctx.metrics.flushes_refused_total, 1);
            self.retry_at = Some(executor::now() + NO_SPACE_RETRY_DELAY);
            self.waiting.splice(..0, actions);
            return Ok(false);
        }
        self.file_bytes = result.map_err(engine_failed)?;
        self.retry_at = None;
        shard.peers.checks.transfer(Check::LaterDeadData, Check::DeadData);
        // Send replies first, so that they do not wait for an ingest.
        actions.sort_by_key(|next| !matches!(next, AfterFlush::Reply(_)));
        self.flushed.extend(actions);
        Ok(true)
    }

    /// Takes the next action whose flush has finished.
    pub(crate) fn pop_flushed(&mut self) -> Option<AfterFlush> {
        self.flushed.pop_front()
    }
}

/// Returns the log size of a shard's first flush: 1, 1/2, 3/4, 1/4 and so on of `limit`. Shards with equal loads then
/// take turns, however many there are.
fn first_flush_bytes(limit: u64, shard: base::ShardId) -> u64 {
    limit - limit / 256 * u64::from((shard.0 as u8).reverse_bits())
}

/// Runs the final flush, which covers the events up to `last_event`. If the disk has no space for it, the next start
/// replays the log.
pub(crate) async fn final_flush(shard: &Shard, last_event: u64, log: &LogWriter) -> Result<(), ShardFailure> {
    let (applied, engine) = (flush_marks(shard), shard.ctx.engine.clone());
    match executor::blocking_wait(move || engine.flush()).await {
        Err(EngineError::NoSpace(error)) => {
            tracing::warn!(shard = shard.ctx.id.0, %error, "skipped the final flush: the disk is full")
        }
        flushed => {
            flushed.map_err(engine_failed)?;
            log.raft_log().flushed(applied, last_event);
        }
    }
    Ok(())
}

/// Returns the applied index of each peer that has changed since the log learnt of its last flush, in ascending order.
/// A flush that starts now will persist them.
fn flush_marks(shard: &Shard) -> Vec<FlushMark> {
    let mut marks = Vec::new();
    check_peers(shard, Check::Flush, |region, peer| {
        marks.push((region, peer.meta.peer_id(), peer.meta.applied_index));
        true
    });
    assert!(marks.is_sorted_by(|a, b| a.0 < b.0), "each region has one flush mark, in ascending order");
    marks
}

/// Returns the first entry that each lagging follower needs, with its region. Later flushes skip the sleeping peers that
/// have no such follower and are covered by the `flushed` marks.
fn needed_entries(shard: &Shard, flushed: &[FlushMark]) -> Vec<(RegionId, u64)> {
    let mut needed = Vec::new();
    check_peers(shard, Check::Flush, |region, peer| {
        let before = needed.len();
        if peer.is_leader() {
            needed.extend(peer.replicas(executor::now()).entries_needed().map(|index| (region, index)));
        }
        needed.len() > before || flushed.binary_search(&(region, peer.meta.peer_id(), peer.meta.applied_index)).is_err()
    });
    needed
}

/// Runs `work` on a thread of its own, and retries while the disk is full.
pub(crate) async fn retry_on_no_space(
    work: impl Fn() -> Result<(), EngineError> + Clone + Send + 'static,
) -> Result<(), EngineError> {
    let mut has_warned = false;
    loop {
        match executor::blocking_wait(work.clone()).await {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_flushes_of_a_node_are_evenly_spaced() {
        for shards in [1, 4, 64] {
            let mut sizes = Vec::from_iter((0..shards).map(|id| first_flush_bytes(1024, base::ShardId(id))));
            sizes.sort_unstable();
            assert_eq!(sizes, Vec::from_iter((1..=shards).map(|turn| u64::from(1024 * turn / shards))));
        }
    }
}
