//! The range cache, which serves repeated scans from packed [runs](mvcc::runs).
//!
//! The runs that scans get always agree with the engine. A write drops the runs whose ranges it changes. Any other change
//! of a range voids its `RangePlan`s, and so drops its runs too. No run crosses a region's bound. A scan takes a copy of
//! the map together with its engine snapshot, and can then read both on any thread.
//!
//! This module decides what to load and what to evict. `read::cached_runs` carries out the loads.

mod seen;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use base::{RegionId, keys};
use bytes::Bytes;
use engine::BatchOp;
use engine::rocks::CacheReservation;
use mvcc::Cf;
use mvcc::run_loader::RunKind;
use mvcc::runs::{Miss, Run, RunView, Runs};

pub(crate) use self::seen::KeyRange;
use self::seen::SeenRanges;
use crate::types::RangeCacheConfig;

/// The most ranges that wait for their load.
const WANTED_MAX: usize = 1024;
/// The most runs that one load reads.
const RUNS_PER_LOAD: usize = 32;
/// While the cache is less than half full, a load reads at least this many runs.
const RUNS_READ_AHEAD: usize = 8;
/// The most runs of each kind that one eviction examines.
const RUNS_PER_SWEEP: usize = 256;
/// The most runs that are dropped without a yield. A region may have thousands.
const RUNS_PER_DROP: usize = 64;
/// The most changes that a load in flight tells apart. One more discards all its runs.
const CHANGES_MAX: usize = 1024;
/// After a run that no scan has read, this many times its rows must miss before the next load.
const DEBT_PER_ROW: u64 = 32;
/// The limit of that debt, so that a new workload is cached soon.
const DEBT_MAX: u64 = 1 << 18;

/// The positions of the two kinds of runs.
const RAW: usize = 0;
const TXN: usize = 1;

/// The range cache of one shard.
pub(crate) struct RangeCache {
    config: RangeCacheConfig,
    /// At [`RAW`] and [`TXN`].
    spaces: [Space; 2],
    bytes: u64,
    wanted: VecDeque<Wanted>,
    loading: Option<Loading>,
    /// Writes in flight on the blocking pool. No load starts meanwhile, because its snapshot could lack them.
    pool_writes: u32,
    /// Changed ranges that still have runs. No scan may use runs meanwhile.
    dropping: Vec<KeyRange>,
    /// The entries that must miss before the next load. Wasted loads raise it, and useful ones lower it.
    debt: u64,
    missed_entries: u64,
    /// Until this time, the cache is known to have neither space nor a run to evict.
    full_until: u32,
    /// Whether the task that loads runs and resizes the reservation is running.
    pub(crate) has_loader: bool,
    /// The runs' memory in the block cache. The first load creates it.
    pub(crate) reservation: Option<Arc<CacheReservation>>,
}

/// The state of one kind of runs.
#[derive(Default)]
struct Space {
    runs: Runs,
    seen: SeenRanges,
    /// Where the next eviction continues.
    hand: Bytes,
}

struct Wanted {
    region: RegionId,
    kind: RunKind,
    range: KeyRange,
}

/// The load in flight, and the changes of its range since its snapshot.
struct Loading {
    space: usize,
    gap: (Bytes, Bytes),
    changes: Vec<KeyRange>,
}

/// What to load next.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) region: RegionId,
    pub(crate) kind: RunKind,
    /// A range without runs. It may exceed the region.
    pub(crate) gap: (Bytes, Bytes),
    /// The end of the wanted part.
    pub(crate) until: Vec<u8>,
    pub(crate) bytes_min: usize,
    pub(crate) bytes_max: usize,
}

impl RangeCache {
    pub(crate) fn new(config: RangeCacheConfig) -> RangeCache {
        let (spaces, wanted, loading, reservation) = Default::default();
        RangeCache {
            config,
            spaces,
            bytes: 0,
            wanted,
            loading,
            pool_writes: 0,
            dropping: Vec::new(),
            debt: 0,
            missed_entries: 0,
            full_until: 0,
            has_loader: false,
            reservation,
        }
    }

    /// Sets the limit. Above it all runs are dropped, since evicting a part would leave the allocator's pages in use.
    pub(crate) fn resize(&mut self, bytes_max: u64) {
        (self.config.bytes_max, self.full_until) = (bytes_max, 0);
        if self.bytes > bytes_max {
            self.drop_range(b"", b"");
        }
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.config.bytes_max
    }

    /// Returns the entries that scans have read from the engine, in total.
    pub(crate) fn missed_entries(&self) -> u64 {
        self.missed_entries
    }

