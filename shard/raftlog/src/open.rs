//! Opens a log: scans all files, links the blocks, replays the records and starts a new incarnation. The incarnation is
//! a counter in every block header that increases at each open. It tells new blocks from those of a discarded tail.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use base::{PeerId, RegionId, ShardId};
use bytes::Bytes;
use encryption::{DecryptError, Encryption, KeyHold};
use executor::AlignedBuf;

use super::block::{self, Flags, Header, Parsed, UNIT};
use super::disk::file_number;
use super::file_keys::FileKeys;
use super::record::{self, HardState, Lifecycle, LogEffect, LogEntry, Position, Record};
use super::recover::{self, LinkedBlocks, ScannedBlock};
use super::runs::BlockAddr;
use super::write::{Reserve, Segment, State, Tail, WriteLock};
use super::{Disk, DiskFile, Index, LogConfig, LogError, LogFiles, RaftLog};

/// The engine's durable state. Recovery uses it to detect lost records and to skip applied entries.
#[derive(Clone, Debug, Default)]
pub struct EngineState {
    /// The peer and applied index of each region in the engine, excluding destroyed peers.
    pub peers: BTreeMap<RegionId, (PeerId, u64)>,
    /// The last lifecycle event whose effects are in the engine.
    pub last_event: u64,
    /// The engine may have applied entries that the log lacks, if they follow the block with this sequence number. The
    /// caller must then truncate the log of each such peer at its applied index.
    pub ahead_of: Option<u64>,
}

/// The contents of the log when it was opened.
#[derive(Debug, Default)]
pub struct Recovered {
    /// All peers that have not been destroyed.
    pub peers: BTreeMap<RegionId, RecoveredPeer>,
    /// The lifecycle records after [`EngineState::last_event`], in event order.
    pub lifecycle: Vec<Lifecycle>,
    /// The highest event number ever used.
    pub last_event: u64,
    /// The new incarnation of the log.
    pub incarnation: u64,
    /// Set if durable records are missing. The log then writes nothing until [`RaftLog::accept_corruption`] is called.
    pub corruption: Option<LogCorruption>,
    /// Recovery statistics.
    pub stats: RecoveryStats,
}

/// A peer's Raft state after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredPeer {
    /// The region's peer on this shard.
    pub peer: PeerId,
    /// The latest hard state, with `commit` clamped between the engine's applied index and the last entry.
    pub hard_state: Option<HardState>,
    /// The entry before the first one that [`RaftLog::entries`] can read.
    pub truncated: Position,
    /// Index of the first of `entries`. It follows both the truncation point and the engine's applied index.
    pub first_index: u64,
    /// The entries to replay.
    pub entries: Vec<LogEntry>,
    /// The peer may have lost durable records. It keeps its term, and must neither vote nor campaign.
    pub is_corrupt: bool,
}

/// Describes a loss of durable records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogCorruption {
    /// Human-readable evidence of the loss.
    pub evidence: Vec<String>,
    /// The peers that may have lost records. A lost block's contents are unknown, so these are all peers of the shard.
    pub peers: Vec<(RegionId, PeerId)>,
}

/// Statistics of one recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryStats {
    /// Segment files.
    pub files: u64,
    /// Blocks of the log.
    pub blocks: u64,
    /// Total size of these blocks.
    pub bytes: u64,
    /// Intact blocks in live segments that are not part of the log, such as those after a torn write.
    pub blocks_discarded: u64,
}

/// An error from opening a log.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum OpenError {
    #[error("failed to access the Raft log's files")]
    Io(#[from] io::Error),
    /// A newer release wrote the log.
    #[error("{file} has format version {version}, but this release supports only versions up to {known}")]
    NewerFormat { file: String, version: u16, known: u16 },
    /// A block is intact, but its data key is missing.
    #[error("the Raft log cannot be decrypted: {0}")]
    UnknownKey(DecryptError),
    /// A block has a valid checksum, but is not valid in its format version.
    #[error(
        "the Raft log's block in segment {segment} unit {unit} has a valid checksum but an invalid header or record; \
         start the release that wrote it, or replace this store"
    )]
    Malformed { segment: u64, unit: u32 },
    /// The log lacks the block of [`LogConfig::mark`].
    #[error("it ends at block {last}, but had reached block {mark}, so a file is missing, damaged or an older copy")]
    Outdated { last: u64, mark: u64 },
    /// The new incarnation could not be written.
    #[error(transparent)]
    Log(#[from] LogError),
}

