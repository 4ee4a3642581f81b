//! Opens a shard: loads the engine's state, replays the log on top of it, and restores the peers.
//!
//! The engine's durable state is a prefix of the shard's apply order. Recovery replays the missing lifecycle events in
//! order, each after its region's entries up to that event. A split therefore precedes its children's entries, a peer
//! is destroyed before its range is reused, and none of its later entries is replayed. The remaining entries are
//! replayed if committed, and otherwise left to Raft. Recovery can be interrupted at any point and run again.

mod accept;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::rc::Rc;

use base::{PeerId, RegionId, ShardId, StoreId};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use mvcc::Cf;
use prost::Message as _;
use proto::raft_serverpb;
use raftstore::eraftpb::{Entry, HardState};
use raftstore::{InitError, LogPosition, PeerInit};

use super::apply::{Outcome, apply_entry, apply_split, is_split_or_merge};
use super::chain::{ApplyExtra, ApplyHash};
use super::config::ShardConfig;
use super::directory::{Claim, Placement, Tombstone, Tombstones, merge_tombstones};
use super::flashback::apply_flashback;
use super::flush::retry_on_no_space;
use super::ingest::{ingest_files, write_snapshot_pairs};
use super::lease::no_vote_ticks;
use super::lifecycle::{meta_from_record, put_event, range_of, removal_record};
use super::membership::{apply_conf_change, removes_self};
use super::merge::{apply_merge, apply_merge_state, merged_away};
use super::meta::PeerMeta;
use super::peer::{PeerState, Phase};
use super::planted::InjectedBug;
use super::records::{
    ApplyingRecord, EndRecord, MergeRecord, PeerExtra, PeerRecord, SHARD_STATE_KEY, ShardState, SplitRecord,
    peer_extra_key,
};
use super::repair::Repairs;
use super::rows::RowCache;
use super::shard::{Input, Outlet, Shard, ShardMetrics};
use engine::{EncodedBatch, Engine, EngineError, Tier, WriteMode, sort_batch};
use raftlog::{
    EngineState, Lifecycle, LifecycleKind, LogConfig, LogCorruption, LogEffect, LogEntry, RaftLog, Recovered,
    RecoveredPeer,
};

pub use accept::{Acceptance, CorruptRegion, CorruptionReport, PeerSet, inspect_corruption};

/// Why a shard could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The engine could not be read or written.
    #[error("engine of shard {shard}: {why}")]
    Engine {
        /// The shard.
        shard: ShardId,
        /// The engine's error.
        why: String,
    },
    /// The log could not be opened.
    #[error("raft log of shard {shard}: {why}")]
    Log {
        /// The shard.
        shard: ShardId,
        /// The log's error.
        why: String,
    },
    /// The engine and the log contradict each other.
    #[error("shard {shard} is inconsistent: {why}")]
    Inconsistent {
        /// The shard.
        shard: ShardId,
        /// The contradiction.
        why: String,
    },
}

/// A recovered shard that does not serve yet.
pub struct Opened {
    /// The shard. Its peers are inactive until [`Opened::start`].
    pub shard: Rc<Shard>,
    /// The regions that it holds, for the region map.
    pub claims: Vec<Claim>,
    /// Its tombstones, for the region map.
    pub tombstones: Tombstones,
    /// The corruption found in its log, if any.
    pub corruption: Option<LogCorruption>,
    /// Peers that only the corrupt log knows. Their votes and entries may be lost, so they must not be recreated.
    pub lost: Vec<(RegionId, PeerId)>,
    /// Number of replayed entries.
    pub replayed: u64,
    log: RaftLog,
}

