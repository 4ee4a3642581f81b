//! Indexes a peer's entries as runs: consecutive entries of one term that are close together in one segment.
//!
//! A run takes 48 bytes for any number of entries. A read scans all blocks of the run, and the last entry with the
//! requested index wins. That entry is current, because an overwrite in any later block removes the index from the run.

use std::collections::{BTreeMap, VecDeque};

use super::record::Position;

/// Largest distance between the starts of a run's first and last block, in units (1 MiB). Reading one entry reads at
/// most this much plus the last block.
pub(crate) const RUN_SPAN_UNITS: u32 = 256;

/// The address of a block: its segment and its first unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockAddr {
    pub(crate) segment: u64,
    pub(crate) unit: u32,
}

/// Entries `first .. first + count`, all of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) first: u64,
    pub(crate) term: u64,
    pub(crate) segment: u64,
    pub(crate) count: u32,
    /// Size in the log. An estimate once the run has been cut.
    pub(crate) bytes: u32,
    /// First unit of the first block.
    pub(crate) start: u32,
    /// First unit of the last block.
    pub(crate) end: u32,
    /// Whether any entry is neither flushed nor truncated, so that the run must be kept. Maintained by [`Runs`].
    pub(crate) live: bool,
}

impl Run {
    /// Returns the index after the last entry.
    pub(crate) fn next(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn last(&self) -> Position {
        Position { index: self.next() - 1, term: self.term }
    }

    /// Keeps only the entries in `[low, high)`, which must overlap the run.
    fn narrow(&mut self, low: u64, high: u64) {
        let (low, high) = (low.max(self.first), high.min(self.next()));
        let kept = high - low;
        self.bytes = (u64::from(self.bytes) * kept / u64::from(self.count)).max(1) as u32;
        self.first = low;
        self.count = kept as u32;
    }
}

/// The number and size of live runs and records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) items: u64,
    pub(crate) bytes: u64,
}

/// Tracks live data per segment and in total.
#[derive(Debug, Default)]
pub(crate) struct LiveUsage {
    segments: BTreeMap<u64, Usage>,
    pub(crate) total: Usage,
    /// The part of `total` that is neither entries nor events.
    pub(crate) small_bytes: u64,
    /// Runs in memory, live or not.
    pub(crate) runs: u64,
}

impl LiveUsage {
    pub(crate) fn add(&mut self, segment: u64, bytes: u64) {
        for counts in [self.segments.entry(segment).or_default(), &mut self.total] {
            counts.items += 1;
            counts.bytes += bytes;
        }
    }

    pub(crate) fn sub(&mut self, segment: u64, bytes: u64) {
        let counts = self.segments.get_mut(&segment).expect("added before");
        counts.items -= 1;
        counts.bytes -= bytes;
        if counts.items == 0 {
            assert_eq!(counts.bytes, 0);
            self.segments.remove(&segment);
        }
        self.total.items -= 1;
        self.total.bytes -= bytes;
    }

    fn resize(&mut self, segment: u64, from: u32, to: u32) {
        for counts in [self.segments.get_mut(&segment).expect("added before"), &mut self.total] {
            counts.bytes = counts.bytes + u64::from(to) - u64::from(from);
        }
    }

    /// Returns the oldest segment with live data.
    pub(crate) fn first_segment(&self) -> Option<u64> {
        self.segments.keys().next().copied()
    }
}

/// A peer's runs, ordered by index and without overlaps. They have gaps only during replay.
#[derive(Debug, Default)]
pub(crate) struct Runs {
    runs: VecDeque<Run>,
    /// Entries up to this index are flushed or truncated, and may be purged.
    released: u64,
}

impl Runs {
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Run> {
        self.runs.iter()
    }

    pub(crate) fn last(&self) -> Option<Position> {
        self.runs.back().map(Run::last)
    }

    pub(crate) fn released(&self) -> u64 {
        self.released
    }

