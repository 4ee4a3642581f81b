//! Installs a received Raft snapshot as a peer. The module on lifecycle events shows the order of the steps.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use executor::Class;
use mvcc::Cf;
use proto::raft_serverpb;
use raftstore::LogPosition;

use super::disk::DiskUsage;
use super::error::RegionError;
use super::flush::{AfterFlush, engine_failed, retry_on_no_space};
use super::lifecycle::{
    EventReply, busy, hard_state_from_record, initial_hard_state, lifecycle_record, logged_hard_state,
    meta_from_record, put_event, range_of, region_of, start_effect_with,
};
use super::meta::{PeerMeta, erase_range};
use super::peer::{PeerState, Phase};
use super::planted::InjectedBug;
use super::records::{ApplyingRecord, PeerRecord};
use super::shard::{Input, Shard, add};
use super::snapshots::remove_files;
use super::turn::{RaftLoop, ShardFailure, TAIL_BYTES_MAX, log_failed};
use engine::{EncodedBatch, Engine, EngineError, Tier, WriteMode, data_range};
use raftlog::{LifecycleKind, LogEntry, RaftLog};

/// The pause after each ingested SST, during which the core can write to the engine.
const INGEST_PAUSE: Duration = Duration::from_millis(3);

/// A snapshot whose SSTs the engine is ingesting.
pub(crate) struct Ingesting {
    record: Box<ApplyingRecord>,
    reply: EventReply,
    peer_record: PeerRecord,
    meta: PeerMeta,
    /// The log entries that the peer keeps after the snapshot's index.
    tail: Vec<LogEntry>,
    /// The repair generation at the start of the range's erasure.
    repair_generation: u64,
    /// The number of its lifecycle event. The engine contains neither this event nor a later one.
    pub(crate) event: u64,
}

impl Ingesting {
    pub(crate) fn region(&self) -> RegionId {
        self.meta.region_id()
    }
}

impl Shard {
    /// Validates a snapshot and stops the peer that it replaces, if any. A snapshot without SSTs for a new peer is
    /// installed at once. All others wait for the next flush.
    pub(crate) async fn step_ingest(
        &self,
        record: Box<ApplyingRecord>,
        reply: EventReply,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let Some(meta) = record.peer.as_ref().and_then(|peer_record| meta_from_record(peer_record, self.store)) else {
            drop(reply.send(Err(RegionError::StaleCommand)));
            return Ok(());
        };
        let is_new = !self.peers.borrow().contains_key(&meta.region_id());
        let is_corrupt = |peer: &PeerState| peer.phase == Phase::Corrupt;
        let keeps_log = !self.peers.borrow().get(&meta.region_id()).is_some_and(is_corrupt);
        let accepted = if turn.waiting_for_flush().any(|next| next.overlaps(&meta.region)) {
            Err(busy("a snapshot is being installed in the range"))
        } else if !record.files.is_empty() && self.outlet.disk() == DiskUsage::Exhausted {
            // The ingest would wait for disk space and block other events meanwhile.
            Err(RegionError::DiskFull { stores: vec![self.store] })
        } else if self.may_create(&meta) || self.may_replace(&meta) {
            self.stop_peer(meta.region_id())
        } else {
            Err(RegionError::StaleCommand)
        };
        match accepted {
            Ok(()) if is_new && record.files.is_empty() => {
                return self.ingest_pairs(record, Vec::new(), reply, log).await;
            }
            Ok(()) => turn.after_flush.push(AfterFlush::Ingest { record, reply, keeps_log }),
            Err(error) => drop(reply.send(Err(error))),
        }
        Ok(())
    }

