//! The interface between a [`Task`](crate::Task), which scans, and the three types of request.

use std::time::Duration;

use mvcc::txn::Pairs;

use crate::lookup::Lookup;
use crate::{EvalContext, Result};

/// Tells point ranges from prefix ranges. TiDB sends both as a range from a key to its successor. Such a range is a
/// point if its start is a whole key, which the variants recognise by its length in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum PointRanges {
    #[default]
    None,
    OfLength(usize),
    LongerThan(usize),
}

impl PointRanges {
    /// Returns whether `[start, end)` can hold no key but `start`.
    pub(crate) fn contains(self, start: &[u8], end: &[u8]) -> bool {
        let is_whole_key = match self {
            PointRanges::None => false,
            PointRanges::OfLength(len) => start.len() == len,
            PointRanges::LongerThan(len) => start.len() > len,
        };
        // The successor increments the last byte below 0xFF, and zeroes the bytes after it.
        is_whole_key
            && start.len() == end.len()
            && start.iter().rposition(|byte| *byte != 0xFF).is_some_and(|at| {
                start[..at] == end[..at] && start[at] + 1 == end[at] && end[at + 1..].iter().all(|byte| *byte == 0)
            })
    }
}

/// How the ranges of a request are read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScanMode {
    pub(crate) reverse: bool,
    pub(crate) key_only: bool,
    pub(crate) needs_commit_ts: bool,
    pub(crate) points: PointRanges,
}

/// Consumes the visible pairs of a request's ranges, and builds the response.
pub(crate) trait Handler: Send {
    fn scan_mode(&self) -> ScanMode {
        ScanMode::default()
    }

    /// Returns how many more pairs can affect the response.
    fn rows_wanted(&self) -> usize {
        usize::MAX
    }

    /// Returns whether the response should end here, given the page size that the client asks for.
    fn is_page_full(&self, _rows: usize) -> bool {
        false
    }

    /// Returns whether separate handlers may consume parts of the remaining pairs, with little extra output.
    fn is_divisible(&self) -> bool {
        false
    }

    /// Returns the approximate memory in use.
    fn bytes(&self) -> usize;

    fn push(&mut self, cx: &mut EvalContext, pairs: &Pairs) -> Result<()>;

    /// Returns the plan's index lookup.
    fn lookup(&self) -> Option<&Lookup> {
        None
    }

    fn lookup_mut(&mut self) -> Option<&mut Lookup> {
        None
    }

    /// Passes the entries that the executors before a lookup have held back to it. No pairs follow.
    fn end_entries(&mut self, _cx: &mut EvalContext) -> Result<()> {
        Ok(())
    }

    /// Consumes rows that the lookup has found.
    fn push_rows(&mut self, _cx: &mut EvalContext, _rows: &Pairs) -> Result<()> {
        Ok(())
    }

    /// Returns the encoded response. It is called once. `elapsed` is the time since the task started.
    fn finish(&mut self, cx: &mut EvalContext, elapsed: Duration) -> Result<Vec<u8>>;
}
