//! What a shard does between its turns: it flushes its engine, carries out what waited for that, and lets its log free
//! what nothing needs.

use std::rc::Rc;
use std::time::Duration;

use base::{Instant, RegionId};
use executor::{Class, Task};
use futures_channel::oneshot;

use super::disk::DiskUsage;
use super::lifecycle::EventReply;
use super::planted::PlantedFault;
use super::records::ApplyingRecord;
use super::shard::{Input, Shard, add};
use super::turn::{ShardFailure, Turn, log_failed};
use engine::EngineError;
use raftlog::{LogError, RaftLog};

/// Between two times that the log is maintained: one that finds no room on the disk asks for it again and again.
pub(super) const LOG_REST: Duration = Duration::from_millis(50);
/// Between two times that the engine is asked for what the disk has no room for: as often as the disk is looked at.
const ROOM_PAUSE: Duration = Duration::from_millis(500);
/// While the disk fills, a flush is due so many times sooner: what is in memory needs its room, and the log keeps its files
/// for it.
const SOONER: u32 = 8;

/// How long after a shortage of space the log still gives its free segments back.
const SHORTAGE_LASTS: Duration = Duration::from_secs(60);

/// A region, our peer of it, and up to where that one is applied.
pub(crate) type FlushMark = (RegionId, base::PeerId, u64);

/// Why a flush begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlushFor {
    /// The log is long or old, or somebody waits: the log lets go of what it covers.
    Log,
    /// Only to keep the memtables small. Where peers have others in their groups the log keeps its entries: a follower that has
    /// paused, or has just taken a snapshot, would else find them gone so much sooner, and might never catch up.
    Memtables,
}

/// What goes on once a flush has made durable all that was applied before it began.
pub(crate) enum AfterFlush {
    /// Somebody is told.
    Answer(oneshot::Sender<()>),
    /// A stopped peer ends.
    Destroy { region: RegionId, reply: EventReply },
    /// Data comes in, by files or to a peer that is here; the peer that it replaces, if any, is stopped. `keeps_log`: it has a
    /// log that is whole.
    Ingest { record: Box<ApplyingRecord>, reply: EventReply, keeps_log: bool },
    /// Files are in, and are not needed any more.
    Ingested { record: Box<ApplyingRecord>, reply: EventReply },
    /// A region takes over its neighbour's range.
    Merge { target: RegionId },
}

impl AfterFlush {
    /// Whether files are under way for keys of `region`.
    pub(crate) fn overlaps(&self, region: &proto::metapb::Region) -> bool {
        let (AfterFlush::Ingest { record, .. } | AfterFlush::Ingested { record, .. }) = self else { return false };
        let filled = record.home.as_ref().and_then(|home| home.region.as_ref());
        filled.is_some_and(|filled| {
            base::keys::overlaps(&filled.start_key, &filled.end_key, &region.start_key, &region.end_key)
        })
    }
}

impl Turn {
    /// Whether the engine flushes or takes files in. It does one thing at a time: what a flush covers would not be known else.
    pub(super) fn is_engine_busy(&self) -> bool {
        self.flushing || self.holds_events()
    }

    fn may_flush(&self) -> bool {
        !self.is_engine_busy() && self.next_flush.is_none_or(|next| next <= executor::now())
    }
}

