//! Runs random work on a log and its model, with power losses and kills at any operation.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{PeerId, Prng, RegionId, ShardId};
use bytes::Bytes;
use raftlog::{
    EngineState, HardState, Lifecycle, LifecycleKind, LogConfig, LogEffect, LogEntry, LogError, Position, PurgeStats,
    RaftLog, Record, Recovered, Scope,
};

use super::disk::{FaultyDisk, Survival};
use super::model::Model;
use super::{block_on, block_on_both};

pub(crate) const SHARD: ShardId = ShardId(4);

/// Returns a configuration so small that a few hundred records reach every edge case.
pub(crate) fn small_config() -> LogConfig {
    LogConfig {
        segment_bytes: 64 << 10,
        block_bytes: 5000,
        replay_cap_bytes: 160 << 10,
        spare_segments: 2,
        index_runs_max: 40,
        ..LogConfig::default()
    }
}

pub(crate) fn entry(term: u64, data: Vec<u8>) -> LogEntry {
    LogEntry { term, data: Bytes::from(data) }
}

pub(crate) fn lifecycle(event: u64, kind: LifecycleKind, effects: Vec<LogEffect>) -> Lifecycle {
    Lifecycle {
        event,
        kind,
        region: RegionId(0),
        peer: PeerId(0),
        scope: Scope::default(),
        effects,
        payload: Bytes::from(vec![event as u8; 40]),
    }
}

/// A log on a faulty disk, and its model.
pub(crate) struct Driver {
    pub config: LogConfig,
    pub disk: FaultyDisk,
    pub log: RaftLog<FaultyDisk>,
    pub engine: EngineState,
    /// The state that is known to be durable.
    pub acknowledged: Model,
    /// The records appended since the last acknowledgement.
    pub appended: Vec<Record>,
    pub prng: Prng,
    pub last_event: u64,
    pub coverage: Coverage,
    next_peer: u64,
}

/// How often rare branches were reached.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    pub restarts: u64,
    pub segments_freed: u64,
    pub segments_rewritten: u64,
    pub blocks_discarded: u64,
    pub unacknowledged_lost: u64,
    pub unacknowledged_kept: u64,
}

impl Coverage {
    pub(crate) fn add(&mut self, other: Coverage) {
        self.restarts += other.restarts;
        self.segments_freed += other.segments_freed;
        self.segments_rewritten += other.segments_rewritten;
        self.blocks_discarded += other.blocks_discarded;
        self.unacknowledged_lost += other.unacknowledged_lost;
        self.unacknowledged_kept += other.unacknowledged_kept;
    }
}

impl Driver {
    pub(crate) fn new(seed: u64) -> Driver {
        Driver::with_config(seed, small_config())
    }

    pub(crate) fn with_config(seed: u64, config: LogConfig) -> Driver {
        let disk = FaultyDisk::new(seed);
        let engine = EngineState::default();
        let (log, recovered) =
            block_on(RaftLog::open_on(disk.clone(), SHARD, config.clone(), &engine)).expect("an empty disk");
        assert!(recovered.peers.is_empty() && recovered.corruption.is_none());
        Driver {
            config,
            disk,
            log,
            engine,
            acknowledged: Model::default(),
            appended: Vec::new(),
            prng: Prng::new(seed),
            last_event: 0,
            coverage: Coverage::default(),
            next_peer: 1,
        }
    }

    /// Returns the model with all appended records applied.
    pub(crate) fn newest(&self) -> Model {
        let mut model = self.acknowledged.clone();
        self.appended.iter().for_each(|record| model.apply(record));
        model
    }

    pub(crate) fn append(&mut self, record: Record) {
        self.log.append(record.clone()).expect("a good record");
        self.appended.push(record);
    }

    /// Generates a record that is valid in the current state.
    pub(crate) fn random_record(&mut self) -> Record {
        let newest = self.newest();
        let regions: Vec<RegionId> = newest.peers.keys().copied().collect();
        let existing = self.prng.pick(&regions).copied();
        let Some(region) = existing.filter(|_| !self.prng.one_in(12)) else {
            return self.random_event(&newest);
        };
        let current = &newest.peers[&region];
        let applied = self.applied(region, current.peer);
        let peer = current.peer;
        match self.prng.below(10) {
            0..6 => {
                let low = applied.max(current.truncated.index) + 1;
                let next = current.last().index + 1;
                let first_index = if self.prng.one_in(4) { self.prng.range(low, next + 1).min(next) } else { next };
                let term = current.last().term.max(1) + u64::from(first_index != next);
                let entries = self.random_entries(term);
                Record::Entries { region, peer, first_index, entries }
            }
            6..9 => {
                let old = current.hard_state.unwrap_or_default();
                let state = HardState {
                    term: old.term + self.prng.below(2),
                    vote: peer.0,
                    commit: old.commit.max(self.prng.range(applied, current.last().index + 1)),
                };
                Record::HardState { region, peer, state }
            }
            _ => {
                let index = self.prng.range(0, applied + 1).max(current.truncated.index);
                let term = current.entries.get(&index).map_or(current.truncated.term, |e| e.term);
                let index = if current.entries.contains_key(&index) { index } else { current.truncated.index };
                let at = Position { index, term };
                Record::Truncated { region, peer, at }
            }
        }
    }