impl Opened {
    /// Erases the regions in `erase`, which the region map assigned to other shards, and all data outside any region.
    /// Then starts the Raft loop and the background tasks, and activates the peers.
    ///
    /// # Errors
    /// [`OpenError::Engine`] if the engine fails.
    pub fn start(self, erase: &[RegionId]) -> LocalBoxFuture<'_, Result<Rc<Shard>, OpenError>> {
        Box::pin(async move {
            let Opened { shard, log, corruption, .. } = self;
            let engine_failed = |error: EngineError| OpenError::Engine { shard: shard.id, why: error.to_string() };
            let mut batch = shard.engine.batch();
            let removed: Vec<PeerState> =
                erase.iter().filter_map(|region| shard.peers.borrow_mut().remove(region)).collect();
            if corruption.is_some() {
                executor::spawn_local(executor::Class::Raft, shard.clone().run(log));
                return Ok(shard);
            }
            if !removed.is_empty() {
                // As after a migration, the engine must be flushed before the log drops the entries.
                let engine = shard.engine.clone();
                retry_on_no_space(move || engine.flush()).await.map_err(engine_failed)?;
                for peer in &removed {
                    let record = removal_record(shard.next_event(), LifecycleKind::MigratedOut, &peer.meta);
                    log.append(record).map_err(|error| log_failed(shard.id, &error))?;
                }
                log.commit().await.map_err(|error| log_failed(shard.id, &error))?;
                put_event(&mut batch, shard.last_event.get());
            }
            removed.iter().for_each(|peer| peer.meta.erase(&mut batch));
            erase_gaps(&shard, &mut batch);
            if batch.count() > 0 {
                let engine = shard.engine.clone();
                let write = move || engine.write(batch, WriteMode::Blocking);
                let written = executor::blocking(executor::Class::Background, write).await;
                written.map_err(|error| engine_failed(error.into()))?;
                // Without a flush, a replay of the erased peers' entries would bring their data back.
                let engine = shard.engine.clone();
                retry_on_no_space(move || engine.flush()).await.map_err(engine_failed)?;
            }
            let regions: Vec<RegionId> = shard.peers.borrow().keys().copied().collect();
            executor::spawn_local(executor::Class::Raft, shard.clone().run(log));
            executor::spawn_local(executor::Class::Background, shard.clone().collect_garbage());
            executor::spawn_local(executor::Class::Background, shard.clone().run_maintenance());
            executor::spawn_local(executor::Class::Background, shard.clone().watch_engine());
            executor::spawn_local(executor::Class::Background, shard.clone().run_scrub());
            for region in regions {
                shard.push(Input::Activate(region));
            }
            Ok(shard)
        })
    }
}

/// Deletes data outside all regions, which an incomplete migration leaves behind.
fn erase_gaps(shard: &Shard, batch: &mut EncodedBatch) {
    let snapshot = shard.engine.snapshot();
    for (start, end) in shard.gaps() {
        for cf in Cf::DATA {
            // A corrupt SST must not keep the shard from starting.
            if !matches!(snapshot.iter(cf, &start, &end, Tier::Disk, false).first(), Ok(None)) {
                batch.delete_range(cf, &start, &end);
            }
        }
    }
}

/// A peer's durable state during recovery, before it has a Raft node.
struct RecoveringPeer {
    meta: PeerMeta,
    entries: VecDeque<Entry>,
    hard_state: HardState,
    is_corrupt: bool,
}

impl RecoveringPeer {
    fn new(meta: PeerMeta, logged: Option<RecoveredPeer>) -> RecoveringPeer {
        let mut hard_state = HardState { term: meta.applied_term, vote: 0, commit: meta.applied_index };
        let mut entries = VecDeque::new();
        let mut is_corrupt = false;
        if let Some(logged) = logged.filter(|logged| logged.peer == meta.peer_id()) {
            if let Some(state) = logged.hard_state {
                hard_state.term = hard_state.term.max(state.term);
                hard_state.vote = state.vote;
                hard_state.commit = hard_state.commit.max(state.commit);
            }
            is_corrupt = logged.is_corrupt;
            entries = decode_entries(logged.entries).filter(|entry| entry.index > meta.applied_index).collect();
        }
        if entries.front().is_some_and(|first| first.index != meta.applied_index + 1) {
            is_corrupt = true;
            entries.clear();
        }
        RecoveringPeer { meta, entries, hard_state, is_corrupt }
    }

