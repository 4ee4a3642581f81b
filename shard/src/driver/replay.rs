//! Replays the Raft log on top of the engine's durable state.
//!
//! That state is a prefix of the shard's apply order. Recovery replays the missing lifecycle events in order, each
//! after its region's entries up to that event. A split therefore precedes its children's entries, a peer is destroyed
//! before its range is reused, and none of its later entries is replayed. The remaining entries are replayed if
//! committed, and otherwise left to Raft. Recovery can be interrupted at any point and run again.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use base::{PeerId, RegionId, ShardId, StoreId};
use bytes::Bytes;
use engine::{EncodedBatch, Engine, WriteMode, sort_batch};
use mvcc::Cf;
use raftlog::{
    EngineState, Lifecycle, LifecycleKind, LogConfig, LogCorruption, LogEffect, RaftLog, Recovered, RecoveredPeer,
};
use raftstore::command::Command;
use raftstore::eraftpb::{Entry, HardState};

use crate::apply::{
    Outcome, RaftCfContents, apply_conf_change, apply_entry, apply_flashback, apply_merge, apply_merge_state,
    apply_split, committed_import, is_split_or_merge, load, load_copy_stamp, removes_self,
};
use crate::driver::overtake::skip_unlogged;
use crate::peer::{PeerMeta, erase_range, meta_from_record, range_of};
use crate::raft::retry_on_no_space;
use crate::snapshot::install::{ingest_files, write_snapshot_pairs};
use crate::types::range_deletes;
use crate::types::{
    ApplyingRecord, InjectedBug, MergeRecord, PeerRecord, RemovalRecord, ShardConfig, SplitRecord, Tombstone,
    Tombstones, copy_key, decode_entries, merge_tombstones, merged_away, put_event,
};

/// Why a shard could not be opened.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "some field names say it all")]
pub enum OpenError {
    /// The engine could not be read or written.
    #[error("engine of shard {shard}: {why}")]
    Engine { shard: ShardId, why: String },
    /// The log could not be opened.
    #[error("raft log of shard {shard}: {why}")]
    Log { shard: ShardId, why: String },
    /// The engine and the log contradict each other.
    #[error("shard {shard} is inconsistent: {why}")]
    Inconsistent { shard: ShardId, why: String },
}

pub(crate) fn open_failed(shard: ShardId, error: &dyn std::fmt::Display) -> OpenError {
    OpenError::Log { shard, why: error.to_string() }
}

fn older_engine(shard: ShardId, lacks: &str) -> OpenError {
    let why =
        format!("its engine is an older copy: it lacks {lacks}; put back the current files, or replace this store");
    OpenError::Inconsistent { shard, why }
}

/// Replay yields to the core's other tasks after this many bytes.
const SLICE_BYTES: usize = 1 << 20;

/// A peer's durable state during recovery, before it has a Raft node.
pub(crate) struct RecoveringPeer {
    pub(super) meta: PeerMeta,
    pub(super) entries: VecDeque<Entry>,
    pub(super) hard_state: HardState,
    pub(super) is_corrupt: bool,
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

    /// Returns `index`, or the index before the first split, merge or import up to `index`. Such a split or merge has
    /// no lifecycle record yet, so recovery must not replay it: Raft commits it again, and the Raft loop logs the
    /// record first. Imports are left to the Raft loop too.
    fn before_event(&self, index: u64) -> u64 {
        let is_event = |entry: &&Entry| is_split_or_merge(entry) || Command::is_ingest(entry);
        let event = self.entries.iter().take_while(|entry| entry.index <= index).find(is_event);
        event.map_or(index, |entry| entry.index - 1)
    }
}

/// A shard's state before replay.
pub(crate) struct Loaded<'a> {
    pub(super) log: RaftLog,
    pub(super) replay: Replay<'a>,
    /// The logged events that the engine may not contain.
    pub(super) lifecycle: Vec<Lifecycle>,
    /// The highest event number in the log.
    pub(super) last_logged: u64,
    pub(super) corruption: Option<LogCorruption>,
    /// The engine's mark that it may be ahead of the log.
    pub(super) ahead_of: Option<u64>,
}

