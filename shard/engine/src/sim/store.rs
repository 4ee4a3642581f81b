//! The durable and the in-memory state of the simulated engine.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use base::Prng;
use bytes::Bytes;
use mvcc::{Cf, ReadError};

use super::SimEngineFaults;
use super::corrupt::CorruptFile;
use crate::properties::{Collector, TableProperties};
use crate::ttl::{TOMBSTONE_V2, TtlDecision, TtlFilter};
use crate::{BatchOp, CorruptionReports, EncodedBatch, EngineError, IngestMode, Tier, WriteCompactionFilter};

type CfMap<V> = BTreeMap<Bytes, V>;

/// Dense enough for the small regions of simulations.
const SAMPLE_INTERVAL: u64 = 128;

/// The state on disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Durable {
    pub(super) cfs: [CfMap<Bytes>; 4],
    /// Each key's previous durable value, which may reappear when the SST that hides it is dropped.
    hidden: [CfMap<Bytes>; 4],
    /// SSTs with a corrupt block.
    pub(super) corrupt: Vec<CorruptFile>,
    /// The number of corruptions injected so far.
    pub(super) corruptions: u64,
    /// The number of flushes that have written something.
    pub(super) flushes: u64,
    /// An engine has the disk open.
    pub(super) in_use: bool,
    pub(super) is_full: bool,
}

impl Durable {
    pub(super) fn check_space(&self) -> Result<(), EngineError> {
        if self.is_full { Err(EngineError::NoSpace("the disk is full".into())) } else { Ok(()) }
    }

    pub(super) fn bytes_in(&self, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        let entries = self.cfs[cf.index()].range::<[u8], _>(bounds(start, end));
        entries.map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    /// Returns the hidden values in `[start, end)`, and then the current ones.
    pub(super) fn history(&self, cf: Cf, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
        let entries =
            [&self.hidden, &self.cfs].into_iter().flat_map(|cfs| cfs[cf.index()].range::<[u8], _>(bounds(start, end)));
        entries.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Drops the hidden values in `[start, end)`, so that they cannot reappear.
    pub(super) fn compact(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        for key in keys_in(&self.hidden[cf.index()], start, end) {
            self.hidden[cf.index()].remove(&key);
        }
    }

    fn set(&mut self, cf: Cf, key: Bytes, value: Option<Bytes>) {
        self.corrupt.iter_mut().for_each(|file| file.supersede(cf, &key));
        let entries = &mut self.cfs[cf.index()];
        let old = match value {
            Some(value) => entries.insert(key.clone(), value),
            None => entries.remove(&key),
        };
        if let Some(old) = old {
            self.hidden[cf.index()].insert(key, old);
        }
    }
}

/// One version of a key.
#[derive(Clone, Debug)]
struct Version {
    sequence: u64,
    /// `None` is a tombstone.
    value: Option<Bytes>,
    /// The version came from an SST: it was ingested or recovered.
    ingested: bool,
}

/// The in-memory state, which a kill loses.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) alive: bool,
    pub(super) closed: bool,
    pub(super) faults: SimEngineFaults,
    pub(super) sequence: u64,
    pub(super) flushed_sequence: u64,
    pub(super) memtable_bytes: u64,
    pub(super) background_errors: u64,
    pub(super) l0_depth: u64,
    /// By CF: whether its SST was rewritten since the open.
    pub(super) rewritten_cfs: [bool; 4],
    /// The corrupt blocks of the disk.
    pub(super) corrupt: Vec<CorruptFile>,
    /// Receives the corruptions that reads find.
    pub(super) corruption: Arc<CorruptionReports>,
    pub(super) ttl: Option<TtlFilter>,
    /// Sequence number up to which manual or automatic flushes have made writes durable.
    durable_sequence: u64,
    failed: Option<EngineError>,
    prng: Prng,
    /// The versions of each key that are current or may be visible to an open snapshot, oldest first.
    cfs: [CfMap<Vec<Version>>; 4],
    /// The newest state of each key written since the last flush.
    memtable: [CfMap<Option<Bytes>>; 4],
    /// The number of open snapshots at each sequence number.
    snapshots: BTreeMap<u64, u64>,
}

impl Store {
    pub(super) fn recover(durable: &Durable, prng: Prng, faults: SimEngineFaults) -> Store {
        let cfs = std::array::from_fn(|i| {
            durable.cfs[i].iter().map(|(key, value)| (key.clone(), vec![Version::from_sst(0, value.clone())])).collect()
        });
        Store {
            alive: true,
            closed: false,
            faults,
            sequence: 0,
            flushed_sequence: 0,
            memtable_bytes: 0,
            background_errors: 0,
            l0_depth: 0,
            rewritten_cfs: [false; 4],
            corrupt: durable.corrupt.clone(),
            corruption: Arc::default(),
            ttl: None,
            durable_sequence: 0,
            failed: None,
            prng,
            cfs,
            memtable: Default::default(),
            snapshots: BTreeMap::new(),
        }
    }