    /// Caps `index` below the first split, merge or removal of this peer. Such an entry has no lifecycle record yet, so
    /// recovery must not replay it: Raft commits it again, and the Raft loop logs the record first.
    fn before_event(&self, index: u64) -> u64 {
        let is_event = |entry: &&Entry| is_split_or_merge(entry) || removes_self(&self.meta, entry);
        let event = self.entries.iter().take_while(|entry| entry.index <= index).find(is_event);
        event.map_or(index, |entry| entry.index - 1)
    }
}

/// Replay yields to the core's other tasks after this many bytes.
const SLICE_BYTES: usize = 1 << 20;

struct Replay<'a> {
    shard: ShardId,
    store: StoreId,
    engine: &'a Engine,
    snap_dir: &'a Path,
    peers: BTreeMap<RegionId, RecoveringPeer>,
    tombstones: Tombstones,
    logged: BTreeMap<RegionId, RecoveredPeer>,
    /// The last event that restarts each region's log. The logged entries belong to the peer that it created.
    last_starts: BTreeMap<RegionId, u64>,
    /// The last event whose effects are in the engine.
    last_event: u64,
    replayed: u64,
    batch: EncodedBatch,
    /// See [`ShardConfig::replay_batch_bytes`].
    batch_bytes: usize,
    /// The previous batch's write, which may still be running on the blocking pool.
    writing: Option<executor::Task<Result<(), String>>>,
    /// Size of `batch` at the last yield.
    yielded_at: usize,
    /// The log has lost durable records.
    is_corrupt: bool,
    /// Replay everything readable and discard the rest. See [`accept`].
    accepting: bool,
    /// See [`Acceptance::shared`].
    shared: Vec<(Bytes, Bytes)>,
    injected_bug: Option<InjectedBug>,
}

/// Opens shard `id` of `store` on `engine`, with its log in `log_dir` and its snapshot SSTs in `snap_dir`.
///
/// A corrupt log leaves the shard unmodified, with the engine's peers closed. See [`inspect_corruption`].
///
/// # Errors
/// See [`OpenError`].
#[allow(clippy::too_many_arguments, reason = "the parts of a shard, passed once")]
pub fn open<'a>(
    id: ShardId,
    store: StoreId,
    engine: Engine,
    log_dir: &'a Path,
    snap_dir: &'a Path,
    config: ShardConfig,
    log_config: LogConfig,
    outlet: Rc<dyn Outlet>,
    seed: u64,
) -> LocalBoxFuture<'a, Result<Opened, OpenError>> {
    Box::pin(async move {
        let Loaded { log, mut replay, lifecycle, last_logged, corruption } =
            load_shard(id, store, &engine, log_dir, snap_dir, log_config, config.injected_bug).await?;
        replay.batch_bytes = config.replay_batch_bytes;
        if corruption.is_none() {
            replay.run(lifecycle).await?;
            remove_snapshot_ssts(id, &engine, snap_dir).await?;
        }
        let Replay { peers, tombstones, last_event, replayed, logged, .. } = replay;
        let lost = match corruption {
            Some(_) => logged.iter().map(|(region, peer)| (*region, peer.peer)).collect(),
            None => Vec::new(),
        };
        let claims = peers.values().map(|peer| claim(id, &peer.meta)).collect();
        let mut restored = BTreeMap::new();
        for (region, peer) in peers {
            let peer = RecoveringPeer { is_corrupt: peer.is_corrupt || corruption.is_some(), ..peer };
            let peer = restore_peer(peer, &config, seed)
                .map_err(|error| OpenError::Inconsistent { shard: id, why: format!("region {region}: {error}") })?;
            restored.insert(region, peer);
        }
        let rows = RowCache::new(config.row_cache_bytes, config.versioned_raw_keys, seed);
        let shard = Rc::new(Shard {
            id,
            store,
            repairs: Repairs::new(engine.corruption()),
            engine,
            config,
            snap_dir: snap_dir.to_owned(),
            metrics: ShardMetrics::default(),
            peers: RefCell::new(restored),
            tombstones: RefCell::new(tombstones.clone()),
            incoming_ranges: RefCell::default(),
            full_stores: RefCell::default(),
            tick_pending: Cell::default(),
            log_busy_since: Cell::default(),
            log_busy_ticks: Cell::default(),
            stalled: Cell::default(),
            inbox: RefCell::new(VecDeque::new()),
            inbox_bytes: Cell::new(0),
            rows: RefCell::new(rows),
            cached_snapshot: RefCell::default(),
            is_ingesting: Cell::new(false),
            wake: executor::Notify::new(),
            outlet,
            gc_worker: Default::default(),
            maintenance: Default::default(),
            flow: Default::default(),
            scrub_wake: executor::Notify::new(),
            watchers: Default::default(),
            last_event: Cell::new(last_event.max(last_logged)),
            is_log_corrupt: corruption.is_some(),
            snapshots_sending: Cell::new(0),
            closing: Cell::new(false),
            finished: Cell::new(false),
            seed,
        });
        Ok(Opened { shard, claims, tombstones, corruption, lost, replayed, log })
    })
}

