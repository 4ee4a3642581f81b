//! One run, and the layout of its rows.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use base::{TimeStamp, keys};
use bytes::Bytes;

/// The memory of a run beyond its rows and bounds: the struct, its allocations' headers, and its entry in the map.
const OVERHEAD_BYTES: usize = 256;

const CACHE_LINE_BYTES: usize = 64;
/// A scan prefetches this far ahead, and at most this much for each row.
const PREFETCH_BYTES: usize = 2 << 10;

/// The newest values of all keys in a range.
#[derive(Debug)]
pub struct Run {
    lower: Bytes,
    upper: Bytes,
    /// `None` if the range cannot be cached. Such a run only keeps it from being loaded again.
    rows: Option<Rows>,
    /// No key of the range has a write record above this.
    valid_from: TimeStamp,
    loaded_at: u32,
    /// One more than the time of the last read, or 0.
    read_at: AtomicU32,
}

impl Run {
    pub(crate) fn new((lower, upper): (Bytes, Bytes), rows: Option<&Rows>, valid_from: TimeStamp, now: u32) -> Run {
        // A copy has no spare capacity.
        let rows = rows.cloned();
        Run { lower, upper, rows, valid_from, loaded_at: now, read_at: AtomicU32::new(0) }
    }

    /// Returns the start of the range, inclusive.
    pub fn lower(&self) -> &Bytes {
        &self.lower
    }

    /// Returns the end of the range, exclusive. Empty means unbounded.
    pub fn upper(&self) -> &Bytes {
        &self.upper
    }

    /// Returns whether the range shares a key with `[lower, upper)`.
    pub fn overlaps(&self, lower: &[u8], upper: &[u8]) -> bool {
        keys::overlaps(&self.lower, &self.upper, lower, upper)
    }

    /// Returns the memory that the run takes.
    pub fn bytes(&self) -> u64 {
        (OVERHEAD_BYTES + self.lower.len() + self.upper.len() + self.rows.as_ref().map_or(0, Rows::bytes)) as u64
    }

    /// Returns the number of rows.
    pub fn row_count(&self) -> u64 {
        self.rows.as_ref().map_or(0, Rows::len) as u64
    }

    /// Returns whether any scan has read the rows.
    pub fn was_read(&self) -> bool {
        self.read_at.load(Ordering::Relaxed) != 0
    }

    /// Returns the time of the last read, or else of the load.
    pub fn used_at(&self) -> u32 {
        self.read_at.load(Ordering::Relaxed).saturating_sub(1).max(self.loaded_at)
    }

    /// Returns the rows, if a read at `ts` may use them.
    pub(super) fn read(&self, ts: TimeStamp, now: u32) -> Option<&Rows> {
        let rows = self.rows.as_ref().filter(|_| self.valid_from <= ts)?;
        self.read_at.store(now.saturating_add(1), Ordering::Relaxed);
        Some(rows)
    }

    pub(crate) fn contents(&self) -> Option<(&Rows, TimeStamp)> {
        self.rows.as_ref().map(|rows| (rows, self.valid_from))
    }
}

/// Pairs in ascending order, in one buffer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rows {
    data: Vec<u8>,
    /// The offsets at which each row's key and value end.
    ends: Vec<[u32; 2]>,
}

impl Rows {
    /// Creates a buffer for about `bytes` of pairs, of which the last may exceed that.
    pub(crate) fn with_capacity(bytes: usize) -> Rows {
        Rows { data: Vec::with_capacity(bytes + bytes / 2), ends: Vec::new() }
    }

    pub(crate) fn cleared(mut self) -> Rows {
        self.data.clear();
        self.ends.clear();
        self
    }

    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) {
        let ends = [key, value].map(|part| {
            self.data.extend_from_slice(part);
            u32::try_from(self.data.len()).expect("a run is far below 4 GiB")
        });
        self.ends.push(ends);
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.data.len() + size_of_val(&self.ends[..])
    }

    /// Like [`get`](Self::get), for a scan. Starts to fetch as many bytes further on, since few runs are in the CPU's caches.
    #[inline]
    pub(crate) fn get_and_prefetch(&self, index: usize, reverse: bool) -> (&[u8], &[u8]) {
        let (key, value) = self.get(index);
        let (end, len) = (self.ends[index][1] as usize, key.len() + value.len());
        let ahead =
            if reverse { (end - len).saturating_sub(PREFETCH_BYTES) } else { end - len + len.max(PREFETCH_BYTES) };
        let rest = self.data.get(ahead..).unwrap_or_default();
        for byte in rest[..rest.len().min(len).min(PREFETCH_BYTES)].iter().step_by(CACHE_LINE_BYTES) {
            branches::prefetch_read_data::<_, 0>(byte);
        }
        (key, value)
    }

    /// Returns the key and the value of a row.
    #[inline]
    fn get(&self, index: usize) -> (&[u8], &[u8]) {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous][1]) as usize;
        let [middle, end] = self.ends[index].map(|offset| offset as usize);
        (&self.data[start..middle], &self.data[middle..end])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Returns the indexes of the rows in `[lower, upper)`.
    pub(crate) fn find(&self, lower: &[u8], upper: &[u8]) -> Range<usize> {
        self.count_below(lower)..if upper.is_empty() { self.len() } else { self.count_below(upper) }
    }

    fn count_below(&self, key: &[u8]) -> usize {
        let is_below = |index: usize| self.get(index).0 < key;
        // A long scan covers most of its runs whole.
        let (mut low, mut high) = match self.len() {
            len if len == 0 || !is_below(0) => return 0,
            len if is_below(len - 1) => return len,
            len => (1, len - 1),
        };
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if is_below(middle) { (middle + 1, high) } else { (low, middle) };
        }
        low
    }
}