    fn is_live(&self, run: &Run) -> bool {
        run.next() > self.released.saturating_add(1)
    }

    fn slot(&self, index: u64) -> usize {
        self.runs.partition_point(|run| run.next() <= index)
    }

    /// Returns the run that holds `index`.
    pub(crate) fn locate(&self, index: u64) -> Option<&Run> {
        self.runs.get(self.slot(index)).filter(|run| run.first <= index)
    }

    /// Appends a run, or extends the last one.
    pub(crate) fn push(&mut self, mut run: Run, usage: &mut LiveUsage) {
        run.live = self.is_live(&run);
        if let Some(last) = self.runs.back_mut() {
            assert!(last.next() <= run.first);
            let near = run.start >= last.start && run.start - last.start <= RUN_SPAN_UNITS;
            let count = last.count.checked_add(run.count);
            let bytes = last.bytes.checked_add(run.bytes);
            if let (Some(count), Some(bytes)) = (count, bytes)
                && near
                && (last.next(), last.term, last.segment, last.live) == (run.first, run.term, run.segment, run.live)
            {
                if last.live {
                    usage.resize(last.segment, last.bytes, bytes);
                }
                (last.count, last.bytes, last.end) = (count, bytes, run.end);
                return;
            }
        }
        Self::add_usage(&run, usage);
        if self.runs.is_empty() {
            // Most idle regions have one run, and the default capacity is four.
            self.runs.reserve_exact(1);
        }
        self.runs.push_back(run);
    }

    /// Inserts a run, replacing the entries with the same indexes.
    pub(crate) fn replace(&mut self, run: Run, usage: &mut LiveUsage) {
        let tail = self.split_off(run.next(), usage);
        self.cut_from(run.first, usage);
        self.push(run, usage);
        // Never merge `run` with the runs after it. Their blocks may hold an older entry with one of its indexes.
        self.runs.extend(tail);
    }

    /// Splits off the runs at and above `index`. They stay accounted in `usage`.
    fn split_off(&mut self, index: u64, usage: &mut LiveUsage) -> VecDeque<Run> {
        let mut at = self.slot(index);
        if let Some(&run) = self.runs.get(at)
            && run.first < index
        {
            let (mut low, mut high) = (run, run);
            low.narrow(run.first, index);
            high.narrow(index, run.next());
            low.live = self.is_live(&low);
            Self::remove_usage(&run, usage);
            Self::add_usage(&low, usage);
            Self::add_usage(&high, usage);
            self.runs[at] = low;
            at += 1;
            self.runs.insert(at, high);
        }
        self.runs.split_off(at)
    }

    /// Removes all entries at and above `index`.
    pub(crate) fn cut_from(&mut self, index: u64, usage: &mut LiveUsage) {
        while let Some(run) = self.runs.back_mut() {
            if run.next() <= index {
                return;
            }
            Self::remove_usage(run, usage);
            if run.first < index {
                run.narrow(run.first, index);
                run.live = run.next() > self.released.saturating_add(1);
                Self::add_usage(run, usage);
                return;
            }
            self.runs.pop_back();
        }
    }

    /// Removes all entries up to and including `index`.
    pub(crate) fn drop_through(&mut self, index: u64, usage: &mut LiveUsage) {
        self.release_through(index, usage);
        while let Some(run) = self.runs.front_mut() {
            if run.first > index {
                return;
            }
            Self::remove_usage(run, usage);
            if run.next() > index + 1 {
                run.narrow(index + 1, run.next());
                Self::add_usage(run, usage);
                return;
            }
            self.runs.pop_front();
        }
    }

    /// Marks the entries up to and including `index` as purgeable.
    pub(crate) fn release_through(&mut self, index: u64, usage: &mut LiveUsage) {
        if index <= self.released {
            return;
        }
        self.released = index;
        for run in &mut self.runs {
            if run.next() > index.saturating_add(1) {
                return;
            }
            if run.live {
                usage.sub(run.segment, u64::from(run.bytes));
                run.live = false;
            }
        }
    }

