//! The `Storage` of raft-rs: the terms of a peer's whole log, and an entry cache for its tail.
//!
//! The shard owns the log itself. The cache holds every unapplied entry, because raft-rs reads those synchronously. It
//! also holds applied entries for lagging followers, up to a size limit. Terms are run-length encoded.
//!
//! ```text
//!   truncated        cache_first        applied           last
//!       |  terms only     |   terms and bytes, evictable    |  terms and bytes, pinned  |
//! ```
//!
//! If a follower needs older entries, the view records a fetch request ([`LogView::take_new_fetches`]) and returns
//! `LogTemporarilyUnavailable`. raft-rs retries once the shard has read the entries from its log.

use crate::eraftpb::{ConfState, Entry, HardState, Snapshot};
use prost::Message;
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::RefCell;
use std::collections::VecDeque;

/// Maximum pending fetches, and pending snapshot requests. raft-rs retries others at the next heartbeat response.
const PENDING_MAX: usize = 8;
/// Maximum raft-rs calls that wait for one fetch. Further calls are repeats and are dropped.
const WAITERS_MAX: usize = 8;

/// Consecutive entries with the same term, from `first` up to the next run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TermRun {
    first: u64,
    term: u64,
}

/// The range `[low, high)` of uncached entries that a follower needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FetchRange {
    pub(crate) low: u64,
    pub(crate) high: u64,
    /// Limit on the total size of the entries. The first entry may exceed it.
    pub(crate) max_bytes: u64,
}

#[derive(Debug)]
struct PendingFetch {
    range: FetchRange,
    /// Whether `take_new_fetches` has handed the range to the shard.
    is_issued: bool,
    waiters: Vec<GetEntriesContext>,
}

/// The storage that a peer's `RawNode` reads.
#[derive(Debug, Default)]
pub(crate) struct LogView {
    hard_state: HardState,
    conf_state: ConfState,
    /// The first run starts at the truncated index.
    runs: VecDeque<TermRun>,
    /// The index of the last entry that was removed from the start of the log.
    truncated: u64,
    last: u64,
    /// Entries `[cache_first, last]` with their encoded lengths.
    cache: VecDeque<(Entry, u32)>,
    cache_bytes: usize,
    /// Entries that the shard has just read from its log, kept only while the waiting raft-rs calls are retried.
    fetched: Vec<Entry>,
    pending_fetches: RefCell<Vec<PendingFetch>>,
    snapshot_requests: RefCell<Vec<u64>>,
}

impl LogView {
    /// Creates a view of a log that is truncated at `start` and holds `entries`.
    pub(crate) fn new(hard_state: HardState, conf_state: ConfState, start: LogPosition, entries: Vec<Entry>) -> Self {
        let LogPosition { index, term } = start;
        let runs = VecDeque::from([TermRun { first: index, term }]);
        let mut view = LogView { hard_state, conf_state, runs, truncated: index, last: index, ..LogView::default() };
        view.append(entries);
        view
    }

    /// Returns the index that precedes the log's first entry.
    pub(crate) fn truncated(&self) -> u64 {
        self.truncated
    }