    /// Returns whether `meta` is a newer state of a local peer, and no other region overlaps its range.
    fn may_replace(&self, meta: &PeerMeta) -> bool {
        let peers = self.peers.borrow();
        let region = &meta.region;
        !self.is_reserved_by_other(meta.region_id(), &region.start_key, &region.end_key)
            && peers.get(&meta.region_id()).is_some_and(|current| {
                // A snapshot at the same index may replace corrupt data.
                current.meta.peer_id() == meta.peer_id()
                    && meta.applied_index + u64::from(self.repairs.needs_snapshot(current)) > current.meta.applied_index
                    && meta.version() >= current.meta.version()
            })
            && !peers.values().any(|peer| {
                let other = &peer.meta.region;
                other.id != region.id
                    && base::keys::overlaps(&other.start_key, &other.end_key, &region.start_key, &region.end_key)
            })
    }

    /// Returns the peer that `record` creates. It inherits the migration number of the peer that it replaces, because
    /// the sender does not know this node's migrations.
    fn incoming_peer(&self, record: &mut ApplyingRecord) -> (PeerRecord, PeerMeta) {
        let peer_record = record.peer.as_mut().expect("step_ingest validated the record");
        if let Some(replaced) = self.peers.borrow().get(&region_of(peer_record)) {
            peer_record.migration_number = replaced.meta.migration_number;
        }
        let meta = meta_from_record(peer_record, self.store).expect("step_ingest validated the record");
        (peer_record.clone(), meta)
    }

    /// Returns the ranges to erase: that of the replaced peer, if any, and that of `meta`.
    fn ranges_to_erase(&self, meta: &PeerMeta) -> Vec<(Bytes, Bytes)> {
        let peers = self.peers.borrow();
        peers.get(&meta.region_id()).map(|replaced| &replaced.meta).into_iter().chain([meta]).map(range_of).collect()
    }

    /// Inserts the new peer, with `tail` as its log, in place of any existing one.
    fn insert_ingested_peer(
        &self,
        peer_record: &PeerRecord,
        meta: PeerMeta,
        tail: Vec<LogEntry>,
        repair_generation: u64,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let region = meta.region_id();
        let mut peer =
            self.inactive_peer(meta, logged_hard_state(log, region, hard_state_from_record(peer_record)), tail, None)?;
        peer.repair.rewritten = repair_generation;
        self.peers.borrow_mut().insert(region, peer);
        add(&self.metrics.ingests_total, 1);
        Ok(())
    }

    /// Installs a snapshot without SSTs: logs the record and `tail`, then writes the data and peer state in one batch.
    async fn ingest_pairs(
        &self,
        mut record: Box<ApplyingRecord>,
        tail: Vec<LogEntry>,
        reply: EventReply,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let (peer_record, meta) = self.incoming_peer(&mut record);
        let event = self.next_event();
        let starts = vec![start_effect_with(&meta, hard_state_from_record(&peer_record), &tail)];
        let applying = lifecycle_record(event, LifecycleKind::Applying, &meta, starts, &*record);
        if self.config.is_injected(InjectedBug::SnapshotHalfApplied) {
            record.pairs.pop();
        }
        let mut batch = self.engine.batch();
        write_snapshot_pairs(&mut batch, &self.ranges_to_erase(&meta), &record.pairs).map_err(ShardFailure::Engine)?;
        meta.put_all(&mut batch);
        put_event(&mut batch, event);
        let repair_generation = self.repairs.generation();
        self.commit_event(applying, batch, log).await?;
        let region = meta.region_id();
        self.insert_ingested_peer(&peer_record, meta, tail, repair_generation, log)?;
        self.push(Input::Activate(region));
        let _ = reply.send(Ok(()));
        Ok(())
    }

