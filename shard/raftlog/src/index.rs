//! The in-memory index: each peer's latest state, the locations of its entries, and the live data of each segment.
//!
//! Append and replay both call [`Index::apply`], so they build the same state. It does not read entry data.

use std::collections::BTreeMap;

use base::{PeerId, RegionId};

use super::record::{EntryData, HardState, Lifecycle, LogEffect, Position, Record};
use super::retention::Retention;
use super::runs::{BlockAddr, LiveUsage, Run, Runs};

/// Size that is accounted for a small record (hard state, truncation or corruption mark).
const SMALL_RECORD_BYTES: u64 = 32;

/// A peer's log.
#[derive(Debug, Default)]
pub(crate) struct PeerLog {
    pub(crate) peer: PeerId,
    pub(crate) hard_state: Option<HardState>,
    /// The last truncated entry.
    pub(crate) truncated: Position,
    /// The last entry that the engine has flushed.
    pub(crate) flushed: u64,
    pub(crate) runs: Runs,
    // The segments that hold the latest small record of each kind.
    hard_state_segment: Option<u64>,
    truncated_segment: Option<u64>,
    corrupt_segment: Option<u64>,
    /// Whether `truncated` is ahead of the newest `Truncated` record. The next purge then writes such a record.
    unsaved: bool,
}

impl PeerLog {
    pub(crate) fn is_corrupt(&self) -> bool {
        self.corrupt_segment.is_some()
    }

    /// Returns the last entry, or the truncation point if the log is empty.
    pub(crate) fn last(&self) -> Position {
        self.runs.last().unwrap_or(self.truncated)
    }

    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        if index == self.truncated.index {
            return Some(self.truncated.term);
        }
        self.runs.locate(index).map(|run| run.term)
    }

    /// Returns the index up to which entries are truncated or flushed, and may be purged.
    pub(crate) fn released(&self) -> u64 {
        self.runs.released()
    }

    /// Sets `location`, the segment of a small record, to `to`, and moves the record's size in `usage` with it.
    fn relocate(location: &mut Option<u64>, to: Option<u64>, usage: &mut LiveUsage) {
        if let Some(segment) = std::mem::replace(location, to) {
            usage.sub(segment, SMALL_RECORD_BYTES);
            usage.small_bytes -= SMALL_RECORD_BYTES;
        }
        if let Some(segment) = to {
            usage.add(segment, SMALL_RECORD_BYTES);
            usage.small_bytes += SMALL_RECORD_BYTES;
        }
    }

    fn forget(&mut self, usage: &mut LiveUsage) {
        self.runs.cut_from(0, usage);
        for location in [&mut self.hard_state_segment, &mut self.truncated_segment, &mut self.corrupt_segment] {
            Self::relocate(location, None, usage);
        }
    }

    fn set_truncated(&mut self, at: Position, segment: u64, usage: &mut LiveUsage) {
        self.truncated = at;
        self.unsaved = false;
        self.runs.drop_through(at.index, usage);
        Self::relocate(&mut self.truncated_segment, Some(segment), usage);
    }

    fn set_hard_state(&mut self, state: HardState, segment: u64, usage: &mut LiveUsage) {
        self.hard_state = Some(state);
        Self::relocate(&mut self.hard_state_segment, Some(segment), usage);
    }

    /// Indexes `entries`, which start at index `first`. New entries replace all entries from `first` on. Entries that a
    /// purge has `rewritten` replace only those with the same indexes.
    fn put_entries(
        &mut self,
        first: u64,
        entries: &[impl EntryData],
        rewritten: bool,
        at: BlockAddr,
        usage: &mut LiveUsage,
    ) {
        let skip = (self.truncated.index + 1).saturating_sub(first);
        let entries = entries.get(usize::try_from(skip).unwrap_or(usize::MAX)..);
        let mut first = first + skip;
        if !rewritten {
            self.runs.cut_from(first, usage);
        }
        let entries = entries.unwrap_or(&[]);
        for same_term in entries.chunk_by(|a, b| a.term() == b.term()) {
            let bytes: usize = same_term.iter().map(|entry| entry.encoded_len() + 8).sum();
            let run = Run {
                first,
                term: same_term[0].term(),
                segment: at.segment,
                count: u32::try_from(same_term.len()).expect("a record holds fewer entries"),
                bytes: u32::try_from(bytes).expect("a record is smaller"),
                start: at.unit,
                end: at.unit,
                live: true,
            };
            first = run.next();
            if rewritten {
                self.runs.replace(run, usage);
            } else {
                self.runs.push(run, usage);
            }
        }
    }
}

