//! Installs a received Raft snapshot as a peer. `lifecycle::event` shows the order of the steps.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use base::{RegionId, StoreId};
use bytes::Bytes;
use engine::{EncodedBatch, Engine, EngineError, IngestMode, Tier, WriteMode, data_range};
use executor::Class;
use mvcc::Cf;
use prost::Message as _;
use proto::{metapb, raft_serverpb};
use raftlog::{LifecycleKind, LogEntry, Record};
use raftstore::LogPosition;
use raftstore::epoch::epoch_of;
use raftstore::eraftpb::{Message, MessageType};

use crate::gc::safe_point::adopt_gc_horizon;
use crate::lifecycle::event::{claim_peer, inactive_peer, may_create, stop_peer};
use crate::lifecycle::record::{initial_hard_state, lifecycle_record, logged_hard_state, start_effect_with};
use crate::peer::{PeerMeta, PeerState, Phase, erase_range, meta_from_record, range_of};
use crate::raft::{AfterFlush, Flusher, LogWriter, retry_on_no_space};
use crate::router::control::SnapshotMessage;
use crate::router::core::CoreHost;
use crate::shared::DiskUsage;
use crate::snapshot::verdict::{REFUSAL, may_install};
use crate::state::{EngineInput, EventReply, LifecycleInput, PeerInput, Shard, WRITE_PAUSE_MAX};
use crate::types::range_deletes;
use crate::types::{
    ApplyingRecord, InjectedBug, PeerRecord, RegionError, ShardFailure, TAIL_BYTES_MAX, TaskError, add, busy,
    engine_failed, hard_state_from_record, put_event, region_of,
};

/// The pause after each ingested SST, during which the core can write to the engine.
const INGEST_PAUSE: Duration = Duration::from_millis(3);

/// A snapshot whose SSTs the engine is ingesting.
pub(crate) struct IngestingSnapshot {
    record: Box<ApplyingRecord>,
    reply: EventReply,
    peer_record: PeerRecord,
    meta: PeerMeta,
    /// The log entries that the peer keeps after the snapshot's index.
    tail: Vec<LogEntry>,
    /// The number of corrupt SSTs that the shard had found when the erasure of the range started.
    corruptions_repaired: u64,
    /// The number of the snapshot's lifecycle event. The engine contains neither this event nor a later one.
    event: u64,
}

impl IngestingSnapshot {
    pub(crate) fn region(&self) -> RegionId {
        self.meta.region_id()
    }

    pub(crate) fn event(&self) -> u64 {
        self.event
    }
}

/// On the new peer's core: handles a message from the core that receives the snapshot.
pub fn handle(host: &Rc<CoreHost>, message: SnapshotMessage) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let find = |shard| host.shard(shard).ok_or(TaskError::Refused("the shard is not on this core"));
        match message {
            SnapshotMessage::StartSst { shard, cf, name, reply } => {
                let result = match find(shard) {
                    Err(why) => Err(why),
                    Ok(shard) => {
                        let (engine, path) = (shard.ctx.engine.clone(), shard.ctx.snap_dir.join(name));
                        let start = move || engine.start_sst(cf, &path);
                        executor::blocking(Class::Background, start).await.map_err(TaskError::from)
                    }
                };
                reply.send(result);
            }
            SnapshotMessage::Install { shard, mut record, leader, term, reply } => {
                let result = match find(shard) {
                    Err(why) => Err(why),
                    Ok(shard) => {
                        let region = record.peer.as_ref().map_or(RegionId(0), region_of);
                        let next = record.peer.as_ref().and_then(|peer| peer.region.clone()).unwrap_or_default();
                        let files = record.files.clone();
                        let result = match adopt_gc_horizon(&shard, record.peer.get_or_insert_default()).await {
                            Ok(()) if !may_install(&shard, &next, leader) => Err(busy(REFUSAL)),
                            Ok(()) => install_snapshot(&shard, *record).await,
                            Err(error) => Err(busy(&error.to_string())),
                        };
                        if result.as_ref().is_err_and(|error| *error != RegionError::Closing) {
                            remove_files(&shard, files).await;
                        }
                        let result = result.map_err(TaskError::from);
                        // Acknowledge a duplicate too: the leader has missed the first acknowledgement.
                        acknowledge_snapshot(&shard, region, leader, term);
                        result
                    }
                };
                reply.send(result);
            }
            SnapshotMessage::Discard { shard, files } => {
                if let Ok(shard) = find(shard) {
                    remove_files(&shard, files).await;
                }
            }
        }
    });
}

