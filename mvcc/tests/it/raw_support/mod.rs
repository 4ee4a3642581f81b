//! An in-memory read view with injected cache misses, and a model of versioned raw keys.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use mvcc::raw::{RawMode, RawRange, RawReader, RawValue, ScanOptions, ScanState, Step};
use mvcc::run_loader::{LoadLimits, RunKind, load};
use mvcc::runs::{RunView, Runs};
use mvcc::{Cf, Cursor, EncodedPairs, ReadError, ReadView};

/// The entries of each CF, and optional fault injection.
#[derive(Clone, Default)]
pub struct View {
    cfs: [Rc<BTreeMap<Bytes, Bytes>>; 4],
    faults: Option<Rc<Faults>>,
    reads: Rc<Cell<u64>>,
    runs: Option<RunView>,
}

struct Faults {
    prng: RefCell<Prng>,
    one_in: u64,
}

impl View {
    pub fn of(cf: Cf, entries: impl IntoIterator<Item = (Bytes, Bytes)>) -> View {
        let mut view = View::default();
        view.cfs[cf.index()] = Rc::new(entries.into_iter().collect());
        view
    }

    /// Creates a view of all CFs, given in the order of [`Cf::ALL`].
    pub fn of_all(cfs: &[Rc<BTreeMap<Bytes, Bytes>>; 4]) -> View {
        View { cfs: cfs.clone(), ..View::default() }
    }

    /// Returns a view of the same data on which one in `one_in` reads fails with `NotCached`.
    pub fn cold(&self, prng: Prng, one_in: u64) -> View {
        View { faults: Some(Rc::new(Faults { prng: RefCell::new(prng), one_in })), ..self.clone() }
    }

    /// Returns a view of the same data whose scans read `runs`.
    pub fn with_runs(&self, runs: Runs) -> View {
        View { runs: Some(RunView { runs, now: 0, miss_entries_min: 0 }), ..self.clone() }
    }

    /// Returns a view of the same data, mostly with runs that start at random `bounds`, and with gaps between them.
    pub fn with_random_runs(&self, prng: &mut Prng, kind: RunKind, bounds: impl Fn(&mut Prng) -> Bytes) -> View {
        let mut runs = Runs::default();
        for _ in 0..prng.below(6) {
            let start = if prng.one_in(4) { Bytes::new() } else { bounds(prng) };
            let Some((lower, upper)) = runs.first_gap(&start, b"") else { continue };
            let run_bytes = [1, 40, 200, 20_000][prng.below(4) as usize];
            let limits = LoadLimits { run_bytes, until: b"", bytes_min: 0, bytes_max: run_bytes << prng.below(6) };
            load(self, kind, (&lower, &upper), limits, 0).into_iter().for_each(|run| runs.insert(run));
            if prng.one_in(3) {
                runs.take_at(&bounds(prng));
            }
        }
        if prng.one_in(4) { self.clone() } else { self.with_runs(runs) }
    }

    /// Returns the number of seeks, steps and gets so far.
    pub fn reads(&self) -> u64 {
        self.reads.get()
    }

    fn read(&self) -> Result<(), ReadError> {
        self.reads.set(self.reads.get() + 1);
        match &self.faults {
            Some(faults) if faults.prng.borrow_mut().one_in(faults.one_in) => Err(ReadError::NotCached),
            _ => Ok(()),
        }
    }
}

impl ReadView for View {
    type Cursor = MapCursor;

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.read()?;
        Ok(self.cfs[cf.index()].get(key).cloned())
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<MapCursor, ReadError> {
        let inside = |key: &[u8]| key >= lower && (upper.is_empty() || key < upper);
        let in_bounds = self.cfs[cf.index()].iter().filter(|(key, _)| inside(key));
        let entries = in_bounds.map(|(key, value)| (key.clone(), value.clone())).collect();
        Ok(MapCursor { view: self.clone(), entries, position: Position::Fresh })
    }

    fn runs(&self) -> Option<&RunView> {
        self.runs.as_ref()
    }
}

/// Implements the [`Cursor`] contract strictly.
pub struct MapCursor {
    view: View,
    entries: Vec<(Bytes, Bytes)>,
    position: Position,
}

#[derive(Clone, Copy)]
enum Position {
    Fresh,
    /// A seek found this entry, and no step has returned it yet.
    Sought(usize),
    /// The last step returned this entry.
    Returned(usize),
    End,
    /// A read failed, so the cursor needs a seek.
    Invalid,
}

impl MapCursor {
    fn seek_to(&mut self, found: Option<usize>) -> Result<(), ReadError> {
        self.position = Position::Invalid;
        self.view.read()?;
        self.position = found.map_or(Position::End, Position::Sought);
        Ok(())
    }

    fn step_to(&mut self, next: Option<usize>) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        let Some(next) = next.filter(|next| *next < self.entries.len()) else {
            self.position = Position::End;
            return Ok(None);
        };
        self.position = Position::Invalid;
        self.view.read()?;
        self.position = Position::Returned(next);
        Ok(Some(self.entries[next].clone()))
    }
}