impl RaftLog<LogFiles> {
    /// Opens the log of `shard` in `dir`, and creates the directory if it is missing. Lost records are not an error,
    /// unless the log ends before [`LogConfig::mark`]: [`Recovered`] reports them.
    pub async fn open(
        dir: &Path,
        shard: ShardId,
        config: LogConfig,
        engine: &EngineState,
    ) -> Result<(RaftLog<LogFiles>, Recovered), OpenError> {
        let sync = match config.sync {
            Some(sync) => sync,
            None => LogFiles::probe(dir).await?.choice(),
        };
        let files = LogFiles::new(dir, sync, config.injected_no_sync).await?;
        RaftLog::open_on(files, shard, config, engine).await
    }
}

impl<D: Disk> RaftLog<D> {
    /// Like [`open`](RaftLog::open), on any `disk`.
    pub async fn open_on(
        disk: D,
        shard: ShardId,
        config: LogConfig,
        engine: &EngineState,
    ) -> Result<(RaftLog<D>, Recovered), OpenError> {
        let mut scanned = scan(&disk, shard, config.replay_cap_bytes, &config.encryption).await?;
        if let Some(ScannedBlock { header, .. }) = scanned.blocks.iter().find(|block| !block.header.is_valid()) {
            return Err(OpenError::Malformed { segment: header.segment, unit: header.unit });
        }
        let linked = recover::link(&scanned.blocks);
        let last = linked.salvage.last().or(linked.chain.last()).map_or(0, |block| block.header.sequence);
        let mark = config.mark.as_ref().map_or(0, |mark| mark.load(Ordering::Relaxed));
        if last < mark {
            return Err(OpenError::Outdated { last, mark });
        }
        let mut replay = Replay::new(engine);
        for block in linked.chain.iter().chain(&linked.salvage) {
            scanned.replay(shard, block, &config.encryption, &mut replay).await?;
        }
        let mut recovered = replay.finish(&linked);
        recovered.stats.files = scanned.files.len() as u64;
        let mut state = State::new(&config);
        state.index = replay.index;
        state.index.last_event = state.index.last_event.max(recovered.last_event);
        scanned.install(&linked, &mut state);
        let log = RaftLog {
            disk,
            config,
            shard,
            state: RefCell::new(state),
            write_lock: WriteLock::default(),
            is_purging: Cell::new(false),
            is_low_on_space: Cell::new(false),
        };
        if recovered.corruption.is_some() {
            // The unreadable blocks may be restored, and their keys are unknown.
            log.config.encryption.hold_all().iter().for_each(KeyHold::keep);
            log.state.borrow_mut().error = Some(LogError::Corrupt);
        } else {
            log.start_incarnation(&linked).await?;
        }
        recovered.incarnation = log.incarnation();
        Ok((log, recovered))
    }

    /// Resumes an intact log: rewrites the blocks not proven durable, then writes the new incarnation's first block.
    async fn start_incarnation(&self, linked: &LinkedBlocks) -> Result<(), OpenError> {
        for block in linked.chain.iter().filter(|block| block.header.sequence > linked.last_durable) {
            self.rewrite_block(&block.header).await?;
        }
        if let Some(ScannedBlock { header, .. }) = linked.chain.last() {
            let mut state = self.state.borrow_mut();
            let Segment { file, is_foreign, .. } = &state.segments[&header.segment];
            let bytes = if *is_foreign { 0 } else { file.len_bytes() };
            let units = u32::try_from(bytes / UNIT as u64).unwrap_or(u32::MAX);
            state.tail = Tail { segment: header.segment, unit: header.unit + header.units(), units };
            (state.sequence, state.previous) = (header.sequence, header.crc);
            (state.durable, state.durable_segment) = (header.sequence, header.segment);
        }
        self.write_pending(Some(Flags::OPEN), Reserve::Take).await?;
        Ok(())
    }