/// A shard's state before replay.
struct Loaded<'a> {
    log: RaftLog,
    replay: Replay<'a>,
    /// The logged events that the engine may not contain.
    lifecycle: Vec<Lifecycle>,
    /// The highest event number in the log.
    last_logged: u64,
    corruption: Option<LogCorruption>,
}

/// Reads the engine's peers and opens the log.
async fn load_shard<'a>(
    id: ShardId,
    store: StoreId,
    engine: &'a Engine,
    log_dir: &Path,
    snap_dir: &'a Path,
    log_config: LogConfig,
    injected_bug: Option<InjectedBug>,
) -> Result<Loaded<'a>, OpenError> {
    let Stored { metas, tombstones, last_event } = {
        let engine = engine.clone();
        executor::blocking(executor::Class::Background, move || load(&engine, store))
            .await
            .map_err(|why| OpenError::Engine { shard: id, why })?
    };
    let state = EngineState {
        peers: metas.iter().map(|meta| (meta.region_id(), (meta.peer_id(), meta.applied_index))).collect(),
        last_event,
    };
    let (log, recovered) =
        RaftLog::open(log_dir, id, log_config, &state).await.map_err(|error| log_failed(id, &error))?;
    let Recovered { peers: mut logged, lifecycle, last_event: last_logged, corruption, .. } = recovered;
    if injected_bug == Some(InjectedBug::ForgetTail) {
        for peer in logged.values_mut() {
            peer.entries.pop();
            let last = peer.first_index + peer.entries.len() as u64 - 1;
            peer.hard_state.iter_mut().for_each(|state| state.commit = state.commit.min(last));
        }
    }
    let mut replay = Replay {
        shard: id,
        store,
        engine,
        snap_dir,
        peers: BTreeMap::new(),
        tombstones,
        logged,
        last_starts: last_log_starts(&lifecycle),
        last_event,
        replayed: 0,
        batch: engine.batch(),
        batch_bytes: ShardConfig::default().replay_batch_bytes,
        writing: None,
        yielded_at: 0,
        is_corrupt: corruption.is_some(),
        accepting: false,
        shared: Vec::new(),
        injected_bug,
    };
    for meta in metas {
        let recovering = replay.attach_log(meta, 0);
        replay.peers.insert(recovering.meta.region_id(), recovering);
    }
    Ok(Loaded { log, replay, lifecycle, last_logged, corruption })
}

fn log_failed(shard: ShardId, error: &dyn std::fmt::Display) -> OpenError {
    OpenError::Log { shard, why: error.to_string() }
}

/// Returns the last event that restarts each region's log.
fn last_log_starts(lifecycle: &[Lifecycle]) -> BTreeMap<RegionId, u64> {
    let effects = lifecycle.iter().flat_map(|event| event.effects.iter().map(|effect| (event.event, effect)));
    effects
        .filter_map(|(event, effect)| match effect {
            LogEffect::Start { region, .. } => Some((*region, event)),
            LogEffect::End { .. } => None,
        })
        .collect()
}

/// Removes leftover snapshot SSTs. After the replay, every ingestion that needed them is durable.
async fn remove_snapshot_ssts(shard: ShardId, engine: &Engine, dir: &Path) -> Result<(), OpenError> {
    let (engine, dir) = (engine.clone(), dir.to_owned());
    let work = move || engine.external_ssts(&dir)?.iter().try_for_each(|sst| engine.remove_external_sst(sst));
    executor::blocking(executor::Class::Background, work)
        .await
        .map_err(|error: EngineError| OpenError::Engine { shard, why: error.to_string() })
}