    /// Continues after the flush: logs the record, then ingests the SSTs in a background task.
    pub(crate) async fn ingest_flushed(
        self: &Rc<Self>,
        mut record: Box<ApplyingRecord>,
        reply: EventReply,
        keeps_log: bool,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let (peer_record, meta) = self.incoming_peer(&mut record);
        let region = meta.region_id();
        let from = LogPosition { index: peer_record.applied_index, term: peer_record.applied_term };
        let tail = if keeps_log { self.tail_after(region, from, log).await } else { Some(Vec::new()) };
        let Some(tail) = tail else {
            self.reopen(region, log).await?;
            // A later snapshot will leave a shorter tail.
            drop(reply.send(Err(busy("too many log entries follow the snapshot"))));
            return Ok(());
        };
        if record.files.is_empty() {
            return self.ingest_pairs(record, tail, reply, log).await;
        }
        let event = self.next_event();
        let starts = vec![start_effect_with(&meta, hard_state_from_record(&peer_record), &tail)];
        log.append(lifecycle_record(event, LifecycleKind::Applying, &meta, starts, &*record)).map_err(log_failed)?;
        self.commit(log).await?;
        let ranges = self.ranges_to_erase(&meta);
        self.peers.borrow_mut().remove(&region);
        let (engine, dir, mut files) = (self.engine.clone(), self.snap_dir.clone(), record.files.clone());
        if self.config.is_injected(InjectedBug::SnapshotHalfApplied) {
            files.pop();
        }
        self.is_ingesting.set(true);
        let (repair_generation, always_erases) = (self.repairs.generation(), self.repairs.has_corrupt_files());
        turn.ingesting = Some(Box::new(Ingesting { record, reply, peer_record, meta, tail, repair_generation, event }));
        let shard = self.clone();
        executor::spawn_local(Class::Background, async move {
            shard.push(Input::SstOpFinished(ingest_files(&engine, &dir, &files, ranges, always_erases).await));
        });
        Ok(())
    }

    /// Handles the end of an ingest or of a removal of corrupt SSTs, and resumes the work that was deferred.
    pub(crate) async fn step_files_done(
        self: &Rc<Self>,
        result: Result<(), EngineError>,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        if let Some(numbers) = turn.dropping.take() {
            self.files_dropped(&numbers, result)?;
        } else if let Some(ingesting) = turn.ingesting.take() {
            result.map_err(engine_failed)?;
            self.finish_ingest(*ingesting, turn, log).await?;
        }
        // Apply the deferred entries first: the deferred events may replace their peers.
        turn.committed.splice(..0, turn.deferred.drain(..));
        self.apply(turn, log).await?;
        for input in turn.deferred_events.drain(..).rev() {
            self.inbox.borrow_mut().push_front(input);
        }
        self.after_flushes(turn, log).await
    }

    /// Writes the peer's state after its SSTs are ingested. The peer serves after the next flush.
    async fn finish_ingest(
        self: &Rc<Self>,
        ingesting: Ingesting,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let Ingesting { record, reply, peer_record, meta, tail, repair_generation, event } = ingesting;
        self.is_ingesting.set(false);
        let mut batch = self.engine.batch();
        meta.put_all(&mut batch);
        put_event(&mut batch, event);
        self.write_engine(batch).await?;
        self.insert_ingested_peer(&peer_record, meta, tail, repair_generation, log)?;
        if self.config.is_injected(InjectedBug::IngestWithoutFlush) {
            self.ingest_done(record, reply, log).await?;
        } else {
            turn.after_flush.push(AfterFlush::Ingested { record, reply });
        }
        Ok(())
    }

    /// Returns the stopped peer's log entries after the snapshot position `from`, which it has acknowledged and must
    /// keep. They are empty if the log does not contain `from`. Returns `None` if they are too large or unreadable.
    async fn tail_after(&self, region: RegionId, from: LogPosition, log: &RaftLog) -> Option<Vec<LogEntry>> {
        let last = {
            let peers = self.peers.borrow();
            let current = peers.get(&region).filter(|current| current.raft.holds(from));
            current.map_or(from.index, |current| current.raft.last_index())
        };
        if last <= from.index {
            return Some(Vec::new());
        }
        let tail = log.entries(region, from.index + 1, last + 1, TAIL_BYTES_MAX).await.ok()?;
        (tail.len() as u64 == last - from.index).then_some(tail)
    }