    /// Rewrites a block in place. A sync is not enough: if one failed in the previous process, the kernel has marked
    /// the pages clean, and later syncs succeed without writing them (Rebello et al., "Can applications recover from
    /// fsync failures?", ATC 2020).
    async fn rewrite_block(&self, header: &Header) -> Result<(), OpenError> {
        let file = Rc::clone(&self.state.borrow().segments[&header.segment].file);
        let offset = u64::from(header.unit) * UNIT as u64;
        let bytes = file.read_at(offset, header.units() as usize * UNIT).await?;
        file.write_durable(offset, bytes).await?;
        Ok(())
    }

    /// Makes a corrupt log writable: durably marks every peer as corrupt, and rewrites the surviving records into new
    /// segments. If the peers have no other replicas, only an administrator may decide to call this. An administrator
    /// can later clear a peer's mark with a [`Record::CorruptionMark`].
    ///
    /// # Errors
    /// As [`commit`](Self::commit). The log then stays corrupt, and reopening it reports the same corruption.
    pub async fn accept_corruption(&self, corruption: &LogCorruption) -> Result<(), LogError> {
        {
            let mut state = self.state.borrow_mut();
            if state.error != Some(LogError::Corrupt) {
                return state.check();
            }
            state.error = None;
            // Nothing is appended after the gap. New segments replace the old ones once they hold all live records.
            state.tail = Tail::default();
            for &(region, peer) in &corruption.peers {
                state.append(Record::CorruptionMark { region, peer, is_corrupt: true }, false)?;
            }
        }
        let result = self.rewrite_all().await;
        if result.is_err() {
            self.state.borrow_mut().error.get_or_insert(LogError::Corrupt);
        }
        result
    }
}

/// The files of a log, and the blocks in them.
struct Scanned<F> {
    files: Vec<ScannedFile<F>>,
    blocks: Vec<ScannedBlock>,
    /// The file of the block that was replayed last.
    replaying: Option<usize>,
}

struct ScannedFile<F> {
    segment: Segment<F>,
    bytes: Option<AlignedBuf>,
}

/// Finds the blocks of all files. Keeps up to `keep_bytes` of possibly live files in memory, so that a log within its
/// replay cap is read only once. The replay frees each buffer when it is done with it.
async fn scan<D: Disk>(
    disk: &D,
    shard: ShardId,
    keep_bytes: u64,
    encryption: &Encryption,
) -> Result<Scanned<D::File>, OpenError> {
    let mut scanned = Scanned { files: Vec::new(), blocks: Vec::new(), replaying: None };
    let (encrypts, has_retired_keys) = (encryption.is_enabled(), !encryption.retired_keys().is_empty());
    // Cached files, ordered by their newest segment. Spare files have only old blocks, or none.
    let (mut kept, mut kept_bytes, mut oldest) = (BTreeSet::new(), 0, 0);
    for name in disk.list().await? {
        if file_number(&name).is_none() {
            continue;
        }
        let file = Rc::new(disk.open(&name).await?);
        let bytes = read_all(&*file).await?;
        let at = scanned.files.len();
        let found = |header: Header| scanned.blocks.push(ScannedBlock { file: at, header });
        let too_new = |version| OpenError::NewerFormat { file: name.clone(), version, known: block::VERSION };
        block::scan(shard, bytes.as_slice(), found).map_err(too_new)?;
        let headers = scanned.blocks.iter().rev().take_while(|block| block.file == at).map(|block| &block.header);
        let is_written = || bytes.as_slice().chunks(UNIT).any(|unit| unit != [0; UNIT]);
        let has_other_kind = match headers.clone().next() {
            Some(_) => headers.clone().any(|header| header.is_encrypted != encrypts),
            // The file is new, or its only write was torn.
            None => encrypts && is_written(),
        };
        // A retired key also decrypts the remains of torn and overwritten blocks.
        let is_foreign = has_other_kind || (has_retired_keys && is_written());
        let mut keys = FileKeys::default();
        for header in headers.clone() {
            if let Some(key) = block::hold_key(header, &bytes.as_slice()[header.unit as usize * UNIT..], encryption) {
                keys.add(key, BlockAddr { segment: header.segment, unit: header.unit });
            }
        }
        let segment = Segment { name, file, has_other_kind, is_foreign, keys };
        scanned.files.push(ScannedFile { segment, bytes: Some(bytes) });
        oldest = headers.clone().map(|header| header.oldest).fold(oldest, u64::max);
        kept.insert((headers.map(|header| header.segment).max(), at));
        kept_bytes += scanned.files[at].segment.file.len_bytes();
        while let Some(&(segment, at)) = kept.first()
            && (segment < Some(oldest) || kept_bytes > keep_bytes)
        {
            kept.pop_first();
            kept_bytes -= scanned.files[at].segment.file.len_bytes();
            scanned.files[at].bytes = None;
        }
    }
    Ok(scanned)
}