    /// Returns the memory of the runs.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the runs for a scan of the engine's current data.
    pub(crate) fn view(&self, kind: RunKind, now: u32) -> Option<RunView> {
        let (runs, miss_entries_min) = (&self.spaces[space_of(kind)].runs, self.config.miss_entries_min);
        let is_usable = self.config.bytes_max > 0 && self.dropping.is_empty();
        is_usable.then(|| RunView { runs: runs.clone(), now, miss_entries_min })
    }

    /// Records the misses of a scan.
    pub(crate) fn record(&mut self, region: RegionId, kind: RunKind, misses: &[Miss], now: u32) {
        self.missed_entries += misses.iter().map(|miss| miss.entries).sum::<u64>();
        for miss in misses.iter().filter(|_| now >= self.full_until) {
            if self.debt > 0 {
                self.debt = self.debt.saturating_sub(miss.entries.max(1));
            } else if self.wanted.len() < WANTED_MAX {
                let again = self.spaces[space_of(kind)].seen.record(miss, self.config.bytes_max);
                self.wanted.extend(again.into_iter().map(|range| Wanted { region, kind, range }));
            }
        }
    }

    /// Returns whether the load of a range can start.
    pub(crate) fn wants_loads(&self) -> bool {
        !self.wanted.is_empty() && self.pool_writes == 0
    }

    /// Returns the next load, and from now on tracks the changes of its gap. Take its snapshot before any await.
    pub(crate) fn start_load(&mut self, now: u32) -> Option<Load> {
        if self.pool_writes > 0 {
            return None;
        }
        let RangeCacheConfig { bytes_max, run_bytes, protected_secs, .. } = self.config;
        let (Wanted { region, kind, range: (_, until) }, gap) = loop {
            let wanted = self.wanted.pop_front()?;
            if let Some(gap) = self.spaces[space_of(wanted.kind)].runs.first_gap(&wanted.range.0, &wanted.range.1) {
                break (wanted, gap);
            }
        };
        // A load may exceed its limit by a run, and the last run may be larger than the others.
        let margin = 2 * run_bytes as u64;
        self.evict(now, protected_secs, bytes_max.saturating_sub(2 * margin));
        let Some(free) = bytes_max.checked_sub(self.bytes + margin) else {
            self.wanted.clear();
            self.full_until = now + 1;
            return None;
        };
        self.loading = Some(Loading { space: space_of(kind), gap: gap.clone(), changes: Vec::new() });
        let bytes_min = if self.bytes < bytes_max / 2 { RUNS_READ_AHEAD * run_bytes } else { 0 };
        Some(Load { region, kind, gap, until, bytes_min, bytes_max: (RUNS_PER_LOAD * run_bytes).min(free as usize) })
    }

    /// Adds the runs of `load` whose ranges have not changed, and queues the rest of its range up to `region_end`.
    /// `ignores_changes` is an injected bug.
    pub(crate) fn finish_load(&mut self, load: Load, runs: Vec<Run>, region_end: &[u8], ignores_changes: bool) {
        let (kind, changes) = (load.kind, self.loading.take().expect("a load is in flight").changes);
        if let Some(end) = runs.last().map(Run::upper)
            && keys::ends_before(end, &load.until)
            && keys::ends_before(end, region_end)
        {
            // Other ranges take their turns during a long load.
            self.wanted.push_back(Wanted { region: load.region, kind, range: (end.to_vec(), load.until) });
        }
        for run in runs {
            if !ignores_changes && changes.iter().any(|(lower, upper)| run.overlaps(lower, upper)) {
                base::rare::reached("write during the load of a run");
                self.settle(&run);
            } else if self.bytes + run.bytes() <= self.config.bytes_max {
                self.bytes += run.bytes();
                self.spaces[space_of(kind)].runs.insert(run);
            }
        }
    }