impl Shard {
    /// Between turns: flush what is due, and let the log recycle what nothing needs.
    pub(crate) async fn maintain(self: &Rc<Self>, turn: &mut Turn, log: &Rc<RaftLog>) -> Result<(), ShardFailure> {
        self.metrics.log_bytes.set(log.size_bytes());
        self.metrics.log_unflushed_bytes.set(log.unflushed_bytes());
        self.metrics.inbox_bytes.set(self.inbox_bytes.get() as u64);
        if let Some(why) = self.flush_due(turn, log).filter(|_| turn.may_flush()) {
            self.start_flush(why, turn, log);
        }
        // The flush that frees the segments also ends the shortage, since it counts unflushed bytes twice.
        if self.outlet.disk() > DiskUsage::Normal {
            turn.short_of_space_until = executor::now() + SHORTAGE_LASTS;
        }
        log.set_short_of_space(
            turn.short_of_space_until > Instant::default() && executor::now() < turn.short_of_space_until,
        );
        self.maintain_log(turn, log);
        if log.is_overgrown()
            && let Some(maintenance) = turn.log_maintenance.take()
        {
            self.on_log(maintenance).await;
        }
        // The cap is hard. Flow control holds writes and appends back before it, so this is the last resort. On a full disk, which
        // may stay so, writes are refused instead: see `check_disk`.
        while turn.is_engine_busy()
            && log.unflushed_bytes() >= self.config.replay_cap_bytes
            && self.outlet.disk() < DiskUsage::Exhausted
        {
            if let Some(input) = self.wait_for_engine().await {
                self.step(input, turn, log).await?;
            }
            if !turn.after_flush.is_empty() && turn.may_flush() {
                self.start_flush(FlushFor::Log, turn, log);
            }
        }
        Ok(())
    }

    /// Has the log free what nothing needs, and make its next files, beside the turns: that takes as long as hundreds of writes.
    fn maintain_log(self: &Rc<Self>, turn: &mut Turn, log: &Rc<RaftLog>) {
        let now = executor::now();
        let is_resting = turn.log_maintenance.as_ref().is_none_or(Task::is_done);
        if !is_resting || now.since(turn.log_maintained) < LOG_REST || !log.wants_maintenance() {
            return;
        }
        turn.log_maintained = now;
        let (shard, log) = (self.clone(), log.clone());
        turn.log_maintenance = Some(executor::spawn_local(Class::Raft, async move {
            if let Err(error) = free_log(&log).await {
                shard.push(Input::LogFailed(error.to_string()));
            }
        }));
    }

    fn flush_due(&self, turn: &Turn, log: &RaftLog) -> Option<FlushFor> {
        let sooner = if self.outlet.disk() > DiskUsage::Normal { SOONER } else { 1 };
        let age = self.config.flush_age / sooner;
        let is_old = turn.oldest_unflushed.is_some_and(|oldest| executor::now().since(oldest) > age);
        let is_much = log.unflushed_bytes() >= self.config.flush_at_bytes / u64::from(sooner);
        if is_much || is_old || !turn.after_flush.is_empty() || turn.next_flush.is_some() {
            return Some(FlushFor::Log);
        }
        let bytes = self.engine.memtable_bytes();
        let is_large = bytes >= self.config.early_flush_bytes(turn.file_bytes);
        // Transactions seek for each key that they write, in every file that may have it: more files cost them more than they save.
        let is_of_transactions = turn.txn_bytes >= bytes / 4;
        (is_large && !is_of_transactions).then_some(FlushFor::Memtables)
    }

    /// Takes the end of what the engine is busy with out of the inbox, past everything else, or waits for it.
    async fn wait_for_engine(&self) -> Option<Input> {
        let is_end = |input: &Input| matches!(input, Input::Flushed(_) | Input::FilesTaken(_));
        loop {
            {
                let mut inbox = self.inbox.borrow_mut();
                if let Some(at) = inbox.iter().position(is_end) {
                    return inbox.remove(at);
                }
            }
            executor::sleep(Duration::from_millis(1)).await;
        }
    }

    fn start_flush(self: &Rc<Self>, why: FlushFor, turn: &mut Turn, log: &Rc<RaftLog>) {
        turn.flushing = true;
        self.flow.flush_began.set(Some(executor::now()));
        turn.txn_bytes = 0;
        turn.after_running_flush = std::mem::take(&mut turn.after_flush);
        if why == FlushFor::Log {
            turn.oldest_unflushed = None;
        }
        add(&self.metrics.flushes_total, 1);
        let applied = self.flush_marks();
        let (shard, engine, last_event) = (self.clone(), self.engine.clone(), self.last_event.get());
        let log = log.clone();
        executor::spawn_local(Class::Background, async move {
            let skip = why == FlushFor::Log && shard.config.is_planted(PlantedFault::FlushUnfinished);
            let work = move || if skip { Ok(0) } else { engine.flush().map(|()| engine.disk_bytes()) };
            let result = executor::blocking(Class::Background, work).await;
            if result.is_ok() && (why == FlushFor::Log || !shard.needs_ticks()) {
                // At once: the turn may be waiting for the room that this gives the log.
                log.flushed(applied, last_event);
            }
            shard.push(Input::Flushed(result));
        });
    }