    fn random_entries(&mut self, term: u64) -> Vec<LogEntry> {
        let count = self.prng.below(4);
        (0..count)
            .map(|i| {
                let len = match self.prng.below(20) {
                    0 => self.prng.range(4000, 30_000),
                    1 => 0,
                    _ => self.prng.below(600),
                };
                let mut data = vec![0; len as usize];
                self.prng.fill(&mut data);
                entry(term + i / 3, data)
            })
            .collect()
    }

    fn random_event(&mut self, newest: &Model) -> Record {
        self.last_event += 1;
        let region = RegionId(self.prng.range(1, 6));
        let kinds = LifecycleKind::ALL;
        let kind = *self.prng.pick(kinds).expect("there are kinds");
        let effects = match newest.peers.get(&region) {
            None => vec![self.random_start(region, HardState::default(), 0)],
            Some(state) => match self.prng.below(4) {
                0 => vec![LogEffect::End { region, peer: state.peer }],
                1 => {
                    // A Raft snapshot for the same peer.
                    let hard_state = state.hard_state.unwrap_or_default();
                    let mut start = self.random_start(region, hard_state, state.last().index);
                    if let LogEffect::Start { peer, .. } = &mut start {
                        *peer = state.peer;
                    }
                    vec![start]
                }
                2 => {
                    vec![
                        LogEffect::End { region, peer: state.peer },
                        self.random_start(region, HardState::default(), 0),
                    ]
                }
                _ => Vec::new(),
            },
        };
        Record::Lifecycle(lifecycle(self.last_event, kind, effects))
    }

    fn random_start(&mut self, region: RegionId, old: HardState, above: u64) -> LogEffect {
        let peer = PeerId(self.next_peer);
        self.next_peer += 1;
        let truncated = Position { index: above + 5 + self.prng.below(5), term: old.term + 5 };
        LogEffect::Start {
            region,
            peer,
            hard_state: HardState { term: truncated.term, vote: 0, commit: truncated.index },
            truncated,
            entries: self.random_entries(truncated.term),
        }
    }

    fn applied(&self, region: RegionId, peer: PeerId) -> u64 {
        let engine = self.engine.peers.get(&region);
        engine.filter(|(owner, _)| *owner == peer).map_or(0, |e| e.1)
    }

    /// Simulates an engine flush of a random prefix of the durable entries.
    pub(crate) fn flush(&mut self) {
        let mut peers = BTreeMap::new();
        for (&region, state) in &self.acknowledged.peers {
            let low = self.applied(region, state.peer).max(state.truncated.index);
            // Entries that later records replace were not committed, so they were not applied.
            let safe = self.safe_index(region, state.peer, state.last().index);
            let applied = self.prng.range(low, safe.max(low) + 1);
            peers.insert(region, (state.peer, applied));
        }
        let last_event = self.acknowledged.lifecycle.last_key_value();
        self.engine = EngineState {
            peers,
            ahead_of: None,
            last_event: last_event.map_or(self.engine.last_event, |(&event, _)| event),
        };
        self.report_flush();
    }

    /// Returns the highest index, at most `last`, that no unacknowledged record overwrites.
    fn safe_index(&self, region: RegionId, peer: PeerId, last: u64) -> u64 {
        let replaced = self.appended.iter().filter_map(|record| match record {
            Record::Entries { region: r, peer: p, first_index, .. } if (*r, *p) == (region, peer) => {
                Some(first_index - 1)
            }
            _ => None,
        });
        replaced.fold(last, u64::min)
    }

    pub(crate) fn report_flush(&mut self) {
        let applied = self.engine.peers.iter().map(|(&region, &(peer, index))| (region, peer, index));
        self.log.flushed(applied, self.engine.last_event);
    }