    /// Returns whether no write has anything to invalidate.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0 && self.loading.is_none()
    }

    /// Drops the runs that are about to change.
    pub(crate) fn invalidate<'a>(&mut self, changes: impl IntoIterator<Item = BatchOp<'a>>) {
        if self.is_empty() {
            return;
        }
        for change in changes {
            match change {
                BatchOp::Put(cf, key, _) | BatchOp::Delete(cf, key) => {
                    let Some(key) = keys::origin_key(key) else { continue };
                    spaces_in(cf).iter().for_each(|space| self.drop_key(*space, key));
                }
                BatchOp::DeleteRange(cf, start, end) if !spaces_in(cf).is_empty() => {
                    let (lower, upper) = origin_range(start, end);
                    self.drop_range(&lower, &upper);
                }
                BatchOp::DeleteRange(..) => {}
            }
        }
    }

    /// Call it before invalidating the keys of the write.
    pub(crate) fn begin_pool_write(&mut self) {
        self.pool_writes += 1;
    }

    pub(crate) fn end_pool_write(&mut self) {
        self.pool_writes -= 1;
    }

    /// Drops the runs of both kinds that overlap `[lower, upper)`.
    pub(crate) fn drop_range(&mut self, lower: &[u8], upper: &[u8]) {
        if let Some(loading) = &mut self.loading {
            loading.record(lower, upper);
        }
        self.dropping.push((lower.to_vec(), upper.to_vec()));
        self.continue_dropping();
    }

    /// Drops the runs that cross or touch a region's bound, which may lie among the versions of a key.
    pub(crate) fn drop_at_bound(&mut self, bound: &[u8]) {
        for space in &mut self.spaces {
            while let Some(run) = space.runs.take_touching(bound) {
                self.bytes -= run.bytes();
            }
        }
    }

    /// Drops some runs of changed ranges. Returns whether more remain.
    pub(crate) fn continue_dropping(&mut self) -> bool {
        for _ in 0..RUNS_PER_DROP {
            let Some((lower, upper)) = self.dropping.last() else { break };
            match self.spaces.iter_mut().find_map(|space| space.runs.take_first_in(lower, upper)) {
                Some(run) => self.bytes -= run.bytes(),
                None => drop(self.dropping.pop()),
            }
        }
        !self.dropping.is_empty()
    }

    /// Evicts some of the runs that no scan has used for a long time.
    pub(crate) fn evict_idle(&mut self, now: u32) {
        self.evict(now, self.config.idle_secs, 0);
    }

    fn drop_key(&mut self, space: usize, key: &[u8]) {
        if let Some(loading) = self.loading.as_mut().filter(|loading| loading.space == space) {
            loading.record(key, &[key, &[0]].concat());
        }
        let space = &mut self.spaces[space];
        let Some(run) = (!space.runs.is_empty()).then(|| space.runs.take_at(key)).flatten() else { return };
        if run.was_read() {
            // The next scan loads the same range again.
            let (lower, upper) = (run.lower().to_vec(), run.upper().to_vec());
            space
                .seen
                .insert(Miss { lower, upper, entries: run.row_count(), bytes: run.bytes() }, self.config.bytes_max);
        }
        self.bytes -= run.bytes();
        self.settle(&run);
    }

    /// Evicts runs that were last used at least `age_secs` ago, until the rest takes at most `bytes_max`.
    fn evict(&mut self, now: u32, age_secs: u32, bytes_max: u64) {
        for index in 0..self.spaces.len() {
            let (runs, hand) = (self.spaces[index].runs.clone(), self.spaces[index].hand.clone());
            let before_hand = runs.starting_at(b"").take_while(|run| *run.lower() < hand);
            for run in runs.starting_at(&hand).chain(before_hand).take(RUNS_PER_SWEEP) {
                if self.bytes <= bytes_max {
                    return;
                }
                self.spaces[index].hand = run.upper().clone();
                if now.saturating_sub(run.used_at()) >= age_secs {
                    self.spaces[index].runs.take_at(run.lower());
                    self.bytes -= run.bytes();
                }
            }
        }
    }

    /// Accounts for the load of a run that a write has ended.
    fn settle(&mut self, run: &Run) {
        let amount = run.row_count().max(1) * DEBT_PER_ROW;
        self.debt = if run.was_read() { self.debt.saturating_sub(amount) } else { DEBT_MAX.min(self.debt + amount) };
    }
}

impl Loading {
    fn record(&mut self, lower: &[u8], upper: &[u8]) {
        if !keys::overlaps(&self.gap.0, &self.gap.1, lower, upper) {
            return;
        }
        if self.changes.len() == CHANGES_MAX {
            self.changes = vec![KeyRange::default()];
        }
        self.changes.push((lower.to_vec(), upper.to_vec()));
    }
}

fn space_of(kind: RunKind) -> usize {
    if kind == RunKind::Txn { TXN } else { RAW }
}

/// Returns the spaces whose runs are read from `cf`.
fn spaces_in(cf: Cf) -> &'static [usize] {
    match cf {
        Cf::Default => &[RAW, TXN],
        Cf::Write => &[TXN],
        Cf::Lock | Cf::Raft => &[],
    }
}

/// Converts a range of engine keys. A bound outside the data keys becomes unbounded.
fn origin_range(start: &[u8], end: &[u8]) -> KeyRange {
    let origin = |key| keys::origin_key(key).unwrap_or_default().to_vec();
    (origin(start), origin(end))
}