    fn add_usage(run: &Run, usage: &mut LiveUsage) {
        usage.runs += 1;
        if run.live {
            usage.add(run.segment, u64::from(run.bytes));
        }
    }

    fn remove_usage(run: &Run, usage: &mut LiveUsage) {
        usage.runs -= 1;
        if run.live {
            usage.sub(run.segment, u64::from(run.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    fn run(first: u64, count: u32, term: u64, segment: u64, unit: u32) -> Run {
        Run { first, term, segment, count, bytes: count * 10, start: unit, end: unit, live: true }
    }

    #[test]
    fn a_run_takes_48_bytes() {
        assert_eq!(std::mem::size_of::<Run>(), 48);
    }

    #[test]
    fn appends_near_each_other_share_a_run() {
        let (mut runs, mut usage) = (Runs::default(), LiveUsage::default());
        for i in 0..1000u32 {
            runs.push(run(1 + u64::from(i), 1, 1, 7, i), &mut usage);
        }
        assert_eq!(runs.runs.len(), 1000usize.div_ceil(RUN_SPAN_UNITS as usize + 1));
        assert_eq!(usage.total.bytes, 10_000);
        runs.push(run(1001, 1, 2, 7, 1000), &mut usage);
        runs.push(run(1002, 1, 2, 8, 0), &mut usage);
        assert_eq!(runs.runs.len(), 6, "another term, another segment");
    }

    /// Compares random operations with a map from index to (term, segment, live).
    #[test]
    fn runs_match_a_map_from_index_to_location() {
        for seed in 0..200 {
            let mut prng = Prng::new(seed);
            let (mut runs, mut usage) = (Runs::default(), LiveUsage::default());
            let mut model: BTreeMap<u64, (u64, u64, bool)> = BTreeMap::new();
            let mut released = 0;
            for step in 0..100u32 {
                let segment = u64::from(step / 10);
                let last = model.keys().next_back().copied().unwrap_or(released);
                let index = prng.range(released + 1, last + 2);
                let count = prng.range(1, 6);
                match prng.below(6) {
                    0..3 => {
                        model.retain(|&at, _| at < index);
                        runs.cut_from(index, &mut usage);
                        runs.push(run(index, count as u32, segment, segment, step), &mut usage);
                        (index..index + count).for_each(|at| _ = model.insert(at, (segment, segment, true)));
                    }
                    3 => {
                        let count = count.min(last + 1 - index);
                        if count > 0 {
                            runs.replace(run(index, count as u32, 99, segment, step), &mut usage);
                            (index..index + count).for_each(|at| _ = model.insert(at, (99, segment, true)));
                        }
                    }
                    4 => {
                        released = released.max(index - 1);
                        runs.release_through(released, &mut usage);
                    }
                    _ => {
                        let through = prng.below(released + 1);
                        model.retain(|&at, _| at > through);
                        runs.drop_through(through, &mut usage);
                    }
                }
                let actual: Vec<_> =
                    runs.iter().flat_map(|run| (run.first..run.next()).map(|at| (at, run.term, run.segment))).collect();
                let expected: Vec<_> = model.iter().map(|(&at, v)| (at, v.0, v.1)).collect();
                assert_eq!(actual, expected, "seed {seed}, step {step}");
                let live = runs.iter().filter(|run| run.live);
                let (items, bytes) = live.fold((0, 0), |(items, bytes), run| (items + 1, bytes + u64::from(run.bytes)));
                assert_eq!(usage.total, Usage { items, bytes });
                assert_eq!(usage.runs, runs.runs.len() as u64);
                assert!(runs.iter().all(|run| run.live == (run.next() > released + 1)));
                for (&at, value) in &model {
                    assert_eq!(runs.locate(at).map(|run| run.term), Some(value.0));
                }
            }
        }
    }
}