/// A lifecycle record whose effects the engine has not flushed yet.
#[derive(Clone, Copy, Debug)]
struct Event {
    at: BlockAddr,
    bytes: u64,
}

/// The index of all peers and unflushed lifecycle events.
#[derive(Debug, Default)]
pub(crate) struct Index {
    pub(crate) retention: Option<Retention>,
    /// Boxed, because the nodes of the tree are often half empty.
    pub(crate) peers: BTreeMap<RegionId, Box<PeerLog>>,
    pub(crate) usage: LiveUsage,
    /// Highest lifecycle event seen.
    pub(crate) last_event: u64,
    /// The last event that the engine has flushed.
    flushed_event: u64,
    events: BTreeMap<u64, Event>,
}

impl Index {
    /// Returns the log of `region`. Resets it if `peer` is newer than the log's peer, and returns `None` if `peer` is
    /// older.
    fn peer(&mut self, region: RegionId, peer: PeerId) -> Option<(&mut PeerLog, &mut LiveUsage)> {
        let log = &mut **self.peers.entry(region).or_default();
        if log.peer > peer {
            return None;
        }
        if log.peer < peer {
            log.forget(&mut self.usage);
            *log = PeerLog { peer, ..PeerLog::default() };
        }
        Some((log, &mut self.usage))
    }

    /// Returns whether a newer peer of `region` has replaced `peer`.
    pub(crate) fn is_stale(&self, region: RegionId, peer: PeerId) -> bool {
        self.peers.get(&region).is_some_and(|log| log.peer > peer)
    }

    /// Indexes a record of `len` bytes in the block at `at`. `rewritten` marks a copy that a purge made. Records of
    /// stale peers are ignored.
    pub(crate) fn apply(&mut self, record: &Record, rewritten: bool, len: usize, at: BlockAddr) {
        match record {
            Record::HardState { region, peer, state } => {
                if let Some((log, usage)) = self.peer(*region, *peer) {
                    log.set_hard_state(*state, at.segment, usage);
                }
            }
            Record::Entries { region, peer, first_index, entries } => {
                self.apply_entries((*region, *peer), *first_index, entries, rewritten, at);
            }
            Record::Truncated { region, peer, at: to } => {
                if let Some((log, usage)) = self.peer(*region, *peer)
                    && to.index >= log.truncated.index
                {
                    log.set_truncated(*to, at.segment, usage);
                }
            }
            Record::CorruptionMark { region, peer, is_corrupt } => {
                if let Some((log, usage)) = self.peer(*region, *peer) {
                    let location = is_corrupt.then_some(at.segment);
                    PeerLog::relocate(&mut log.corrupt_segment, location, usage);
                }
            }
            Record::Lifecycle(lifecycle) => self.apply_lifecycle(lifecycle, rewritten, len, at),
        }
    }

    /// Like [`apply`](Self::apply), for a [`Record::Entries`].
    pub(crate) fn apply_entries(
        &mut self,
        (region, peer): (RegionId, PeerId),
        first_index: u64,
        entries: &[impl EntryData],
        rewritten: bool,
        at: BlockAddr,
    ) {
        if let Some((log, usage)) = self.peer(region, peer) {
            log.put_entries(first_index, entries, rewritten, at, usage);
        }
    }