/// Reads the engine's peers and opens the log.
pub(crate) async fn load_shard<'a>(
    id: ShardId,
    store: StoreId,
    engine: &'a Engine,
    log_dir: &Path,
    snap_dir: &'a Path,
    log_config: LogConfig,
    injected_bug: Option<InjectedBug>,
) -> Result<Loaded<'a>, OpenError> {
    let RaftCfContents { metas, tombstones, last_event, ahead_of } = {
        let engine = engine.clone();
        executor::blocking(executor::Class::Background, move || load(&engine, store))
            .await
            .map_err(|why| OpenError::Engine { shard: id, why: why.to_string() })?
    };
    let state = EngineState {
        peers: metas.iter().map(|meta| (meta.region_id(), (meta.peer_id(), meta.applied_index))).collect(),
        last_event,
        ahead_of,
    };
    let (log, recovered) =
        RaftLog::open(log_dir, id, log_config, &state).await.map_err(|error| open_failed(id, &error))?;
    let Recovered { peers: mut logged, lifecycle, last_event: last_logged, corruption, .. } = recovered;
    let last_starts = last_log_starts(&lifecycle);
    if let Some(region) = find_outdated(&state, &logged, &last_starts) {
        return Err(older_engine(id, &format!("entries of region {region} that the log has dropped")));
    }
    if ahead_of.is_some() && corruption.is_none() {
        skip_unlogged(&log, &metas).map_err(|error| open_failed(id, &error))?;
    }
    if injected_bug == Some(InjectedBug::RecoveryDropsLastEntry) {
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
        last_starts,
        last_event,
        replayed: 0,
        batch: engine.batch(),
        batch_bytes: ShardConfig::default().replay_batch_bytes,
        writing: None,
        yielded_at: 0,
        is_corrupt: corruption.is_some(),
        discards_unreadable: false,
        shared: Vec::new(),
        injected_bug,
    };
    for meta in metas {
        let recovering = replay.attach_log(meta, 0);
        replay.peers.insert(recovering.meta.region_id(), recovering);
    }
    Ok(Loaded { log, replay, lifecycle, last_logged, corruption, ahead_of })
}

/// Returns a region that neither the engine nor the log can restore. The log drops only what the engine has flushed, or
/// what an event has replaced.
fn find_outdated(
    engine: &EngineState,
    logged: &BTreeMap<RegionId, RecoveredPeer>,
    last_starts: &BTreeMap<RegionId, LogStart>,
) -> Option<RegionId> {
    logged.iter().find_map(|(region, log)| {
        let applied = engine.peers.get(region).filter(|(peer, _)| *peer == log.peer).map_or(0, |(_, index)| *index);
        let restored = applied.max(last_starts.get(region).map_or(0, |start| start.index));
        (restored < log.truncated.index && !log.is_corrupt).then_some(*region)
    })
}

/// An event that restarts a region's log after `index`.
pub(super) struct LogStart {
    event: u64,
    index: u64,
}

/// Returns the last event that restarts each region's log.
fn last_log_starts(lifecycle: &[Lifecycle]) -> BTreeMap<RegionId, LogStart> {
    let effects = lifecycle.iter().flat_map(|event| event.effects.iter().map(|effect| (event.event, effect)));
    effects
        .filter_map(|(event, effect)| match effect {
            LogEffect::Start { region, truncated, .. } => Some((*region, LogStart { event, index: truncated.index })),
            LogEffect::End { .. } => None,
        })
        .collect()
}