    /// Returns true once in `one_in` calls on average.
    pub(super) fn chance(&mut self, one_in: u64) -> bool {
        self.prng.one_in(one_in)
    }

    pub(super) fn check_alive(&self) -> Result<(), EngineError> {
        if self.alive { Ok(()) } else { Err(EngineError::Closed) }
    }

    pub(super) fn check_writable(&self) -> Result<(), EngineError> {
        match &self.failed {
            _ if !self.alive || self.closed => Err(EngineError::Closed),
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    pub(super) fn fail(&mut self, message: &str) -> EngineError {
        let error = EngineError::Failed(message.into());
        self.background_errors += 1;
        self.failed = Some(error.clone());
        error
    }

    /// Fails a manual flush. Half of these failures are permanent.
    pub(super) fn flush_failed(&mut self) -> EngineError {
        if self.chance(2) {
            return self.fail("a flush failed");
        }
        self.background_errors += 1;
        EngineError::NoSpace("a flush failed".into())
    }

    pub(super) fn kill(&mut self) {
        self.alive = false;
        self.cfs = Default::default();
        self.memtable = Default::default();
    }

    pub(super) fn apply(&mut self, batch: &EncodedBatch) {
        for op in batch.ops() {
            self.sequence += 1;
            match op {
                BatchOp::Put(cf, key, value) => {
                    self.set(cf, Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value)));
                }
                BatchOp::Delete(cf, key) => self.set(cf, Bytes::copy_from_slice(key), None),
                BatchOp::DeleteRange(cf, start, end) => {
                    for key in keys_in(&self.cfs[cf.index()], start, end) {
                        self.set(cf, key, None);
                    }
                }
            }
        }
    }

    pub(super) fn set(&mut self, cf: Cf, key: Bytes, value: Option<Bytes>) {
        tracing::trace!(?cf, ?key, ?value, "an engine stores");
        let bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
        self.memtable_bytes += bytes as u64;
        self.memtable[cf.index()].insert(key.clone(), value.clone());
        let version = Version { sequence: self.sequence, value, ingested: false };
        self.push(cf, key, version);
    }

    /// Adds a version and drops those that no snapshot can see.
    fn push(&mut self, cf: Cf, key: Bytes, version: Version) {
        let oldest = self.snapshots.keys().next().copied().unwrap_or(u64::MAX);
        let entries = &mut self.cfs[cf.index()];
        let versions = entries.entry(key.clone()).or_default();
        versions.push(version);
        let seen_by_oldest = versions.iter().rposition(|v| v.sequence <= oldest);
        versions.drain(..seen_by_oldest.unwrap_or(0));
        if versions.len() == 1 && versions[0].value.is_none() {
            entries.remove(&key);
        }
    }

    /// Flushes the memtables of all CFs atomically.
    pub(super) fn make_durable(&mut self, disk: &mut Durable) {
        disk.flushes += u64::from(self.durable_sequence < self.sequence);
        for cf in Cf::ALL {
            for (key, value) in std::mem::take(&mut self.memtable[cf.index()]) {
                disk.set(cf, key, value);
            }
        }
        self.memtable_bytes = 0;
        self.durable_sequence = self.sequence;
    }

    /// Describes three tables: the memtable, the durable values, and the values that those hide.
    pub(super) fn properties(&self, cf: Cf, start: &[u8], end: &[u8], disk: &Durable) -> Vec<TableProperties> {
        let (range, mut tables) = (bounds(start, end), [(); 3].map(|()| Collector::new(cf, SAMPLE_INTERVAL)));
        for (key, value) in self.memtable[cf.index()].range::<[u8], _>(range) {
            value.iter().for_each(|value| tables[0].add(key, value));
        }
        for (table, cfs) in tables[1..].iter_mut().zip([&disk.cfs, &disk.hidden]) {
            cfs[cf.index()].range::<[u8], _>(range).for_each(|(key, value)| table.add(key, value));
        }
        tables.map(Collector::finish).into()
    }

    pub(super) fn overlaps_memtable(&self, cf: Cf, sst: &[(Bytes, Bytes)]) -> bool {
        let (Some((first, _)), Some((last, _))) = (sst.first(), sst.last()) else { return false };
        self.memtable[cf.index()].range(first.clone()..=last.clone()).next().is_some()
    }