    /// Commits, with a concurrent purge if `purge` is set. Returns false if power was lost.
    pub(crate) fn commit(&mut self, purge: bool) -> bool {
        let log = &self.log;
        let done = if purge {
            let (commit, stats) = block_on_both(log.commit(), log.purge());
            commit.and(stats)
        } else {
            block_on(log.commit()).map(|_| PurgeStats::default())
        };
        let done = done.map(|stats| self.record_purge(stats));
        self.acknowledge(done)
    }

    /// Purges the log. Returns false if power was lost.
    pub(crate) fn purge(&mut self) -> bool {
        match block_on(self.log.purge()) {
            Ok(stats) => {
                self.record_purge(stats);
                true
            }
            Err(error) => self.acknowledge(Err(error)),
        }
    }

    fn record_purge(&mut self, stats: PurgeStats) {
        self.coverage.segments_freed += stats.segments_freed;
        self.coverage.segments_rewritten += stats.segments_rewritten;
    }

    /// Takes the result of a commit. On success, all appended records count as durable. Returns false if power was
    /// lost.
    pub(crate) fn acknowledge(&mut self, done: Result<(), LogError>) -> bool {
        match done {
            Ok(()) => {
                self.acknowledged = self.newest();
                self.appended.clear();
                true
            }
            Err(LogError::Failed(_)) if self.disk.crashed() => {
                assert!(self.log.commit_now().is_err(), "a failed log stays failed");
                false
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Loses power, or kills the process if `survival` is `None`, and reopens the log. It must recover all acknowledged
    /// records and a prefix of the others.
    pub(crate) fn restart(&mut self, survival: Option<Survival>) -> Recovered {
        let seed = self.prng.next_u64();
        self.disk = match survival {
            Some(survival) => self.disk.after_power_loss(survival, seed),
            None => self.disk.after_kill(),
        };
        let opening = RaftLog::open_on(self.disk.clone(), SHARD, self.config.clone(), &self.engine);
        let (log, recovered) = block_on(opening).expect("the log opens");
        assert_eq!(recovered.corruption, None, "{survival:?}");
        self.log = log;
        self.advance_model(&recovered);
        self.report_flush();
        self.coverage.restarts += 1;
        self.coverage.blocks_discarded += recovered.stats.blocks_discarded;
        recovered
    }

    /// Advances the model to the recovered state, which must be the acknowledged records plus a prefix of the others.
    fn advance_model(&mut self, recovered: &Recovered) {
        let mut differences = Vec::new();
        let appended = std::mem::take(&mut self.appended);
        let mut model = self.acknowledged.clone();
        // The log may split a batch of entries into several records, of which only some survive.
        let pieces: Vec<Record> = appended.iter().flat_map(split_entries).collect();
        let mut next = pieces.iter();
        loop {
            match model.difference(recovered, &self.engine) {
                None => break,
                Some(difference) => differences.push(difference),
            }
            let Some(record) = next.next() else {
                panic!(
                    "the recovered state is not the acknowledged records plus a prefix of the rest: {differences:#?}"
                );
            };
            model.apply(record);
            self.coverage.unacknowledged_kept += 1;
        }
        self.coverage.unacknowledged_lost += next.len() as u64;
        self.acknowledged = model;
        self.acknowledged.check_reads(&self.log);
        self.last_event = self.last_event.max(recovered.last_event);
    }

    /// Advances the clock by the default `seal_after`, so that a seal becomes due.
    pub(crate) fn idle(&mut self) {
        self.disk.advance(Duration::from_millis(10));
    }
}

fn split_entries(record: &Record) -> Vec<Record> {
    match record {
        Record::Entries { region, peer, first_index, entries } if !entries.is_empty() => (*first_index..)
            .zip(entries)
            .map(|(first_index, entry)| Record::Entries {
                region: *region,
                peer: *peer,
                first_index,
                entries: vec![entry.clone()],
            })
            .collect(),
        _ => vec![record.clone()],
    }
}

pub(crate) fn open(
    disk: &FaultyDisk,
    engine: &EngineState,
) -> Result<(RaftLog<FaultyDisk>, Recovered), raftlog::OpenError> {
    block_on(RaftLog::open_on(disk.clone(), SHARD, small_config(), engine))
}

/// A synchronous commit.
pub(crate) trait CommitNow {
    fn commit_now(&self) -> Result<(), LogError>;
}

impl CommitNow for RaftLog<FaultyDisk> {
    fn commit_now(&self) -> Result<(), LogError> {
        block_on(self.commit()).map(drop)
    }
}