/// The state of a shard while its log is replayed.
pub(crate) struct Replay<'a> {
    pub(super) shard: ShardId,
    pub(super) store: StoreId,
    pub(super) engine: &'a Engine,
    pub(super) snap_dir: &'a Path,
    pub(super) peers: BTreeMap<RegionId, RecoveringPeer>,
    pub(super) tombstones: Tombstones,
    /// What the log holds for each region, until `attach_log` gives it to the region's peer.
    pub(super) logged: BTreeMap<RegionId, RecoveredPeer>,
    /// The last event that restarts each region's log. The logged entries belong to the peer that it created.
    pub(super) last_starts: BTreeMap<RegionId, LogStart>,
    /// The last event whose effects are in the engine.
    pub(super) last_event: u64,
    /// The number of replayed entries.
    pub(super) replayed: u64,
    pub(super) batch: EncodedBatch,
    /// See [`ShardConfig::replay_batch_bytes`].
    pub(super) batch_bytes: usize,
    /// The previous batch's write, which may still be running on the blocking pool.
    pub(super) writing: Option<executor::Task<Result<(), engine::WriteError>>>,
    /// Size of `batch` at the last yield.
    pub(super) yielded_at: usize,
    /// The log has lost durable records.
    pub(super) is_corrupt: bool,
    /// Replay everything readable and discard the rest. See `log_repair`.
    pub(super) discards_unreadable: bool,
    /// See [`crate::RepairContext::shared`].
    pub(super) shared: Vec<(Bytes, Bytes)>,
    pub(super) injected_bug: Option<InjectedBug>,
}