    /// Returns whether a value or a tombstone lies between the first and the last key of `sst`.
    fn overlaps_data(&self, cf: Cf, sst: &[(Bytes, Bytes)], disk: &Durable) -> bool {
        let (Some((first, _)), Some((last, _))) = (sst.first(), sst.last()) else { return false };
        self.cfs[cf.index()].range::<Bytes, _>(first..=last).next().is_some()
            || disk.hidden[cf.index()].range::<Bytes, _>(first..=last).next().is_some()
    }

    /// Makes `sst` durable without flushing the memtable. As in RocksDB, it takes a sequence number only if it overlaps
    /// other data or must be hidden from an open snapshot. Without one, all snapshots see it.
    pub(super) fn ingest(&mut self, cf: Cf, sst: Vec<(Bytes, Bytes)>, mode: IngestMode, disk: &mut Durable) {
        let is_hidden = mode == IngestMode::Isolated && !self.snapshots.is_empty();
        let takes_sequence = is_hidden || self.overlaps_data(cf, &sst, disk);
        self.sequence += u64::from(takes_sequence);
        let sequence = if takes_sequence { self.sequence } else { 0 };
        for (key, value) in sst {
            disk.set(cf, key.clone(), Some(value.clone()));
            self.push(cf, key, Version::from_sst(sequence, value));
        }
    }

    /// Ingests a random part of another engine's `history`, unless it overlaps anything. Returns its size.
    pub(super) fn link(&mut self, cf: Cf, history: Vec<(Bytes, Bytes)>, disk: &mut Durable) -> Option<u64> {
        let newest: CfMap<Bytes> = history.into_iter().filter(|_| !self.chance(4)).collect();
        let sst: Vec<_> = newest.into_iter().collect();
        if disk.is_full || self.overlaps_memtable(cf, &sst) || self.overlaps_data(cf, &sst, disk) {
            return None;
        }
        let bytes = sst.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        self.ingest(cf, sst, IngestMode::Immediate, disk);
        Some(bytes)
    }

    /// Drops the flushed data of a random part of the range, also for snapshots. Hidden older values may reappear.
    pub(super) fn drop_files(&mut self, cf: Cf, start: &[u8], end: &[u8], disk: &mut Durable) {
        let mut keys = keys_in(&self.cfs[cf.index()], start, end);
        let from = self.prng.below(keys.len() as u64 + 1) as usize;
        let to = self.prng.range(from as u64, keys.len() as u64 + 1) as usize;
        for key in keys.drain(from..to) {
            let versions = self.cfs[cf.index()].entry(key.clone()).or_default();
            versions.retain(|v| !v.ingested && v.sequence > self.durable_sequence);
            if versions.is_empty() {
                self.cfs[cf.index()].remove(&key);
            }
            disk.cfs[cf.index()].remove(&key);
        }
        for key in keys_in(&disk.hidden[cf.index()], start, end) {
            let is_absent = !self.cfs[cf.index()].contains_key(&key) && !self.memtable[cf.index()].contains_key(&key);
            if is_absent && self.chance(self.faults.resurface_one_in) {
                let value = disk.hidden[cf.index()][&key].clone();
                disk.cfs[cf.index()].insert(key.clone(), value.clone());
                self.cfs[cf.index()].insert(key, vec![Version::from_sst(0, value)]);
            }
        }
    }

    /// Runs the GC filter over `[start, end)` of the write CF, or over a random half of it if `is_partial`. It ignores
    /// snapshots. The memtable must be empty.
    pub(super) fn run_gc_filter(
        &mut self,
        start: &[u8],
        end: &[u8],
        mut filter: WriteCompactionFilter,
        is_partial: bool,
        disk: &mut Durable,
    ) {
        let entries = &mut disk.cfs[Cf::Write.index()];
        let mut dropped = Vec::new();
        for (key, value) in entries.range::<[u8], _>(bounds(start, end)) {
            if (!is_partial || self.prng.one_in(2)) && filter.should_drop(key, value) {
                dropped.push(key.clone());
            }
        }
        for key in dropped {
            entries.remove(&key);
            self.cfs[Cf::Write.index()].remove(&key);
        }
    }