/// Acknowledges a snapshot with an append response, as Raft would. Until then the leader considers the peer empty.
fn acknowledge_snapshot(shard: &Shard, region: RegionId, leader: metapb::Peer, term: u64) {
    let peers = shard.peers.borrow();
    let Some(peer) = peers.get(&region).filter(|peer| peer.phase != Phase::Stopped) else { return };
    let response = Message {
        msg_type: MessageType::MsgAppendResponse as i32,
        from: peer.meta.peer.id,
        to: leader.id,
        // The peer may have voted in a later term while it was uninitialized.
        term: term.max(peer.raft.term()),
        index: peer.meta.applied_index,
        ..Message::default()
    };
    let envelope = raft_serverpb::RaftMessage {
        region_id: region.0,
        from_peer: Some(peer.meta.peer),
        to_peer: Some(leader),
        message: response.encode_to_vec().into(),
        region_epoch: peer.meta.region.region_epoch,
        ..Default::default()
    };
    shard.ctx.transport.send_raft(StoreId(leader.store_id), envelope);
}

/// Removes snapshot SSTs that no record refers to.
async fn remove_files(shard: &Shard, files: Vec<String>) {
    let (engine, dir) = (shard.ctx.engine.clone(), shard.ctx.snap_dir.clone());
    let mut files = files.into_iter().filter(|name| !name.is_empty());
    let remove = move || files.try_for_each(|name| engine.remove_external_sst(&dir.join(name)));
    if let Err(error) = executor::blocking(Class::Background, remove).await {
        tracing::warn!(%error, "failed to remove snapshot SSTs; the next start removes them");
    }
}

/// Installs a Raft snapshot, creating or advancing the peer. The data is in SSTs in `snap_dir` or, if
/// small, inline in the record. When this returns, the peer serves and the SSTs are removed.
///
/// The caller has synced the SSTs and reserved the range. The SSTs hold all of the region's data, as engine keys
/// (prefix `z`); other data in the range is erased. Once the record is logged, recovery redoes the ingestion until
/// it is durable. SSTs cost two shared flushes, one small flush and three durable writes, and delay other regions'
/// splits and merges. Inline data costs one durable write, one engine write, and a shared flush if it replaces a
/// peer. The core writes inline data itself, so it should not exceed 256 KiB.
///
/// # Errors
/// [`RegionError::StaleCommand`] if the region has no such peer on this store, another local region overlaps it,
/// the peer id is not above the region's tombstone, another shard has the region, or the local state is at least as new.
/// [`RegionError::ServerIsBusy`] while the peer migrates or is being destroyed, or SSTs for the range are pending.
/// After [`RegionError::Closing`] the outcome is unknown.
pub async fn install_snapshot(shard: &Shard, record: ApplyingRecord) -> Result<(), RegionError> {
    shard.call(|reply| LifecycleInput::Ingest { record: Box::new(record), reply }).await?
}

/// Validates a snapshot and stops the peer that it replaces, if any. A snapshot without SSTs for a new peer is
/// installed at once. All others wait for the next flush.
pub(crate) async fn step_ingest(
    shard: &Shard,
    record: Box<ApplyingRecord>,
    reply: EventReply,
    flusher: &mut Flusher,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let Some(meta) = record.peer.as_ref().and_then(|peer_record| meta_from_record(peer_record, shard.ctx.store)) else {
        drop(reply.send(Err(RegionError::StaleCommand)));
        return Ok(());
    };
    let is_new = !shard.peers.borrow().contains_key(&meta.region_id());
    let is_corrupt = |peer: &PeerState| peer.phase == Phase::Corrupt;
    let keeps_log = !shard.peers.borrow().get(&meta.region_id()).is_some_and(is_corrupt);
    let is_partial = |peer: &mut PeerState| peer.refuses_partial_repair(&meta.region);
    let accepted = if flusher.has_snapshot_in(&meta.region) {
        Err(busy("a snapshot is being installed in the range"))
    } else if !record.files.is_empty() && shard.ctx.disk() == DiskUsage::Exhausted {
        // The ingest would wait for disk space and block other events meanwhile.
        Err(RegionError::DiskFull { stores: vec![shard.ctx.store] })
    } else if may_replace(shard, &meta) && shard.peers.borrow_mut().get_mut(&meta.region_id()).is_some_and(is_partial) {
        Err(busy("the peer must apply a split before its repair"))
    } else if (may_create(shard, &meta) && claim_peer(shard, &meta)) || may_replace(shard, &meta) {
        stop_peer(shard, meta.region_id())
    } else {
        Err(RegionError::StaleCommand)
    };
    match accepted {
        Ok(()) if is_new && record.files.is_empty() => {
            return ingest_pairs(shard, record, Vec::new(), reply, log).await;
        }
        Ok(()) => flusher.after_flush(AfterFlush::Ingest { record, reply, keeps_log }),
        Err(error) => drop(reply.send(Err(error))),
    }
    Ok(())
}

