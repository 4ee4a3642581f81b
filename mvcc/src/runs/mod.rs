//! Runs: packed copies of key ranges, which scans read instead of the engine.
//!
//! ```text
//!  keys    ├──────────────────────────────────────────────────┤
//!  runs        [ run )[ run )          [ run )
//!  pieces  gap │ run  │ run  │   gap   │ run  │      gap
//! ```
//!
//! A *run* holds the newest value of every key in its range, so a scan knows that nothing lies between its rows. It
//! never changes. A scan divides its range into *pieces*, reads the gaps from the engine, and reports them as *misses*.
//! Locks and TTLs are checked as for rows from the engine. The shard decides what to [load](crate::run_loader), and
//! drops a run when its range changes.

mod run;
mod usage;

use std::ops::Bound;
use std::sync::Arc;

use base::{TimeStamp, keys};
use bytes::Bytes;

pub(crate) use run::Rows;
pub use run::Run;
pub use usage::{Miss, RunUsage};

/// Disjoint runs of one kind. A clone takes constant time, and does not see later changes.
#[derive(Clone, Default)]
pub struct Runs {
    by_lower: imbl::OrdMap<Bytes, Arc<Run>>,
}

/// The runs that agree with a read view.
#[derive(Clone)]
pub struct RunView {
    /// The runs.
    pub runs: Runs,
    /// The time that a scan records in the runs that it reads, in seconds.
    pub now: u32,
    /// A scan reports no miss of fewer entries, unless it reaches a run.
    pub miss_entries_min: u64,
}

/// The first part of a range in scan order: all within one run, or all in a gap.
pub(crate) struct Piece<'a> {
    /// The rows, unless the piece must be read from the engine.
    pub(crate) rows: Option<&'a Rows>,
    pub(crate) lower: &'a [u8],
    /// Empty means unbounded.
    pub(crate) upper: &'a [u8],
    pub(crate) reverse: bool,
    /// No run covers the piece.
    pub(crate) is_gap: bool,
    /// The range ends with the piece.
    pub(crate) is_last: bool,
}

impl<'a> Piece<'a> {
    /// Returns the bound at which a scan leaves the piece.
    pub(crate) fn end(&self) -> &'a [u8] {
        if self.reverse { self.lower } else { self.upper }
    }
}

impl Runs {
    /// Returns whether there are no runs.
    pub fn is_empty(&self) -> bool {
        self.by_lower.is_empty()
    }

    /// Adds a run, which must overlap no other.
    pub fn insert(&mut self, run: Run) {
        assert!(self.first_in(run.lower(), run.upper()).is_none(), "runs must be disjoint");
        self.by_lower.insert(run.lower().clone(), Arc::new(run));
    }

    /// Removes the first run that overlaps `[lower, upper)`.
    pub fn take_first_in(&mut self, lower: &[u8], upper: &[u8]) -> Option<Arc<Run>> {
        let key = self.first_in(lower, upper)?.lower().clone();
        self.by_lower.remove(&key)
    }

    /// Removes the run whose range contains `key`.
    pub fn take_at(&mut self, key: &[u8]) -> Option<Arc<Run>> {
        let key = self.at(key)?.lower().clone();
        self.by_lower.remove(&key)
    }

    /// Removes a run that contains `bound` or ends there. An empty `bound` touches none.
    pub fn take_touching(&mut self, bound: &[u8]) -> Option<Arc<Run>> {
        let ending = || self.last_below(bound).filter(|run| run.upper() == bound);
        let key = self.at(bound).or_else(ending).filter(|_| !bound.is_empty())?.lower().clone();
        self.by_lower.remove(&key)
    }

    /// Returns the runs that overlap `[lower, upper)`, in order.
    pub fn overlapping<'a>(&'a self, lower: &'a [u8], upper: &'a [u8]) -> impl Iterator<Item = &'a Run> {
        self.starting_at(self.at(lower).map_or(lower, |run| run.lower())).take_while(|run| run.overlaps(lower, upper))
    }

    /// Returns the runs that start at or after `key`, in order.
    pub fn starting_at(&self, key: &[u8]) -> impl Iterator<Item = &Run> {
        self.by_lower.range::<_, [u8]>((Bound::Included(key), Bound::Unbounded)).map(|(_, run)| &**run)
    }

    /// Returns the first range that starts in `[lower, upper)` and has no run. It ends at the next run, or is unbounded.
    pub fn first_gap(&self, lower: &[u8], upper: &[u8]) -> Option<(Bytes, Bytes)> {
        let mut start = match self.at(lower) {
            Some(run) => Some(run.upper().clone()).filter(|end| !end.is_empty())?,
            None => Bytes::copy_from_slice(lower),
        };
        for run in self.starting_at(&start.clone()) {
            if !keys::contains(lower, upper, &start) {
                return None;
            }
            if start < run.lower() {
                return Some((start, run.lower().clone()));
            }
            start = Some(run.upper().clone()).filter(|end| !end.is_empty())?;
        }
        keys::contains(lower, upper, &start).then(|| (start, Bytes::new()))
    }

    fn at(&self, key: &[u8]) -> Option<&Run> {
        self.by_lower.get_prev(key).map(|(_, run)| &**run).filter(|run| run.overlaps(key, b""))
    }

    fn first_in(&self, lower: &[u8], upper: &[u8]) -> Option<&Run> {
        self.at(lower).or_else(|| self.starting_at(lower).next()).filter(|run| run.overlaps(lower, upper))
    }

    /// Returns the last run that starts below `upper`.
    fn last_below(&self, upper: &[u8]) -> Option<&Run> {
        let end = if upper.is_empty() { Bound::Unbounded } else { Bound::Excluded(upper) };
        self.by_lower.range::<_, [u8]>((Bound::Unbounded, end)).next_back().map(|(_, run)| &**run)
    }
}

impl RunView {
    /// Returns the first piece of `[lower, upper)` in scan order, for a read at `ts`.
    pub(crate) fn piece<'a>(&'a self, (lower, upper): (&'a [u8], &'a [u8]), reverse: bool, ts: TimeStamp) -> Piece<'a> {
        let (run, end): (Option<&Run>, &[u8]) = match reverse {
            false => match self.runs.at(lower) {
                Some(run) => (Some(run), run.upper()),
                None => (None, self.runs.starting_at(lower).next().map_or(&[], |next| next.lower())),
            },
            true => match self.runs.last_below(upper) {
                Some(run) if keys::ends_before(run.upper(), upper) => (None, run.upper()),
                Some(run) => (Some(run), run.lower()),
                None => (None, &[]),
            },
        };
        let is_last = if reverse { end <= lower } else { !keys::ends_before(end, upper) };
        let (lower, upper) = match (is_last, reverse) {
            (true, _) => (lower, upper),
            (false, true) => (end, upper),
            (false, false) => (lower, end),
        };
        Piece {
            rows: run.and_then(|run| run.read(ts, self.now)),
            lower,
            upper,
            reverse,
            is_gap: run.is_none(),
            is_last,
        }
    }
}