    fn apply_lifecycle(&mut self, lifecycle: &Lifecycle, rewritten: bool, len: usize, at: BlockAddr) {
        let event = lifecycle.event;
        self.last_event = self.last_event.max(event);
        if event > self.flushed_event {
            let bytes = len as u64;
            if let Some(old) = self.events.insert(event, Event { at, bytes }) {
                self.usage.sub(old.at.segment, old.bytes);
            }
            self.usage.add(at.segment, bytes);
        }
        // The original record's effects have been applied. Applying them again would undo later records.
        if rewritten {
            return;
        }
        for effect in &lifecycle.effects {
            match effect {
                LogEffect::Start { region, peer, hard_state, truncated, entries } => {
                    let Some((log, usage)) = self.peer(*region, *peer) else { continue };
                    let state = merge_hard_states(log.hard_state, *hard_state);
                    log.runs.cut_from(0, usage);
                    (log.runs, log.flushed) = (Runs::default(), 0);
                    log.set_hard_state(state, at.segment, usage);
                    log.set_truncated(*truncated, at.segment, usage);
                    log.put_entries(truncated.index + 1, entries, false, at, usage);
                }
                LogEffect::End { region, peer } => {
                    if !self.is_stale(*region, *peer)
                        && let Some(mut log) = self.peers.remove(region)
                    {
                        log.forget(&mut self.usage);
                    }
                }
            }
        }
    }

    /// Merges each peer's current hard state into the `Start` effects of `lifecycle`, so that term, vote and commit
    /// never regress. Once older segments are purged, this record is the only copy.
    pub(crate) fn preserve_hard_states(&self, lifecycle: &mut Lifecycle) {
        let mut ended = Vec::new();
        for effect in &mut lifecycle.effects {
            match effect {
                LogEffect::End { region, .. } => ended.push(*region),
                LogEffect::Start { region, peer, hard_state, .. } => {
                    let log = self.peers.get(region).filter(|log| log.peer == *peer && !ended.contains(region));
                    *hard_state = merge_hard_states(log.and_then(|log| log.hard_state), *hard_state);
                }
            }
        }
    }

    /// Records an engine flush: each peer's applied index, and the last lifecycle event.
    pub(crate) fn flushed(&mut self, applied: impl IntoIterator<Item = (RegionId, PeerId, u64)>, event: u64) {
        for (region, peer, index) in applied {
            if let Some(log) = self.peers.get_mut(&region)
                && log.peer == peer
                && index > log.flushed
            {
                log.flushed = index;
                log.runs.release_through(index, &mut self.usage);
            }
        }
        self.flushed_event = self.flushed_event.max(event);
        while let Some(entry) = self.events.first_entry()
            && *entry.key() <= self.flushed_event
        {
            let event = entry.remove();
            self.usage.sub(event.at.segment, event.bytes);
        }
    }