async fn read_all<F: DiskFile>(file: &F) -> io::Result<AlignedBuf> {
    let units = usize::try_from(file.len_bytes()).map_err(io::Error::other)? / UNIT;
    if units == 0 {
        return Ok(AlignedBuf::zeroed(UNIT));
    }
    file.read_at(0, units * UNIT).await
}

impl<F: DiskFile> Scanned<F> {
    /// Replays the records of one block.
    async fn replay(
        &mut self,
        shard: ShardId,
        block: &ScannedBlock,
        encryption: &Encryption,
        replay: &mut Replay<'_>,
    ) -> Result<(), OpenError> {
        let header = &block.header;
        // The blocks of one file are replayed consecutively.
        if let Some(done) = self.replaying.replace(block.file).filter(|before| *before != block.file) {
            self.files[done].bytes = None;
        }
        let file = &mut self.files[block.file];
        if file.bytes.is_none() {
            file.bytes = Some(read_all(&*file.segment.file).await?);
        }
        let bytes = file.bytes.as_ref().expect("read above").as_slice();
        let start = header.unit as usize * UNIT;
        let bytes = &bytes[start..start + header.units() as usize * UNIT];
        let malformed = || OpenError::Malformed { segment: header.segment, unit: header.unit };
        // The file may have been read again since the scan, so verify the block again.
        let same = block::parse(shard, header.unit, bytes) == Parsed::Block(*header);
        let stored = block::records(header, bytes).filter(|_| same).ok_or_else(malformed)?;
        let records = block::decrypt(stored, header.is_encrypted, encryption).map_err(|error| match error {
            DecryptError::UnknownKey(_) => OpenError::UnknownKey(error),
            DecryptError::Corrupt => malformed(),
        })?;
        let at = BlockAddr { segment: header.segment, unit: header.unit };
        for framed in record::decode_all(records) {
            replay.apply(framed.map_err(|_| malformed())?, at);
        }
        replay.stats.blocks += 1;
        replay.stats.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Moves the files into `state` as live or free segments, and sets the next counters.
    fn install(self, linked: &LinkedBlocks, state: &mut State<F>) {
        let mut in_use: BTreeMap<usize, u64> = BTreeMap::new();
        for block in linked.chain.iter().chain(&linked.salvage) {
            in_use.entry(block.file).or_insert(block.header.segment);
        }
        for (at, scan) in self.files.into_iter().enumerate() {
            let number = file_number(&scan.segment.name).unwrap_or(0);
            state.next_name = state.next_name.max(number + 1);
            match in_use.get(&at) {
                Some(&segment) => drop(state.segments.insert(segment, scan.segment)),
                None => state.recycle(scan.segment),
            }
        }
        let last_foreign = state.segments.iter().rfind(|(_, segment)| segment.is_foreign);
        state.foreign_below = last_foreign.map_or(0, |(number, _)| number + 1);
        state.next_segment = linked.last_segment + 1;
        state.sequence = linked.last_sequence;
        state.durable = linked.last_durable;
        state.incarnation = linked.last_incarnation + 1;
        state.oldest = linked.oldest.max(1);
    }
}

/// Builds the index, and collects the entries and events that the shard must replay.
struct Replay<'a> {
    engine: &'a EngineState,
    index: Index,
    entries: BTreeMap<RegionId, BTreeMap<u64, LogEntry>>,
    lifecycle: BTreeMap<u64, Lifecycle>,
    stats: RecoveryStats,
}