fn claim(shard: ShardId, meta: &PeerMeta) -> Claim {
    Claim {
        region: meta.region_id(),
        peer: meta.peer_id(),
        placement: Placement {
            shard,
            migration_number: meta.migration_number,
            version: meta.version(),
            start: meta.region.start_key.to_vec(),
            end: meta.region.end_key.to_vec(),
            bytes: meta.approximate_bytes,
        },
    }
}

/// Creates the Raft node of a recovered peer. Raft commits the entries that were not replayed again.
fn restore_peer(recovering: RecoveringPeer, config: &ShardConfig, seed: u64) -> Result<PeerState, InitError> {
    let RecoveringPeer { meta, entries, hard_state, is_corrupt } = recovering;
    let applied = LogPosition { index: meta.applied_index, term: meta.applied_term };
    let mut init = PeerInit {
        seed,
        hard_state,
        truncated: applied,
        applied,
        entries: entries.into(),
        quiet_ticks: no_vote_ticks(config),
        ..PeerInit::first((*meta.region).clone(), meta.peer)
    };
    if is_corrupt {
        // A corrupt peer keeps only its term and vote.
        init.entries.clear();
        init.hard_state.commit = meta.applied_index;
    }
    let raft = raftstore::Peer::new(init, &config.raft)?;
    Ok(PeerState::new(meta, raft, if is_corrupt { Phase::Corrupt } else { Phase::Serving }))
}

/// Decodes logged entries into Raft entries.
pub(crate) fn decode_entries(logged: Vec<LogEntry>) -> impl Iterator<Item = Entry> {
    logged.into_iter().map(|entry| Entry::decode(entry.data).expect("a record with a valid checksum holds an entry"))
}

/// The contents of the Raft CF.
pub(crate) struct Stored {
    pub(crate) metas: Vec<PeerMeta>,
    tombstones: Tombstones,
    last_event: u64,
}

/// Reads all peers, the tombstones and the last event number from the Raft CF.
pub(crate) fn load(engine: &Engine, store: StoreId) -> Result<Stored, String> {
    let snapshot = engine.snapshot();
    let get = |key: &[u8]| snapshot.get(Cf::Raft, key, Tier::Disk).map_err(|error| error.to_string());
    let last_event = match get(SHARD_STATE_KEY)? {
        Some(bytes) => ShardState::decode(bytes).map_err(|error| error.to_string())?.last_event,
        None => 0,
    };
    let mut metas = Vec::new();
    let mut tombstones = Tombstones::new();
    let mut iter = snapshot.iter(Cf::Raft, &[0x01, 0x03], &[0x01, 0x04], Tier::Disk, false);
    let mut at = iter.seek(&[0x01, 0x03]).map_err(|error| error.to_string())?;
    while let Some((key, value)) = at {
        if let Some(region) = base::keys::decode_region_state(key) {
            let state = raft_serverpb::RegionLocalState::decode(value).map_err(|error| error.to_string())?;
            if state.state() == raft_serverpb::PeerState::Tombstone {
                let destroyed = state.region.and_then(|region| PeerMeta::initial(region, store));
                let peer = destroyed.ok_or("a tombstone has no peer on this store")?.peer_id();
                let extra = get(&peer_extra_key(region))?.map(PeerExtra::decode);
                let extra = extra.transpose().map_err(|error| error.to_string())?;
                let target = state.merge_state.and_then(|merge| merge.target);
                let merged = extra.zip(target).map(|(extra, target)| merged_away(extra.began_version, &target));
                tombstones.insert(region, Tombstone { peer, merged });
                at = iter.next().map_err(|error| error.to_string())?;
                continue;
            }
            let applied = get(&base::keys::apply_state(region))?.ok_or("a region has no apply state")?;
            let extra = get(&peer_extra_key(region))?.unwrap_or_default();
            metas.push(load_meta(state, &applied, &extra, store)?);
        }
        at = iter.next().map_err(|error| error.to_string())?;
    }
    Ok(Stored { metas, tombstones, last_event })
}