    /// Returns the size of the entries and events that the engine has not flushed yet.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.usage.total.bytes - self.usage.small_bytes
    }

    /// Drops the runs of flushed entries if there are more than `limit` runs. These entries then count as truncated.
    pub(crate) fn prune(&mut self, limit: u64) {
        if self.usage.runs <= limit {
            return;
        }
        for log in self.peers.values_mut() {
            let dead = log.runs.iter().take_while(|run| !run.live).last();
            if let Some(run) = dead {
                log.truncated = Position { index: run.next() - 1, term: run.term };
                log.unsaved = true;
                log.runs.drop_through(log.truncated.index, &mut self.usage);
            }
        }
    }

    /// Returns the truncations that must be recorded before the segments below `oldest`, all obsolete, are purged.
    pub(crate) fn truncations_below(&self, oldest: u64) -> Vec<(RegionId, PeerId, Position)> {
        let mut truncations = Vec::new();
        for (&region, log) in &self.peers {
            let purged = log.runs.iter().rfind(|run| run.segment < oldest);
            let at = match purged {
                Some(run) => Position { index: run.next() - 1, term: run.term },
                None if log.unsaved => log.truncated,
                None => continue,
            };
            truncations.push((region, log.peer, at));
        }
        truncations
    }

    /// Returns up to `limit` regions after `after` that have live records in `segment`.
    pub(crate) fn regions_in(&self, segment: u64, after: Option<RegionId>, limit: usize) -> Vec<RegionId> {
        let from = after.map_or(RegionId(0), |region| RegionId(region.0.saturating_add(1)));
        self.peers
            .range(from..)
            .filter(|(_, log)| {
                let small = [log.hard_state_segment, log.truncated_segment, log.corrupt_segment];
                small.contains(&Some(segment)) || log.runs.iter().any(|run| run.live && run.segment == segment)
            })
            .map(|(&region, _)| region)
            .take(limit)
            .collect()
    }

    /// Returns the live small records of `region` in `segment`, for rewriting.
    pub(crate) fn small_records_in(&self, region: RegionId, segment: u64) -> Vec<Record> {
        let mut records = Vec::new();
        let Some(log) = self.peers.get(&region) else { return records };
        let (peer, segment) = (log.peer, Some(segment));
        if let Some(state) = log.hard_state
            && log.hard_state_segment == segment
        {
            records.push(Record::HardState { region, peer, state });
        }
        if log.truncated_segment == segment {
            let at = log.truncated;
            records.push(Record::Truncated { region, peer, at });
        }
        if log.corrupt_segment == segment {
            records.push(Record::CorruptionMark { region, peer, is_corrupt: true });
        }
        records
    }

    /// Injected bug ([`super::LogConfig::injected_lost_hard_states`]): treats the hard state record as obsolete.
    pub(crate) fn drop_hard_state_record(&mut self, region: RegionId) {
        if let Some(log) = self.peers.get_mut(&region) {
            PeerLog::relocate(&mut log.hard_state_segment, None, &mut self.usage);
        }
    }

    /// Returns the unflushed events in `segment`, with their block addresses.
    pub(crate) fn events_in(&self, segment: u64) -> Vec<(u64, BlockAddr)> {
        let events = self.events.iter().filter(|(_, event)| event.at.segment == segment);
        events.map(|(&number, event)| (number, event.at)).collect()
    }

    /// Returns the block address of `event`, unless the engine has flushed the event.
    pub(crate) fn event_at(&self, event: u64) -> Option<BlockAddr> {
        self.events.get(&event).map(|event| event.at)
    }

    /// Removes the entries of `region` from the first gap among its unflushed entries on. Returns whether there was
    /// such a gap, which means that records were lost.
    pub(crate) fn cut_at_gap(&mut self, region: RegionId) -> bool {
        let Some(log) = self.peers.get_mut(&region) else { return false };
        // Flushed entries may have gaps. Only those after the last such gap stay readable.
        let mut next = log.truncated.index + 1;
        let mut below = None;
        let mut cut = None;
        for run in log.runs.iter() {
            if run.first != next {
                if run.first > log.released() + 1 {
                    cut = Some(next);
                    break;
                }
                // The term of a missing entry is unknown, but is at most that of the next one. A caller that resumes
                // from a flush takes the term from the engine.
                let index = run.first.min(log.released());
                below = Some(Position { index, term: run.term });
            }
            next = run.next();
        }
        if let Some(cut) = cut {
            log.runs.cut_from(cut, &mut self.usage);
        }
        if let Some(below) = below {
            log.truncated = below;
            log.unsaved = true;
            log.runs.drop_through(below.index, &mut self.usage);
        }
        cut.is_some()
    }
}

/// Returns `new`, but keeps the term, vote and commit index of `old` where they would regress.
fn merge_hard_states(old: Option<HardState>, new: HardState) -> HardState {
    let Some(old) = old else { return new };
    let commit = old.commit.max(new.commit);
    if old.term > new.term || (old.term == new.term && new.vote == 0) {
        return HardState { commit, ..old };
    }
    HardState { commit, ..new }
}