/// Returns whether `meta` is a newer state of a local peer, and no other region overlaps its range.
fn may_replace(shard: &Shard, meta: &PeerMeta) -> bool {
    let peers = shard.peers.borrow();
    let region = &meta.region;
    !shard.incoming_ranges.is_reserved_by_other(meta.region_id(), &region.start_key, &region.end_key)
        && peers.get(&meta.region_id()).is_some_and(|current| {
            // A snapshot at the same index may replace corrupt or differing data.
            let is_bad = shard.repairs.needs_snapshot(current)
                || current.consistency.is_rebuilding
                || current.phase == Phase::Corrupt;
            current.meta.peer_id() == meta.peer_id()
                && meta.applied_index + u64::from(is_bad) > current.meta.applied_index
                && meta.version() >= current.meta.version()
        })
        && !shard.peers.overlaps(Some(meta.region_id()), &region.start_key, &region.end_key)
}

/// Returns the peer that `record` creates. It inherits the migration number of the peer that it replaces, because
/// the sender does not know this node's migrations.
fn incoming_peer(shard: &Shard, record: &mut ApplyingRecord) -> (PeerRecord, PeerMeta) {
    let peer_record = record.peer.as_mut().expect("step_ingest validated the record");
    if let Some(replaced) = shard.peers.borrow().get(&region_of(peer_record)) {
        peer_record.migration_number = replaced.meta.migration_number;
        if peer_record.region.as_ref().is_some_and(|region| epoch_of(region).version == replaced.meta.version()) {
            // The snapshot skips no merge, so the peer can still prove that a source must roll back.
            peer_record.initial_version = replaced.meta.initial_version;
        }
    }
    let meta = meta_from_record(peer_record, shard.ctx.store).expect("step_ingest validated the record");
    (peer_record.clone(), meta)
}

/// Returns the ranges to erase: that of the replaced peer, if any, and that of `meta`.
fn ranges_to_erase(shard: &Shard, meta: &PeerMeta) -> Vec<(Bytes, Bytes)> {
    let peers = shard.peers.borrow();
    peers.get(&meta.region_id()).map(|replaced| &replaced.meta).into_iter().chain([meta]).map(range_of).collect()
}

/// Inserts the new peer, with `tail` as its log, in place of any existing one.
fn insert_ingested_peer(
    shard: &Shard,
    peer_record: &PeerRecord,
    meta: PeerMeta,
    tail: Vec<LogEntry>,
    corruptions_repaired: u64,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let region = meta.region_id();
    let mut peer =
        inactive_peer(shard, meta, logged_hard_state(log, region, hard_state_from_record(peer_record)), tail, None)?;
    peer.repair.corruptions_repaired = corruptions_repaired;
    shard.peers.insert(peer);
    add(&shard.ctx.metrics.ingests_total, 1);
    Ok(())
}

/// Records that a peer whose log was corrupt has a whole one again, which starts at its snapshot.
async fn clear_corruption_mark(region: RegionId, log: &LogWriter) -> Result<(), ShardFailure> {
    if let Some(logged) = log.raft_log().peer(region).filter(|logged| logged.is_corrupt) {
        log.append(Record::CorruptionMark { region, peer: logged.peer, is_corrupt: false })?;
        log.commit().await?;
    }
    Ok(())
}

/// Installs a snapshot without SSTs: logs the record and `tail`, then writes the data and peer state in one batch.
async fn ingest_pairs(
    shard: &Shard,
    mut record: Box<ApplyingRecord>,
    tail: Vec<LogEntry>,
    reply: EventReply,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let (peer_record, meta) = incoming_peer(shard, &mut record);
    let event = shard.peers.next_event();
    let starts = vec![start_effect_with(&meta, hard_state_from_record(&peer_record), &tail)];
    let applying = lifecycle_record(event, LifecycleKind::Applying, &meta, starts, &*record);
    if shard.ctx.config.is_injected(InjectedBug::SnapshotSkipsLastSst) {
        record.pairs.pop();
    }
    let mut batch = shard.ctx.engine.batch();
    write_snapshot_pairs(&mut batch, &ranges_to_erase(shard, &meta), &record.pairs).map_err(engine_failed)?;
    meta.put_all(&mut batch);
    range_deletes::put(&mut batch, &peer_record.range_deletes);
    put_event(&mut batch, event);
    let corruptions_repaired = shard.repairs.corruptions_found();
    log.commit_event(applying, batch).await?;
    let region = meta.region_id();
    clear_corruption_mark(region, log).await?;
    insert_ingested_peer(shard, &peer_record, meta, tail, corruptions_repaired, log)?;
    shard.inbox.push(PeerInput::Activate(region));
    let _ = reply.send(Ok(()));
    Ok(())
}