fn load_meta(
    state: raft_serverpb::RegionLocalState,
    applied: &[u8],
    extra: &[u8],
    store: StoreId,
) -> Result<PeerMeta, String> {
    let region = state.region.ok_or("a region state has no region")?;
    let merge = state.merge_state;
    let ApplyExtra { apply_hash, stats } = ApplyExtra::decode(applied).map_err(|error| error.to_string())?;
    let applied = raft_serverpb::RaftApplyState::decode(applied).map_err(|error| error.to_string())?;
    let extra = PeerExtra::decode(extra).map_err(|error| error.to_string())?;
    let mut meta = PeerMeta::initial(region, store).ok_or("a region has no peer on this store")?;
    meta.applied_index = applied.applied_index;
    meta.applied_term = applied.commit_term;
    meta.apply_hash = ApplyHash::from_record(apply_hash, meta.region_id(), applied.applied_index);
    meta.migration_number = extra.migration_number;
    meta.approximate_bytes = extra.approximate_bytes;
    meta.approximate_keys = extra.approximate_keys;
    if let Some(stats) = &stats {
        meta.load_stats(stats);
    }
    meta.merge = merge;
    if extra.began_version > 0 {
        meta.began_version = extra.began_version;
    }
    Ok(meta)
}

impl Replay<'_> {
    async fn run(&mut self, lifecycle: Vec<Lifecycle>) -> Result<(), OpenError> {
        for event in lifecycle {
            if event.event <= self.last_event {
                continue;
            }
            if self.injected_bug == Some(InjectedBug::ForgetSplit) && event.kind == LifecycleKind::Split {
                continue;
            }
            self.replay_event(event).await?;
        }
        if self.accepting {
            self.apply_remaining().await?;
        }
        let regions: Vec<RegionId> = self.peers.keys().copied().collect();
        for region in regions {
            let committed = self.peers.get(&region).map_or(0, |peer| peer.before_event(peer.hard_state.commit));
            self.replay_through(region, committed, 0).await?;
        }
        self.write().await?;
        self.wait_for_write().await
    }

    /// Pairs `meta`, as of `event` (0 for the engine's state), with its log, unless a later event restarts that log.
    fn attach_log(&mut self, meta: PeerMeta, event: u64) -> RecoveringPeer {
        let region = meta.region_id();
        let later = self.last_starts.get(&region).is_some_and(|last| *last > event);
        let logged = if later { None } else { self.logged.remove(&region) };
        RecoveringPeer::new(meta, logged)
    }

    async fn replay_event(&mut self, event: Lifecycle) -> Result<(), OpenError> {
        let Lifecycle { event: number, region, peer, kind, payload, .. } = event;
        match kind {
            LifecycleKind::Split => {
                let record: SplitRecord = self.decode(payload)?;
                self.replay_through(region, record.index, number).await?;
                if self.accepting {
                    self.force_split(region, record, number);
                }
            }
            LifecycleKind::MigratedOut | LifecycleKind::Destroyed => {
                let record: EndRecord = self.decode(payload)?;
                self.replay_through(region, record.applied_index, 0).await?;
                self.remove_peer(region, peer, kind);
            }
            LifecycleKind::MigratedIn => {
                let record: PeerRecord = self.decode(payload)?;
                self.create_peer(&record, region, peer, number)?;
            }
            LifecycleKind::Created => {
                let record: PeerRecord = self.decode(payload)?;
                if let Some(region) = &record.region {
                    super::meta::erase_range(&mut self.batch, &region.start_key, &region.end_key);
                }
                self.create_peer(&record, region, peer, number)?;
            }
            LifecycleKind::Applying => {
                let record: ApplyingRecord = self.decode(payload)?;
                let peer_record =
                    record.peer.clone().ok_or_else(|| self.inconsistent("a snapshot record has no peer"))?;
                self.redo_ingest(&record, &peer_record).await?;
                self.create_peer(&peer_record, region, peer, number)?;
                put_event(&mut self.batch, number);
                self.write().await?;
                if !record.files.is_empty() {
                    // The SSTs are removed after the replay.
                    self.flush().await?;
                }
            }
            LifecycleKind::Applied => {}
            LifecycleKind::CommitMerge => {
                let record: MergeRecord = self.decode(payload)?;
                self.merge(region, &record).await?;
            }
            other => {
                return Err(self.inconsistent(&format!("unsupported lifecycle event {other:?} of a later version")));
            }
        }
        self.last_event = self.last_event.max(number);
        put_event(&mut self.batch, self.last_event);
        self.write().await
    }

    /// Replays a merge. The engine was flushed before its record, so it holds both regions up to the merge.
    async fn merge(&mut self, target: RegionId, record: &MergeRecord) -> Result<(), OpenError> {
        self.replay_through(target, record.index.saturating_sub(1), 0).await?;
        let source = RegionId(record.source);
        let removed = self.peers.remove(&source).filter(|removed| removed.meta.peer.id == record.source_peer);
        let mut tombstone = Tombstone::of(PeerId(record.source_peer));
        let Some(mut peer) = self.peers.remove(&target) else {
            merge_tombstones(&mut self.tombstones, &Tombstones::from([(source, tombstone)]));
            return Ok(());
        };
        tombstone.merged = removed.as_ref().map(|removed| merged_away(removed.meta.began_version, &peer.meta.region));
        merge_tombstones(&mut self.tombstones, &Tombstones::from([(source, tombstone)]));
        peer.entries.retain(|entry| entry.index > record.index);
        apply_merge(&mut peer.meta, removed.as_ref().map(|removed| &removed.meta), record, &mut self.batch)
            .map_err(|why| self.inconsistent(&why))?;
        peer.hard_state.commit = peer.hard_state.commit.max(record.index);
        self.peers.insert(target, peer);
        Ok(())
    }

    /// Erases a peer that was destroyed or has migrated away.
    fn remove_peer(&mut self, region: RegionId, peer: PeerId, kind: LifecycleKind) {
        if self.injected_bug == Some(InjectedBug::ReplayPastEnd) {
            return;
        }
        let removed = self.peers.remove(&region);
        if self.injected_bug == Some(InjectedBug::EndKeepsData) {
            return;
        }
        if kind == LifecycleKind::Destroyed {
            if let Some(removed) = removed {
                removed.meta.destroy(&mut self.batch);
            }
            self.tombstones.insert(region, Tombstone::of(peer));
        } else if let Some(removed) = removed {
            removed.meta.erase(&mut self.batch);
        }
    }

    fn create_peer(
        &mut self,
        record: &PeerRecord,
        region: RegionId,
        peer: PeerId,
        event: u64,
    ) -> Result<(), OpenError> {
        let meta = meta_from_record(record, self.store)
            .ok_or_else(|| self.inconsistent("a peer record has no peer on this store"))?;
        if meta.peer_id() != peer || meta.region_id() != region {
            return Err(self.inconsistent("a peer record and its event name different peers"));
        }
        if self.accepting {
            self.erase_overlapping(region, &meta.region.start_key, &meta.region.end_key);
        }
        meta.put_all(&mut self.batch);
        let recovering = self.attach_log(meta, event);
        self.peers.insert(region, recovering);
        Ok(())
    }

    /// Redoes an `Applying` record: clears the range and loads the data again.
    async fn redo_ingest(&mut self, record: &ApplyingRecord, peer_record: &PeerRecord) -> Result<(), OpenError> {
        self.write().await?;
        self.wait_for_write().await?;
        if self.injected_bug == Some(InjectedBug::NoRedo) {
            return Ok(());
        }
        let region = peer_record.region.clone().unwrap_or_default();
        let replaced = self.peers.get(&RegionId(region.id)).map(|peer| range_of(&peer.meta));
        let ranges: Vec<_> = replaced.into_iter().chain([(region.start_key, region.end_key)]).collect();
        if record.files.is_empty() {
            return write_snapshot_pairs(&mut self.batch, &ranges, &record.pairs)
                .map_err(|why| self.inconsistent(&why));
        }
        let ingested = ingest_files(self.engine, self.snap_dir, &record.files, ranges, true).await;
        ingested.map_err(|error| self.engine_failed(error.to_string()))
    }

    /// Applies the entries of `region` up to `index` that the engine lacks. A split among them belongs to `event`:
    /// earlier events have replayed theirs, and a split without a record is left to Raft.
    async fn replay_through(&mut self, region: RegionId, index: u64, event: u64) -> Result<(), OpenError> {
        let replayed = self.replayed;
        while let Some(peer) = self.peers.get_mut(&region) {
            if peer.meta.applied_index >= index {
                break;
            }
            let Some(entry) = peer.entries.pop_front() else {
                if self.is_corrupt || peer.is_corrupt {
                    peer.is_corrupt = true;
                    break;
                }
                return Err(self.inconsistent(&format!("entry before {index} of region {region} is missing")));
            };
            let meta = &mut peer.meta;
            let effect = apply_entry(meta, &entry, &mut self.batch);
            self.replayed += 1;
            match effect.outcome {
                Outcome::Split(regions) => {
                    let children = apply_split(meta, regions, self.store, &mut self.batch);
                    self.add_children(children, event);
                }
                Outcome::ConfChange { region, .. } => apply_conf_change(meta, region, &mut self.batch),
                Outcome::Merging { region, merge } => apply_merge_state(meta, region, merge, &mut self.batch),
                Outcome::Flashback(region) => apply_flashback(meta, region, &mut self.batch),
                Outcome::Done | Outcome::Hash { .. } | Outcome::Refused(_) => {}
            }
            if self.batch.data_bytes() > self.batch_bytes {
                self.put_applied(region);
                self.write().await?;
            }
            if self.batch.data_bytes() > self.yielded_at + SLICE_BYTES {
                self.yielded_at = self.batch.data_bytes();
                executor::yield_now().await;
            }
        }
        if self.replayed > replayed {
            self.put_applied(region);
        }
        Ok(())
    }

    /// Adds the apply state of `region` to the batch that holds its data.
    fn put_applied(&mut self, region: RegionId) {
        if let Some(peer) = self.peers.get(&region) {
            peer.meta.put_applied(&mut self.batch);
        }
    }

    /// Adds the children of the split `event`.
    fn add_children(&mut self, children: Vec<PeerMeta>, event: u64) {
        for child in children {
            let child = self.attach_log(child, event);
            self.peers.insert(child.meta.region_id(), child);
        }
    }

    /// Starts writing the batch on the blocking pool after the previous one. Replay fills the next batch meanwhile.
    async fn write(&mut self) -> Result<(), OpenError> {
        let batch = std::mem::replace(&mut self.batch, self.engine.batch());
        self.yielded_at = 0;
        if batch.count() == 0 {
            return Ok(());
        }
        self.wait_for_write().await?;
        let engine = self.engine.clone();
        let work = move || {
            let ordered = sort_batch(&batch);
            drop(batch);
            engine.write(ordered, WriteMode::Blocking).map_err(|error| error.to_string())
        };
        let writing = executor::blocking(executor::Class::Background, work);
        self.writing = Some(executor::spawn_local(executor::Class::Background, writing));
        Ok(())
    }

    /// Waits for the running write.
    async fn wait_for_write(&mut self) -> Result<(), OpenError> {
        match self.writing.take() {
            Some(writing) => writing.await.map_err(|why| self.engine_failed(why)),
            None => Ok(()),
        }
    }

    async fn flush(&mut self) -> Result<(), OpenError> {
        self.wait_for_write().await?;
        let engine = self.engine.clone();
        retry_on_no_space(move || engine.flush()).await.map_err(|error| self.engine_failed(error.to_string()))
    }

    fn decode<M: prost::Message + Default>(&self, payload: bytes::Bytes) -> Result<M, OpenError> {
        M::decode(payload).map_err(|error| self.inconsistent(&format!("lifecycle record: {error}")))
    }

    fn inconsistent(&self, why: &str) -> OpenError {
        OpenError::Inconsistent { shard: self.shard, why: why.into() }
    }

    fn engine_failed(&self, why: String) -> OpenError {
        OpenError::Engine { shard: self.shard, why }
    }
}