    /// Like `run_gc_filter`, for the TTL filter and the default CF.
    pub(super) fn run_ttl_filter(&mut self, start: &[u8], end: &[u8], is_partial: bool, disk: &mut Durable) {
        let Some(filter) = &self.ttl else { return };
        let mut expired = Vec::new();
        for (key, value) in disk.cfs[Cf::Default.index()].range::<[u8], _>(bounds(start, end)) {
            let decision = filter.decide(key, value);
            if decision != TtlDecision::Keep && (!is_partial || self.prng.one_in(2)) {
                let marker = (decision == TtlDecision::MarkDeleted).then(|| Bytes::from_static(TOMBSTONE_V2));
                expired.push((key.clone(), marker));
            }
        }
        for (key, marker) in expired {
            base::rare::reached("a compaction expires a value");
            if let Some(newest) = self.cfs[Cf::Default.index()].get_mut(&key).and_then(|versions| versions.last_mut()) {
                newest.value.clone_from(&marker);
            }
            disk.set(Cf::Default, key, marker);
        }
    }

    /// Returns the newest value of `key` at or before `sequence`.
    pub(super) fn read(&mut self, cf: Cf, key: &[u8], sequence: u64, tier: Tier) -> Result<Option<Bytes>, ReadError> {
        self.check_readable(tier)?;
        self.check_blocks(cf, (Bound::Included(key), Bound::Included(key)))?;
        let versions = self.cfs[cf.index()].get(key);
        Ok(versions.and_then(|versions| visible(versions, sequence)))
    }

    /// Returns the first entry in `range` that is visible at `sequence`, or the last if `forward` is false.
    pub(super) fn find(
        &mut self,
        cf: Cf,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        forward: bool,
        sequence: u64,
        tier: Tier,
    ) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        self.check_readable(tier)?;
        if !is_range(range) {
            return Ok(None);
        }
        let mut entries = self.cfs[cf.index()].range::<[u8], _>(range);
        let visible_entry =
            |(key, versions): (&Bytes, &Vec<Version>)| visible(versions, sequence).map(|value| (key.clone(), value));
        let found = if forward { entries.find_map(visible_entry) } else { entries.rev().find_map(visible_entry) };
        let scanned = match &found {
            Some((key, _)) if forward => (range.0, Bound::Included(&key[..])),
            Some((key, _)) => (Bound::Included(&key[..]), range.1),
            None => range,
        };
        self.check_blocks(cf, scanned)?;
        Ok(found)
    }

    pub(super) fn open_snapshot(&mut self) -> u64 {
        *self.snapshots.entry(self.sequence).or_default() += 1;
        self.sequence
    }

    pub(super) fn close_snapshot(&mut self, sequence: u64) {
        let open = self.snapshots.get_mut(&sequence).expect("a snapshot closes once");
        *open -= 1;
        if *open == 0 {
            self.snapshots.remove(&sequence);
        }
    }

    pub(super) fn open_snapshots(&self) -> u64 {
        self.snapshots.values().sum()
    }

    /// Fails a read that covers a corrupt block.
    fn check_blocks(&self, cf: Cf, scanned: (Bound<&[u8]>, Bound<&[u8]>)) -> Result<(), ReadError> {
        let Some(corrupt) = self.corrupt.iter().find(|file| file.affects_read(cf, scanned)) else { return Ok(()) };
        self.corruption.report(corrupt.file.number);
        Err(ReadError::Corrupt(format!("Corruption: block checksum mismatch in {:06}.sst", corrupt.file.number)))
    }

    fn check_readable(&mut self, tier: Tier) -> Result<(), ReadError> {
        self.check_alive().map_err(|error| ReadError::Failed(error.to_string()))?;
        if tier == Tier::Cache && self.chance(self.faults.not_cached_one_in) {
            return Err(ReadError::NotCached);
        }
        Ok(())
    }
}

impl Version {
    fn from_sst(sequence: u64, value: Bytes) -> Version {
        Version { sequence, value: Some(value), ingested: true }
    }
}

fn visible(versions: &[Version], sequence: u64) -> Option<Bytes> {
    versions.iter().rfind(|version| version.sequence <= sequence)?.value.clone()
}

fn keys_in<V>(entries: &CfMap<V>, start: &[u8], end: &[u8]) -> Vec<Bytes> {
    entries.range::<[u8], _>(bounds(start, end)).map(|(key, _)| key.clone()).collect()
}

/// Converts `[start, end)` to bounds. An empty `end` is unbounded.
pub(super) fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.max(start)) };
    (Bound::Included(start), upper)
}

/// Returns false for ranges on which `BTreeMap::range` would panic.
fn is_range(range: (Bound<&[u8]>, Bound<&[u8]>)) -> bool {
    match range {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => true,
        (Bound::Excluded(a), Bound::Excluded(b)) => a < b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Included(b) | Bound::Excluded(b)) => a <= b,
    }
}