impl Cursor for MapCursor {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        let found = self.entries.iter().position(|(stored_key, _)| stored_key >= key);
        self.seek_to(found)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), ReadError> {
        let found = self.entries.iter().rposition(|(stored_key, _)| stored_key <= key);
        self.seek_to(found)
    }

    fn next_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        match self.position {
            Position::Fresh => self.step_to(Some(0)),
            Position::Sought(index) => self.step_to(Some(index)),
            Position::Returned(index) => self.step_to(Some(index + 1)),
            Position::End => Ok(None),
            Position::Invalid => panic!("stepped after NotCached without a seek"),
        }
    }

    fn prev_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        match self.position {
            Position::Fresh => self.step_to(self.entries.len().checked_sub(1)),
            Position::Sought(index) => self.step_to(Some(index)),
            Position::Returned(index) => self.step_to(index.checked_sub(1)),
            Position::End => Ok(None),
            Position::Invalid => panic!("stepped after NotCached without a seek"),
        }
    }
}

/// A model of raw keys with all their versions.
#[derive(Clone, Debug, Default)]
pub struct RawModel {
    keys: BTreeMap<Vec<u8>, Vec<RawValue>>,
}

impl RawModel {
    pub fn put(&mut self, key: &[u8], value: &[u8], expires: u64) {
        self.push(key, RawValue { value: Bytes::copy_from_slice(value), expires, deleted: false });
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.push(key, RawValue { value: Bytes::new(), expires: 0, deleted: true });
    }

    fn push(&mut self, key: &[u8], value: RawValue) {
        self.keys.entry(key.to_vec()).or_default().push(value);
    }

    /// Returns the engine's contents in `mode`: every version for V2, otherwise only the newest.
    pub fn view(&self, mode: RawMode, cf: Cf) -> View {
        let mut entries = Vec::new();
        for (key, versions) in &self.keys {
            for (ts, value) in versions.iter().enumerate() {
                let newest = ts + 1 == versions.len();
                let stored = match (value.deleted, mode) {
                    (true, RawMode::V2) => RawMode::tombstone(),
                    (true, _) => continue,
                    (false, _) => mode.encode_value(&value.value, value.expires),
                };
                if newest || mode == RawMode::V2 {
                    entries.push((mode.encode_key(key, 100 + ts as u64), stored));
                }
            }
        }
        View::of(cf, entries)
    }

    pub fn get(&self, mode: RawMode, now: u64, key: &[u8]) -> Option<RawValue> {
        let newest = self.keys.get(key)?.last()?;
        let expires = if mode.has_ttl() { newest.expires } else { 0 };
        let dead = newest.deleted || (expires != 0 && expires <= now);
        (!dead).then(|| RawValue { expires, ..newest.clone() })
    }

    /// Returns the live pairs in `[start, end)` in scan order. An empty `end` is unbounded.
    pub fn scan(&self, mode: RawMode, now: u64, start: &[u8], end: &[u8], options: ScanOptions) -> Vec<(Bytes, Bytes)> {
        let inside = |key: &&Vec<u8>| key.as_slice() >= start && (end.is_empty() || key.as_slice() < end);
        let live = self.keys.keys().filter(inside).filter_map(|key| {
            let value = self.get(mode, now, key)?.value;
            Some((Bytes::copy_from_slice(key), if options.key_only { Bytes::new() } else { value }))
        });
        let mut pairs: Vec<(Bytes, Bytes)> = live.collect();
        if options.reverse {
            pairs.reverse();
        }
        pairs.truncate(options.limit);
        pairs
    }
}

/// Returns a reader of the default CF.
pub fn reader(mode: RawMode, now: u64) -> RawReader {
    RawReader { mode, cf: Cf::Default, now }
}

pub fn range(start: &str, end: &str) -> RawRange {
    RawRange { start: Bytes::copy_from_slice(start.as_bytes()), end: Bytes::copy_from_slice(end.as_bytes()) }
}

pub const FORWARD: ScanOptions = ScanOptions { reverse: false, key_only: false, limit: usize::MAX };
pub const BACKWARD: ScanOptions = ScanOptions { reverse: true, key_only: false, limit: usize::MAX };

/// Runs a scan in one step, in a region without bounds.
pub fn scan(view: &View, reader: RawReader, options: ScanOptions, range: &RawRange) -> Vec<(Bytes, Bytes)> {
    let mut state = ScanState::new(reader, options, range, b"", b"");
    assert_eq!(state.step(view, usize::MAX), Ok(Step::Done));
    decoded(state.into_pairs())
}

/// Returns the keys and values of a scan's results.
pub fn decoded(pairs: EncodedPairs) -> Vec<(Bytes, Bytes)> {
    pairs.decode().into_iter().map(|pair| (pair.key, pair.value)).collect()
}

/// Formats each pair as `key=value`.
pub fn format_pairs(pairs: &[(Bytes, Bytes)]) -> Vec<String> {
    pairs.iter().map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii())).collect()
}