/// Continues after the flush: logs the record, then ingests the SSTs in a background task.
pub(crate) async fn ingest_flushed(
    shard: &Rc<Shard>,
    mut record: Box<ApplyingRecord>,
    reply: EventReply,
    keeps_log: bool,
    log: &LogWriter,
) -> Result<Option<Box<IngestingSnapshot>>, ShardFailure> {
    let (peer_record, meta) = incoming_peer(shard, &mut record);
    let region = meta.region_id();
    let from = LogPosition { index: peer_record.applied_index, term: peer_record.applied_term };
    let tail = if keeps_log { tail_after(shard, region, from, log).await } else { Some(Vec::new()) };
    let Some(tail) = tail else {
        reopen(shard, region, log).await?;
        // A later snapshot will leave a shorter tail.
        drop(reply.send(Err(busy("too many log entries follow the snapshot"))));
        return Ok(None);
    };
    if record.files.is_empty() {
        return ingest_pairs(shard, record, tail, reply, log).await.map(|()| None);
    }
    let event = shard.peers.next_event();
    let starts = vec![start_effect_with(&meta, hard_state_from_record(&peer_record), &tail)];
    log.append(lifecycle_record(event, LifecycleKind::Applying, &meta, starts, &*record))?;
    log.commit().await?;
    let ranges = ranges_to_erase(shard, &meta);
    shard.peers.remove(region);
    let (engine, dir, mut files) = (shard.ctx.engine.clone(), shard.ctx.snap_dir.clone(), record.files.clone());
    if shard.ctx.config.is_injected(InjectedBug::SnapshotSkipsLastSst) {
        files.pop();
    }

    // With a corrupt SST, erase even a range that looks empty: dropping that SST could uncover deleted data.
    let (corruptions_repaired, always_erases) = (shard.repairs.corruptions_found(), shard.repairs.has_corrupt_files());

    base::rare::reached("ingestion of a snapshot");
    let shard = shard.clone();
    executor::spawn_local(Class::Background, async move {
        shard.inbox.push(EngineInput::SstOpFinished(ingest_files(&engine, &dir, &files, ranges, always_erases).await));
    });
    Ok(Some(Box::new(IngestingSnapshot { record, reply, peer_record, meta, tail, corruptions_repaired, event })))
}

/// Writes the peer's state after its SSTs are ingested. The peer serves after the next flush.
pub(crate) async fn finish_ingest(
    shard: &Rc<Shard>,
    ingesting: IngestingSnapshot,
    flusher: &mut Flusher,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let IngestingSnapshot { record, reply, peer_record, meta, tail, corruptions_repaired, event } = ingesting;

    let mut batch = shard.ctx.engine.batch();
    meta.put_all(&mut batch);
    range_deletes::put(&mut batch, &peer_record.range_deletes);
    put_event(&mut batch, event);
    shard.write_engine(batch, WRITE_PAUSE_MAX).await?;
    insert_ingested_peer(shard, &peer_record, meta, tail, corruptions_repaired, log)?;
    if shard.ctx.config.is_injected(InjectedBug::IngestWithoutFlush) {
        ingest_done(shard, record, reply, log).await?;
    } else {
        flusher.after_flush(AfterFlush::Ingested { record, reply });
    }
    Ok(())
}

/// Returns the stopped peer's log entries after the snapshot position `from`, which it has acknowledged and must
/// keep. They are empty if the log does not contain `from`. Returns `None` if they are too large or unreadable.
async fn tail_after(shard: &Shard, region: RegionId, from: LogPosition, log: &LogWriter) -> Option<Vec<LogEntry>> {
    let last = {
        let peers = shard.peers.borrow();
        let current = peers.get(&region).filter(|current| current.raft.match_term(from));
        current.map_or(from.index, |current| current.raft.last_index())
    };
    if last <= from.index {
        return Some(Vec::new());
    }
    let tail = log.raft_log().entries(region, from.index + 1, last + 1, TAIL_BYTES_MAX).await.ok()?;
    (tail.len() as u64 == last - from.index).then_some(tail)
}