impl<'a> Replay<'a> {
    fn new(engine: &'a EngineState) -> Replay<'a> {
        Replay {
            engine,
            index: Index::default(),
            entries: BTreeMap::new(),
            lifecycle: BTreeMap::new(),
            stats: RecoveryStats::default(),
        }
    }

    fn apply(&mut self, framed: record::Framed, at: BlockAddr) {
        let record::Framed { record, rewritten, len } = framed;
        match &record {
            Record::HardState { region, peer, .. } | Record::CorruptionMark { region, peer, .. } => {
                self.admit_peer(*region, *peer);
            }
            Record::Entries { region, peer, first_index, entries } => {
                if self.admit_peer(*region, *peer) {
                    self.collect_entries(*region, *peer, *first_index, entries, !rewritten);
                }
            }
            Record::Truncated { region, peer, at } => {
                if self.admit_peer(*region, *peer)
                    && let Some(kept) = self.entries.get_mut(region)
                {
                    *kept = kept.split_off(&(at.index + 1));
                }
            }
            Record::Lifecycle(lifecycle) => self.apply_lifecycle(lifecycle, rewritten),
        }
        self.index.apply(&record, rewritten, len, at);
    }

    /// Drops the collected entries of an older peer of `region`. Returns false if `peer` itself is stale.
    fn admit_peer(&mut self, region: RegionId, peer: PeerId) -> bool {
        let known = self.index.peers.get(&region).map(|log| log.peer);
        if known.is_some_and(|known| known < peer) {
            self.entries.remove(&region);
        }
        known.is_none_or(|known| known <= peer)
    }

    /// Keeps the `entries`, which start at index `first`, that the engine has not applied. With `cut`, first drops all
    /// collected entries from `first` on.
    fn collect_entries(&mut self, region: RegionId, peer: PeerId, first: u64, entries: &[LogEntry], cut: bool) {
        let engine = self.engine.peers.get(&region);
        let applied = engine.filter(|(owner, _)| *owner == peer).map_or(0, |&(_, applied)| applied);
        let kept = self.entries.entry(region).or_default();
        if cut {
            kept.split_off(&first);
        }
        for (index, entry) in (first..).zip(entries) {
            if index > applied {
                // Copy the data, because a slice would keep its whole block in memory.
                let data = Bytes::copy_from_slice(&entry.data);
                kept.insert(index, LogEntry { data, term: entry.term });
            }
        }
    }

    fn apply_lifecycle(&mut self, lifecycle: &Lifecycle, rewritten: bool) {
        if !rewritten {
            // The index is updated afterwards, so it does not reflect this record's earlier effects.
            let mut newest: BTreeMap<RegionId, Option<PeerId>> = BTreeMap::new();
            for effect in &lifecycle.effects {
                let (LogEffect::Start { region, peer, .. } | LogEffect::End { region, peer }) = effect;
                let newest = newest.entry(*region).or_insert_with(|| self.index.peers.get(region).map(|log| log.peer));
                if *newest > Some(*peer) {
                    continue;
                }
                self.entries.remove(region);
                *newest = None;
                if let LogEffect::Start { truncated, entries, .. } = effect {
                    *newest = Some(*peer);
                    self.collect_entries(*region, *peer, truncated.index + 1, entries, true);
                }
            }
        }
        if lifecycle.event > self.engine.last_event {
            let mut lifecycle = lifecycle.clone();
            lifecycle.payload = Bytes::copy_from_slice(&lifecycle.payload);
            self.lifecycle.insert(lifecycle.event, lifecycle);
        }
    }

    /// Finalizes the index and returns the recovered state.
    fn finish(&mut self, linked: &LinkedBlocks) -> Recovered {
        let engine = self.engine;
        let applied = engine.peers.iter().map(|(&region, &(peer, index))| (region, peer, index));
        self.index.flushed(applied, engine.last_event);
        let mut evidence: Vec<String> = linked.corruption.iter().cloned().collect();
        let regions: Vec<RegionId> = self.index.peers.keys().copied().collect();
        for &region in &regions {
            if self.index.cut_at_gap(region) {
                evidence.push(format!("the log of {region:?} has a gap"));
            }
        }
        self.check_against_engine(linked, &mut evidence);
        self.stats.blocks_discarded = linked.discarded;
        let mut peers: BTreeMap<RegionId, RecoveredPeer> =
            regions.into_iter().map(|region| (region, self.recovered_peer(region))).collect();
        let corruption = (!evidence.is_empty()).then(|| {
            for (&region, &(peer, _)) in &engine.peers {
                if !self.is_destroyed(region, peer) {
                    let lost = || RecoveredPeer { peer, ..RecoveredPeer::default() };
                    peers.entry(region).or_insert_with(lost);
                }
            }
            peers.values_mut().for_each(|peer| peer.is_corrupt = true);
            LogCorruption { evidence, peers: peers.iter().map(|(&region, peer)| (region, peer.peer)).collect() }
        });
        Recovered {
            peers,
            lifecycle: std::mem::take(&mut self.lifecycle).into_values().collect(),
            last_event: self.index.last_event.max(linked.last_event).max(engine.last_event),
            incarnation: 0,
            corruption,
            stats: self.stats,
        }
    }

    /// Returns whether an unflushed event destroyed this peer.
    fn is_destroyed(&self, region: RegionId, peer: PeerId) -> bool {
        let mut effects = self.lifecycle.values().flat_map(|lifecycle| &lifecycle.effects);
        effects.any(|effect| matches!(effect, LogEffect::End { region: r, peer: p } if *r == region && *p >= peer))
    }

    /// Detects lost records from the engine's state: anything that the engine applied was durable in the log first.
    fn check_against_engine(&self, linked: &LinkedBlocks, evidence: &mut Vec<String>) {
        let last_block = linked.chain.last().map_or(0, |block| block.header.sequence);
        for (&region, &(peer, applied)) in &self.engine.peers {
            let log = self.index.peers.get(&region);
            match log.filter(|log| log.peer >= peer) {
                // The peer has a corruption mark, so an earlier recovery has already reported this loss.
                Some(log) if log.is_corrupt() => {}
                Some(_) if self.engine.ahead_of.is_some_and(|block| block <= last_block) => {}
                Some(log) if log.peer == peer && log.last().index < applied => evidence.push(format!(
                    "the engine applied entry {applied} of {region:?}, but its log ends at {}",
                    log.last().index
                )),
                None if !self.is_destroyed(region, peer) => {
                    evidence.push(format!("the engine holds {peer:?} of {region:?}, but the log does not"))
                }
                _ => {}
            }
        }
        // A lost removal leaves nothing in the engine but its event number. Without that, the engine is an older copy.
        let event = self.engine.last_event;
        if event > self.index.last_event.max(linked.last_event) {
            for (region, log) in &self.index.peers {
                if log.truncated.index > 0 && !log.is_corrupt() && !self.engine.peers.contains_key(region) {
                    evidence.push(format!("the engine removed {region:?} by event {event}, which the log lacks"));
                }
            }
        }
    }

    fn recovered_peer(&mut self, region: RegionId) -> RecoveredPeer {
        let log = &self.index.peers[&region];
        let last = log.last().index;
        let first_index = log.released() + 1;
        let mut kept = self.entries.remove(&region).unwrap_or_default();
        let mut kept = kept.split_off(&first_index);
        kept.split_off(&(last + 1));
        assert_eq!(
            kept.len() as u64,
            (last + 1).saturating_sub(first_index),
            "index and entries are built from the same records"
        );
        let hard_state = log
            .hard_state
            .map(|state| HardState { commit: state.commit.max(log.flushed).min(last.max(log.flushed)), ..state });
        RecoveredPeer {
            peer: log.peer,
            hard_state,
            truncated: log.truncated,
            first_index,
            entries: kept.into_values().collect(),
            is_corrupt: log.is_corrupt(),
        }
    }
}