    /// Restarts a stopped peer from its apply state and its log.
    async fn reopen(&self, region: RegionId, log: &RaftLog) -> Result<(), ShardFailure> {
        let (meta, last) = {
            let peers = self.peers.borrow();
            let peer = peers.get(&region).expect("a stopped peer exists until it is destroyed or replaced");
            (peer.meta.clone(), peer.raft.last_index())
        };
        let low = meta.applied_index + 1;
        let entries = log.entries(region, low, last + 1, usize::MAX).await;
        let entries = entries.map_err(|error| ShardFailure::Log(error.to_string()))?;
        let peer = self.inactive_peer(meta, logged_hard_state(log, region, initial_hard_state()), entries, None)?;
        self.peers.borrow_mut().insert(region, peer);
        self.push(Input::Activate(region));
        Ok(())
    }

    /// Activates the peer and deletes the snapshot's files, once its data and state are durable in the engine.
    pub(crate) async fn ingest_done(
        self: &Rc<Self>,
        record: Box<ApplyingRecord>,
        reply: EventReply,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let meta = record.peer.as_ref().and_then(|peer_record| meta_from_record(peer_record, self.store));
        let meta = meta.expect("step_ingest validated the record");
        let event = self.next_event();
        log.append(lifecycle_record(event, LifecycleKind::Applied, &meta, Vec::new(), &())).map_err(log_failed)?;
        self.commit(log).await?;
        self.push(Input::Activate(meta.region_id()));
        let (shard, files) = (self.clone(), record.files);
        executor::spawn_local(Class::Background, async move {
            remove_files(&shard, files).await;
            let _ = reply.send(Ok(()));
        });
        Ok(())
    }
}

/// Erases `ranges` and puts `pairs`. Each key is prefixed with the index of its CF.
///
/// # Errors
/// If a pair is malformed.
pub(crate) fn write_snapshot_pairs(
    batch: &mut EncodedBatch,
    ranges: &[(Bytes, Bytes)],
    pairs: &[raft_serverpb::KeyValue],
) -> Result<(), String> {
    for (start, end) in ranges {
        erase_range(batch, start, end);
    }
    for pair in pairs {
        let (&cf_index, key) = pair.key.split_first().ok_or("a snapshot pair has an empty key")?;
        let cf = Cf::DATA.get(usize::from(cf_index)).ok_or_else(|| format!("CF {cf_index} is not a data CF"))?;
        batch.put(*cf, key, &pair.value);
    }
    Ok(())
}

/// Erases `ranges` and ingests the SSTs. Idempotent while the files exist. An empty range gets no range tombstone
/// unless `always_erases` is set, so that its SSTs go straight to the last level.
pub(crate) async fn ingest_files(
    engine: &Engine,
    dir: &Path,
    files: &[String],
    ranges: Vec<(Bytes, Bytes)>,
    always_erases: bool,
) -> Result<(), EngineError> {
    let erase_engine = engine.clone();
    retry_on_no_space(move || erase_for_ingest(&erase_engine, &ranges, always_erases)).await?;
    for name in files {
        let matches_cf = |cf: &Cf| Path::new(name).extension().is_some_and(|extension| extension == cf.name());
        let Some(cf) = Cf::DATA.into_iter().find(matches_cf) else { continue };
        let (engine, file) = (engine.clone(), [dir.join(name)]);
        retry_on_no_space(move || engine.ingest(cf, &file)).await?;
        executor::sleep(INGEST_PAUSE).await;
    }
    Ok(())
}

fn erase_for_ingest(engine: &Engine, ranges: &[(Bytes, Bytes)], always_erases: bool) -> Result<(), EngineError> {
    let (snapshot, mut batch) = (engine.snapshot(), engine.batch());
    for (lower, upper) in ranges.iter().map(|(start, end)| data_range(start, end)) {
        for cf in Cf::DATA {
            if always_erases || !matches!(snapshot.iter(cf, &lower, &upper, Tier::Disk, false).first(), Ok(None)) {
                batch.delete_range(cf, &lower, &upper);
            }
        }
    }
    drop(snapshot);
    if !batch.is_empty() {
        engine.write(batch, WriteMode::Blocking)?;
    }
    // Ingested SSTs are durable before the memtables. The ingest would also block writes to flush overlapping ones.
    engine.flush()
}