    pub(crate) async fn step_flushed(
        self: &Rc<Self>,
        result: Result<u64, EngineError>,
        turn: &mut Turn,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        turn.flushing = false;
        self.flow.flush_began.set(None);
        if let Err(EngineError::NoSpace(why)) = &result {
            if turn.next_flush.is_none() {
                tracing::warn!(shard = self.id.0, %why, "the disk has no room for a flush, which is tried again");
            }
            add(&self.metrics.flushes_refused_total, 1);
            turn.next_flush = Some(executor::now() + ROOM_PAUSE);
            turn.after_flush.splice(..0, turn.after_running_flush.drain(..));
            return Ok(());
        }
        turn.file_bytes = result.map_err(engine_failed)?;
        turn.next_flush = None;
        // There is something to free.
        turn.log_maintained = Instant::default();
        // Answers need not wait for files of others.
        turn.after_running_flush.sort_by_key(|next| !matches!(next, AfterFlush::Answer(_)));
        turn.flushed.extend(turn.after_running_flush.drain(..));
        self.after_flushes(turn, log).await
    }

    /// Carries out what has waited for a flush, up to files that the engine takes in.
    pub(super) async fn after_flushes(self: &Rc<Self>, turn: &mut Turn, log: &RaftLog) -> Result<(), ShardFailure> {
        while !turn.holds_events()
            && let Some(next) = turn.flushed.pop_front()
        {
            match next {
                // Whoever asked may be gone.
                AfterFlush::Answer(reply) => drop(reply.send(())),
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

    /// Up to where each peer is applied: what a flush that begins now will make durable.
    fn flush_marks(&self) -> Vec<FlushMark> {
        let peers = self.peers.borrow();
        peers.iter().map(|(region, peer)| (*region, peer.meta.peer_id(), peer.meta.applied_index)).collect()
    }

    /// The last flush and the log's seal. Files that are still being taken in are taken in again at the next start, and what
    /// the disk has no room for is replayed by it.
    pub(crate) async fn finish(&self, turn: &Turn, log: &RaftLog) -> Result<(), ShardFailure> {
        let last_event = turn.ingesting.as_ref().map_or(self.last_event.get(), |coming| coming.event - 1);
        let applied = self.flush_marks();
        let engine = self.engine.clone();
        match executor::blocking(Class::Background, move || engine.flush()).await {
            Err(EngineError::NoSpace(why)) => tracing::warn!(shard = self.id.0, %why, "closed without a flush"),
            flushed => {
                flushed.map_err(engine_failed)?;
                log.flushed(applied, last_event);
            }
        }
        free_log(log).await.map_err(log_failed)?;
        match log.seal().await {
            Err(LogError::DiskFull(_)) => Ok(()),
            sealed => sealed.map_err(log_failed).map(drop),
        }
    }
}

pub(super) fn engine_failed(error: EngineError) -> ShardFailure {
    ShardFailure::Engine(error.to_string())
}

/// Has the log free what nothing needs, as far as the disk has room for the records that say so.
pub(super) async fn free_log(log: &RaftLog) -> Result<(), LogError> {
    match log.maintain().await {
        Err(LogError::DiskFull(_)) => Ok(()),
        maintained => maintained.map(drop),
    }
}

/// Has a helper do `work`, again and again while the disk has no room for it.
pub(super) async fn with_room(
    work: impl Fn() -> Result<(), EngineError> + Clone + Send + 'static,
) -> Result<(), EngineError> {
    let mut is_told = false;
    loop {
        match executor::blocking(Class::Background, work.clone()).await {
            Err(EngineError::NoSpace(why)) => {
                if !std::mem::replace(&mut is_told, true) {
                    tracing::warn!(%why, "the engine waits for room on the disk");
                }
                executor::sleep(ROOM_PAUSE).await;
            }
            done => return done,
        }
    }
}