impl Replay<'_> {
    /// Replays the lifecycle events that the engine lacks, and then each peer's remaining committed entries.
    pub(super) async fn run(&mut self, lifecycle: Vec<Lifecycle>) -> Result<(), OpenError> {
        for event in lifecycle {
            if event.event <= self.last_event {
                continue;
            }
            if self.injected_bug == Some(InjectedBug::RecoverySkipsSplit) && event.kind == LifecycleKind::Split {
                continue;
            }
            self.replay_event(event).await?;
        }
        if self.discards_unreadable {
            self.apply_remaining().await?;
        }
        let regions: Vec<RegionId> = self.peers.keys().copied().collect();
        for region in regions {
            let committed = self.peers.get(&region).map_or(0, |peer| peer.before_event(peer.hard_state.commit));
            self.replay_through(region, committed, None).await?;
        }
        self.write().await?;
        self.wait_for_write().await
    }

    /// Pairs `meta`, as of `event` (0 for the engine's state), with its log, unless a later event restarts that log.
    fn attach_log(&mut self, meta: PeerMeta, event: u64) -> RecoveringPeer {
        let region = meta.region_id();
        let later = self.last_starts.get(&region).is_some_and(|last| last.event > event);
        let logged = if later { None } else { self.logged.remove(&region) };
        RecoveringPeer::new(meta, logged)
    }

    /// Redoes one lifecycle event, and writes its effects together with its number.
    async fn replay_event(&mut self, event: Lifecycle) -> Result<(), OpenError> {
        let Lifecycle { event: number, region, peer, kind, payload, .. } = event;
        match kind {
            LifecycleKind::Split => {
                let record: SplitRecord = self.decode(payload)?;
                self.replay_through(region, record.index, Some((number, &record))).await?;
                self.attach_child_logs(&record, number);
                if self.discards_unreadable {
                    self.force_split(region, record, number);
                }
            }
            LifecycleKind::MigratedOut | LifecycleKind::Destroyed => {
                let record: RemovalRecord = self.decode(payload)?;
                self.replay_through(region, record.applied_index, None).await?;
                self.remove_peer(region, peer, kind);
            }
            LifecycleKind::MigratedIn => {
                let record: PeerRecord = self.decode(payload)?;
                self.check_copy(region, record.copy_stamp).await?;
                self.create_peer(&record, region, peer, number)?;
            }
            LifecycleKind::Created => {
                let record: PeerRecord = self.decode(payload)?;
                if let Some(region) = &record.region {
                    erase_range(&mut self.batch, &region.start_key, &region.end_key);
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

    /// Checks that the engine has the data of a region that has migrated in, which it flushed with `stamp`.
    async fn check_copy(&mut self, region: RegionId, stamp: u64) -> Result<(), OpenError> {
        if stamp == 0 || self.accepts_older_engine() {
            return Ok(());
        }
        let engine = self.engine.clone();
        let stored = executor::blocking(executor::Class::Background, move || load_copy_stamp(&engine, region)).await;
        if stored.map_err(|why| self.engine_failed(why.to_string()))? != Some(stamp) {
            return Err(older_engine(self.shard, &format!("the data of region {region}, which had migrated to it")));
        }
        self.batch.delete(Cf::Raft, &copy_key(region));
        Ok(())
    }

    /// An administrator who accepts a loss keeps whatever the engine has.
    fn accepts_older_engine(&self) -> bool {
        self.discards_unreadable || self.injected_bug == Some(InjectedBug::OlderEngineAccepted)
    }

    /// Replays a merge. The engine was flushed before its record, so it holds both regions up to the merge.
    async fn merge(&mut self, target: RegionId, record: &MergeRecord) -> Result<(), OpenError> {
        self.replay_through(target, record.index.saturating_sub(1), None).await?;
        let source = RegionId(record.source);
        let removed = self.peers.remove(&source).filter(|removed| removed.meta.peer.id == record.source_peer);
        let is_behind = |removed: &RecoveringPeer| removed.meta.applied_index + 1 < record.commit;
        if removed.as_ref().is_some_and(is_behind) && !self.accepts_older_engine() {
            return Err(older_engine(self.shard, &format!("entries of region {source}, which was merged")));
        }
        let mut tombstone = Tombstone::of(PeerId(record.source_peer));
        let Some(mut peer) = self.peers.remove(&target) else {
            merge_tombstones(&mut self.tombstones, &Tombstones::from([(source, tombstone)]));
            return Ok(());
        };
        tombstone.merged = removed.as_ref().map(|removed| merged_away(removed.meta.initial_version, &peer.meta.region));
        merge_tombstones(&mut self.tombstones, &Tombstones::from([(source, tombstone)]));
        peer.entries.retain(|entry| entry.index > record.index);
        apply_merge(&mut peer.meta, removed.as_ref().map(|removed| &removed.meta), record, &mut self.batch)
            .map_err(|why| self.inconsistent(&why.to_string()))?;
        peer.hard_state.commit = peer.hard_state.commit.max(record.index);
        self.peers.insert(target, peer);
        Ok(())
    }

    /// Erases a peer that was destroyed or has migrated away.
    fn remove_peer(&mut self, region: RegionId, peer: PeerId, kind: LifecycleKind) {
        if self.injected_bug == Some(InjectedBug::ReplayPastDestroy) {
            return;
        }
        let removed = self.peers.remove(&region);
        if self.injected_bug == Some(InjectedBug::DestroyKeepsData) {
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
        if self.discards_unreadable {
            self.erase_overlapping(region, &meta.region.start_key, &meta.region.end_key);
        }
        meta.put_all(&mut self.batch);
        range_deletes::put(&mut self.batch, &record.range_deletes);
        let recovering = self.attach_log(meta, event);
        self.peers.insert(region, recovering);
        Ok(())
    }

    /// Redoes an `Applying` record: clears the range and loads the data again.
    async fn redo_ingest(&mut self, record: &ApplyingRecord, peer_record: &PeerRecord) -> Result<(), OpenError> {
        self.write().await?;
        self.wait_for_write().await?;
        if self.injected_bug == Some(InjectedBug::RecoverySkipsIngest) {
            return Ok(());
        }
        let region = peer_record.region.clone().unwrap_or_default();
        let replaced = self.peers.get(&RegionId(region.id)).map(|peer| range_of(&peer.meta));
        let ranges: Vec<_> = replaced.into_iter().chain([(region.start_key, region.end_key)]).collect();
        if record.files.is_empty() {
            return write_snapshot_pairs(&mut self.batch, &ranges, &record.pairs)
                .map_err(|why| self.inconsistent(&why.to_string()));
        }
        let ingested = ingest_files(self.engine, self.snap_dir, &record.files, ranges, true).await;
        ingested.map_err(|error| self.engine_failed(error.to_string()))
    }

    /// Applies the entries of `region` up to `index` that the engine lacks. `split` is the event number and the
    /// record of the split at `index`, if there is one. Earlier splits were replayed with their own events, unless a
    /// corrupt log has lost those. Other callers stop before a split that has no record.
    pub(super) async fn replay_through(
        &mut self,
        region: RegionId,
        index: u64,
        split: Option<(u64, &SplitRecord)>,
    ) -> Result<(), OpenError> {
        let (replayed, accepts_older_engine) = (self.replayed, self.accepts_older_engine());
        while let Some(peer) = self.peers.get_mut(&region) {
            // The removal of this peer is left to Raft. Recognizing it needs all earlier conf changes applied.
            let is_removal = |entry: &Entry| removes_self(&peer.meta, entry);
            if peer.meta.applied_index >= index || peer.entries.front().is_some_and(is_removal) {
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
            // The engine is flushed between an import and the next entry, since the import's files are gone then.
            if !accepts_older_engine && committed_import(meta, &entry).is_some() {
                return Err(older_engine(self.shard, &format!("an import into region {region}")));
            }
            let effect = apply_entry(meta, &entry, &mut self.batch);
            self.replayed += 1;
            match effect.outcome {
                Outcome::Split(regions) => {
                    let own = split.filter(|(_, record)| record.index == entry.index);
                    let is_recorded = |child: &PeerMeta| {
                        own.is_none_or(|(_, record)| record.regions.iter().any(|made| made.id == child.region.id))
                    };
                    let children = apply_split(meta, regions, self.store, &mut self.batch, is_recorded);
                    self.add_children(children, split.map_or(0, |(event, _)| event));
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
    pub(super) fn add_children(&mut self, children: Vec<PeerMeta>, event: u64) {
        for child in children {
            let child = self.attach_log(child, event);
            self.peers.insert(child.meta.region_id(), child);
        }
    }

    /// Gives their logs to the children of the split `event` that were already in the engine. An earlier recovery may
    /// have written them in one batch and the event's number in the next, with a flush in between.
    fn attach_child_logs(&mut self, split: &SplitRecord, event: u64) {
        for region in split.regions.iter().map(|region| RegionId(region.id)) {
            let lacks_log = self.last_starts.get(&region).is_some_and(|last| last.event == event)
                && self.logged.contains_key(&region);
            if lacks_log && let Some(child) = self.peers.remove(&region) {
                self.add_children(vec![child.meta], event);
            }
        }
    }

    /// Starts writing the batch on the blocking pool after the previous one. Replay fills the next batch meanwhile.
    pub(super) async fn write(&mut self) -> Result<(), OpenError> {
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
            engine.write(ordered, WriteMode::Blocking)
        };
        let writing = executor::blocking(executor::Class::Background, work);
        self.writing = Some(executor::spawn_local(executor::Class::Background, writing));
        Ok(())
    }

    /// Waits for the running write.
    async fn wait_for_write(&mut self) -> Result<(), OpenError> {
        match self.writing.take() {
            Some(writing) => writing.await.map_err(|why| self.engine_failed(why.to_string())),
            None => Ok(()),
        }
    }

    pub(super) async fn flush(&mut self) -> Result<(), OpenError> {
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

#[cfg(test)]
mod tests {
    use base::PeerId;
    use raftlog::Position;

    use super::*;

    #[test]
    fn an_event_restores_a_peer_only_up_to_its_own_index() {
        let (region, peer, truncated) = (RegionId(4), PeerId(10), Position { index: 361, term: 14 });
        let log =
            RecoveredPeer { peer, hard_state: None, truncated, first_index: 362, entries: vec![], is_corrupt: false };
        let logged = BTreeMap::from([(region, log)]);
        for (applied, start, is_outdated) in [
            (None, None, true),
            (None, Some(17), true),
            (Some(360), Some(17), true),
            (None, Some(361), false),
            (Some(17), Some(361), false),
            (Some(361), Some(17), false),
        ] {
            let peers = applied.map(|index| (region, (peer, index))).into_iter().collect();
            let starts = start.map(|index| (region, LogStart { event: 1, index })).into_iter().collect();
            let found = find_outdated(&EngineState { peers, last_event: 0, ahead_of: None }, &logged, &starts);
            assert_eq!(found, is_outdated.then_some(region), "applied {applied:?}, started at {start:?}");
        }
    }
}