    /// Returns the memory of the cached entries. A slot in the cache is larger than a small entry.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.cache_bytes + self.cache.len() * size_of::<(Entry, u32)>()
    }

    fn cache_first(&self) -> u64 {
        self.last + 1 - self.cache.len() as u64
    }

    /// Appends contiguous `entries`, replacing all existing entries from the first one's index on.
    pub(crate) fn append(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let mut entries = entries.into_iter().peekable();
        let Some(first) = entries.peek().map(|entry| entry.index) else { return };
        assert!(
            self.truncated < first && first <= self.last + 1,
            "appending at {first} to a log of ({}, {}]",
            self.truncated,
            self.last
        );
        self.truncate_suffix(first);
        for entry in entries {
            assert_eq!(entry.index, self.last + 1, "entries must be contiguous");
            if self.runs.back().is_none_or(|run| run.term != entry.term) {
                self.runs.push_back(TermRun { first: entry.index, term: entry.term });
            }
            self.last = entry.index;
            let size = entry.encoded_len();
            self.cache_bytes += size;
            self.cache.push_back((entry, u32::try_from(size).unwrap_or(u32::MAX)));
        }
    }

    /// Removes all entries from index `from` on.
    fn truncate_suffix(&mut self, from: u64) {
        while self.last >= from {
            self.last -= 1;
            if let Some((_, size)) = self.cache.pop_back() {
                self.cache_bytes -= size as usize;
            }
        }
        while self.runs.back().is_some_and(|run| run.first >= from && run.first > self.truncated) {
            self.runs.pop_back();
        }
        self.fetched.truncate(self.fetched.iter().take_while(|entry| entry.index < from).count());
    }

    /// Removes all entries up to and including `index`, and keeps the term of `index`.
    pub(crate) fn compact_to(&mut self, index: u64) {
        if index <= self.truncated {
            return;
        }
        assert!(index <= self.last, "truncating at {index}, the log ends at {}", self.last);
        let term = self.run_of(index).expect("inside the log").term;
        while self.cache_first() <= index && !self.cache.is_empty() {
            self.evict_first();
        }
        while self.runs.front().is_some_and(|run| run.first <= index) {
            self.runs.pop_front();
        }
        self.runs.push_front(TermRun { first: index, term });
        self.truncated = index;
        self.fetched.clear();
    }

    /// Evicts applied entries, oldest first, until the cache holds at most `bytes`.
    pub(crate) fn evict(&mut self, applied: u64, bytes: usize) {
        while self.cached_bytes() > bytes && self.cache_first() <= applied && !self.cache.is_empty() {
            self.evict_first();
        }
        if self.cache.capacity() > 64 && self.cache.len() < self.cache.capacity() / 4 {
            self.cache.shrink_to(self.cache.len() * 2);
        }
    }

    pub(crate) fn shrink_cache(&mut self) {
        self.cache.shrink_to_fit();
    }

    fn evict_first(&mut self) {
        if let Some((_, size)) = self.cache.pop_front() {
            self.cache_bytes -= size as usize;
        }
    }

    fn run_of(&self, index: u64) -> Option<TermRun> {
        let after = self.runs.partition_point(|run| run.first <= index);
        self.runs.get(after.checked_sub(1)?).copied()
    }

    /// Returns the ranges requested since the last call.
    pub(crate) fn take_new_fetches(&mut self) -> Vec<FetchRange> {
        let mut new = Vec::new();
        for pending in self.pending_fetches.get_mut().iter_mut().filter(|pending| !pending.is_issued) {
            pending.is_issued = true;
            new.push(pending.range);
        }
        new
    }

    /// Returns the peers that came to need a snapshot since the last call.
    pub(crate) fn take_snapshot_requests(&mut self) -> Vec<u64> {
        std::mem::take(self.snapshot_requests.get_mut())
    }

    /// Stores the result of a fetch, and returns the raft-rs calls that waited for it.
    ///
    /// The entries are kept until [`LogView::drop_fetched`]. Entries that were overwritten or compacted meanwhile are
    /// dropped. If none remain, the waiters request the range again.
    pub(crate) fn on_fetched(&mut self, low: u64, entries: Vec<Entry>) -> Vec<GetEntriesContext> {
        let pending = self.pending_fetches.get_mut();
        let Some(at) = pending.iter().position(|pending| pending.range.low == low && pending.is_issued) else {
            return Vec::new();
        };
        let pending = pending.remove(at);
        let is_current = |index: u64, entry: &Entry| {
            entry.index == index
                && index > self.truncated
                && index <= self.last
                && self.run_of(index).is_some_and(|run| run.term == entry.term)
        };
        let count = (low..).zip(&entries).take_while(|(index, entry)| is_current(*index, entry)).count();
        self.fetched = entries;
        self.fetched.truncate(count);
        pending.waiters
    }

    /// Drops the entries stored by [`LogView::on_fetched`].
    pub(crate) fn drop_fetched(&mut self) {
        self.fetched = Vec::new();
    }

    fn request_fetch(&self, range: FetchRange, waiter: GetEntriesContext) {
        let mut fetches = self.pending_fetches.borrow_mut();
        if let Some(pending) = fetches.iter_mut().find(|pending| pending.range.low == range.low) {
            if pending.waiters.len() < WAITERS_MAX {
                pending.waiters.push(waiter);
            }
        } else if fetches.len() < PENDING_MAX {
            fetches.push(PendingFetch { range, is_issued: false, waiters: vec![waiter] });
        }
    }
}

/// Returns the longest prefix of `entries` within `max_bytes`, and at least one entry.
fn limit_size<'a>(entries: impl Iterator<Item = (&'a Entry, u64)>, max_bytes: u64) -> Vec<Entry> {
    let mut sum = 0u64;
    entries
        .take_while(|(_, size)| {
            let first = sum == 0;
            sum += size.max(&1);
            first || sum <= max_bytes
        })
        .map(|(entry, _)| entry.clone())
        .collect()
}

impl Storage for LogView {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state, self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        assert!(high <= self.last + 1, "reading up to {high}, the log ends at {}", self.last);
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if low <= self.truncated {
            return Err(Error::Store(StorageError::Compacted));
        }
        if low >= self.cache_first() {
            let skip = (low - self.cache_first()) as usize;
            let found = self.cache.iter().skip(skip).take((high - low) as usize);
            return Ok(limit_size(found.map(|(entry, size)| (entry, u64::from(*size))), max_bytes));
        }
        if let Some(at) = self.fetched.iter().position(|entry| entry.index == low) {
            let found = self.fetched[at..].iter().take((high - low) as usize);
            return Ok(limit_size(found.map(|entry| (entry, entry.encoded_len() as u64)), max_bytes));
        }
        if !context.can_async() {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let high = high.min(self.cache_first());
        self.request_fetch(FetchRange { low, high, max_bytes }, context);
        Err(Error::Store(StorageError::LogTemporarilyUnavailable))
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.truncated {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last {
            return Err(Error::Store(StorageError::Unavailable));
        }
        Ok(self.run_of(index).expect("runs cover the whole log").term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut requests = self.snapshot_requests.borrow_mut();
        if !requests.contains(&to) && requests.len() < PENDING_MAX {
            requests.push(to);
        }
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

#[cfg(test)]
mod tests;

/// The index and term of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct LogPosition {
    pub index: u64,
    pub term: u64,
}