/// Restarts a stopped peer from its apply state and its log.
async fn reopen(shard: &Shard, region: RegionId, log: &LogWriter) -> Result<(), ShardFailure> {
    let (meta, last) = {
        let peers = shard.peers.borrow();
        let peer = peers.get(&region).expect("a stopped peer exists until it is destroyed or replaced");
        (peer.meta.clone(), peer.raft.last_index())
    };
    let low = meta.applied_index + 1;
    let entries = log.raft_log().entries(region, low, last + 1, usize::MAX).await;
    let entries = entries.map_err(|error| ShardFailure::Log(error.to_string()))?;
    let peer = inactive_peer(shard, meta, logged_hard_state(log, region, initial_hard_state()), entries, None)?;
    shard.peers.insert(peer);
    shard.inbox.push(PeerInput::Activate(region));
    Ok(())
}

/// Activates the peer and deletes the snapshot's files, once its data and state are durable in the engine.
pub(crate) async fn ingest_done(
    shard: &Rc<Shard>,
    record: Box<ApplyingRecord>,
    reply: EventReply,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let meta = record.peer.as_ref().and_then(|peer_record| meta_from_record(peer_record, shard.ctx.store));
    let meta = meta.expect("step_ingest validated the record");
    let event = shard.peers.next_event();
    log.append(lifecycle_record(event, LifecycleKind::Applied, &meta, Vec::new(), &()))?;
    log.commit().await?;
    clear_corruption_mark(meta.region_id(), log).await?;
    shard.inbox.push(PeerInput::Activate(meta.region_id()));
    let (shard, files) = (shard.clone(), record.files);
    executor::spawn_local(Class::Background, async move {
        remove_files(&shard, files).await;
        let _ = reply.send(Ok(()));
    });
    Ok(())
}

/// Erases `ranges` and puts `pairs`. Each key is prefixed with the index of its CF.
///
/// # Errors
/// If a pair is malformed.
pub(crate) fn write_snapshot_pairs(
    batch: &mut EncodedBatch,
    ranges: &[(Bytes, Bytes)],
    pairs: &[raft_serverpb::KeyValue],
) -> Result<(), TaskError> {
    for (start, end) in ranges {
        erase_range(batch, start, end);
    }
    for pair in pairs {
        let (&cf_index, key) =
            pair.key.split_first().ok_or(TaskError::Inconsistent("a snapshot pair has an empty key"))?;
        let cf =
            Cf::DATA.get(usize::from(cf_index)).ok_or(TaskError::Inconsistent("a snapshot pair has no data CF"))?;
        batch.put(*cf, key, &pair.value);
    }
    Ok(())
}

/// Erases `ranges` and ingests the SSTs. Idempotent while the files exist. A range that holds no data gets no range
/// tombstone, so that RocksDB can put the SSTs straight into the last level. `always_erases` writes the tombstone in
/// any case.
pub(crate) async fn ingest_files(
    engine: &Engine,
    dir: &Path,
    files: &[String],
    ranges: Vec<(Bytes, Bytes)>,
    always_erases: bool,
) -> Result<(), EngineError> {
    let erase_engine = engine.clone();
    retry_on_no_space(move || erase_for_ingest(&erase_engine, &ranges, always_erases)).await?;
    let locate = |name: &String| {
        let matches_cf = |cf: &Cf| Path::new(name).extension().is_some_and(|extension| extension == cf.name());
        Some((Cf::DATA.into_iter().find(matches_cf)?, dir.join(name)))
    };
    ingest_ssts(engine, files.iter().filter_map(locate).collect(), IngestMode::Isolated).await
}

/// Ingests `ssts` one by one, so that the core's writes wait for no more than one of them.
pub(crate) async fn ingest_ssts(
    engine: &Engine,
    ssts: Vec<(Cf, PathBuf)>,
    mode: IngestMode,
) -> Result<(), EngineError> {
    for (cf, path) in ssts {
        let (engine, file) = (engine.clone(), [path]);
        retry_on_no_space(move || engine.ingest_with(cf, &file, mode)).await?;
        executor::sleep(INGEST_PAUSE).await;
    }
    Ok(())
}

/// Erases `ranges` and flushes. Skips a CF's empty range unless `always_erases` is set.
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
    // Ingested SSTs are durable at once, so flush the erasure first. An ingest that has to flush would block writes.
    engine.flush()
}
