//! The incremental scan: its rows, and how much it reads for them.

use std::cell::Cell;
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use cdc::{Capture, IncrementalScan, Selection};
use mvcc::txn::{TimeStamp, WriteKind, key};
use mvcc::{Cf, Cursor, Modify, ReadError, ReadView};
use proto::cdcpb::event::LogType;
use test_plans::Store;

use crate::history::{History, SEEDS, TS_END, Version, random_key, stored_key};

/// A store or its cursor, with the counts of seeks and steps.
struct Counted<T>(T, Rc<[Cell<usize>; 2]>);

impl ReadView for Counted<Store> {
    type Cursor = Counted<<Store as ReadView>::Cursor>;

    fn get(&self, _: Cf, _: &[u8]) -> Result<Option<Bytes>, ReadError> {
        panic!("a point read would fill the block cache")
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<Self::Cursor, ReadError> {
        Ok(Counted(self.0.cursor(cf, lower, upper)?, self.1.clone()))
    }
}

impl<C: Cursor> Cursor for Counted<C> {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.1[0].update(|seeks| seeks + 1);
        self.0.seek(key)
    }

    fn next_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        self.1[1].update(|steps| steps + 1);
        self.0.next_entry()
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.0.seek_for_prev(key)
    }

    fn prev_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        self.0.prev_entry()
    }
}

/// The key, the commit timestamp, the value and the old value.
type Change = (Bytes, u64, Bytes, Bytes);

/// Returns the changes, and the counts of seeks and steps. `later` are stored keys that the snapshot lacks.
fn scan(history: &History, selection: Selection, checkpoint: u64, later: &[Bytes]) -> (Vec<Change>, [usize; 2]) {
    let stored = history.versions.iter().map(|version| stored_key(&version.key, version.commit_ts));
    let mut keys = Vec::from_iter(stored.chain(later.iter().cloned()));
    keys.retain(|key| base::keys::contains(&selection.start, &selection.end, key));
    keys.sort();
    let mut keys = keys.into_iter();
    let is_new = move |key: &Bytes| key::split(key).expect("a version").1.0 > checkpoint;
    let find_newer = move |lower: &[u8]| Ok(keys.find(|key| **key >= *lower).map(|key| Some(key).filter(is_new)));
    let (counts, mut rows) = (Rc::<[Cell<usize>; 2]>::default(), Vec::new());
    let view = Counted(history.store(), counts.clone());
    let mut scan = IncrementalScan::new(view, &selection, TimeStamp(checkpoint), Box::new(find_newer));
    let mut capture = Capture::new(selection);
    while !scan.is_done() {
        rows.extend(scan.step(&mut capture, 500).expect("readable").rows);
    }
    assert_eq!(rows.pop().map(|row| row.r#type()), Some(LogType::Initialized));
    let changes = rows.into_iter().map(|row| (row.key, row.commit_ts, row.value, row.old_value));
    (changes.collect(), counts.each_ref().map(Cell::get))
}

#[test]
fn each_version_above_the_checkpoint_has_one_row_with_its_old_value() {
    for seed in 0..SEEDS {
        let prng = &mut Prng::new(seed);
        let (history, checkpoint) = (History::random(prng), prng.below(TS_END));
        let [start, end] = [(); 2].map(|()| if prng.one_in(2) { Bytes::new() } else { key::encode(&random_key(prng)) });
        let later = Vec::from_iter((0..4).map(|number| stored_key(&random_key(prng), TS_END + number)));
        let is_wanted = |version: &&Version| {
            let is_inside = base::keys::contains(&start, &end, &key::encode(&version.key));
            is_inside && version.kind.is_data() && version.commit_ts > checkpoint
        };
        let change = |version: &Version| {
            let value_at = |ts| history.visible(ts).into_iter().find(|put| put.key == version.key).map(|put| put.value);
            let old_value = value_at(version.commit_ts - 1).filter(|_| !history.is_raw).unwrap_or_default();
            (version.key.clone(), version.commit_ts, value_at(version.commit_ts).unwrap_or_default(), old_value)
        };
        let mut expected = Vec::from_iter(history.versions.iter().filter(is_wanted).map(change));
        expected.sort_by_key(|(key, ts, ..)| stored_key(key, *ts));
        let selection = Selection { start, end, is_raw: history.is_raw, ..Selection::default() };
        assert_eq!(scan(&history, selection, checkpoint, &later).0, expected, "seed {seed}");
    }
}

/// Returns 1,000 keys with long values, and the timestamps that `stamps` gives for each.
fn puts(stamps: impl Fn(u32) -> &'static [u64]) -> History {
    let put = |number: u32, commit_ts| {
        let key = number.to_be_bytes().to_vec().into();
        Version { key, commit_ts, kind: WriteKind::Put, value: vec![1; 300].into(), expires: 0 }
    };
    let versions = (0..1000).flat_map(|number| stamps(number).iter().map(move |ts| put(number, *ts)));
    History { is_raw: false, versions: versions.collect() }
}

#[test]
fn dense_changes_and_their_old_values_take_one_pass() {
    let (changes, [seeks, steps]) = scan(&puts(|_| &[2, 10, 20, 30]), Selection::default(), 10, &[]);
    assert_eq!((changes.len(), seeks), (2000, 2));
    assert!(steps < 8010, "{steps} steps in two CFs of 4,000 entries");
}

#[test]
fn the_snapshot_is_read_only_around_sparse_changes() {
    let history = puts(|number| if number % 100 == 0 { &[10, 20] } else { &[10] });
    let (changes, [_, steps]) = scan(&history, Selection::default(), 10, &[]);
    assert!(changes.len() == 10 && steps < 200, "{steps} steps");
    assert_eq!(scan(&history, Selection::default(), 20, &[]).1[0], 0);
}

#[test]
fn a_raw_key_among_versions_is_an_error_only_if_the_search_names_it() {
    let history = History { versions: puts(|_| &[10]).versions[..3].to_vec(), is_raw: false };
    let raw_key = Bytes::from_static(b"\0\0\0\x01 is a raw key");
    for is_named in [false, true] {
        let mut store = history.store();
        store.apply(Modify::Put { cf: Cf::Write, key: raw_key.clone(), value: "junk".into() });
        let keys = Vec::from_iter(store.keys(Cf::Write).filter(|key| is_named || **key != raw_key).cloned());
        let mut keys = keys.into_iter();
        let find_newer = Box::new(move |lower: &[u8]| Ok(keys.find(|key| **key >= *lower).map(Some)));
        let mut scan = IncrementalScan::new(store, &Selection::default(), TimeStamp(5), find_newer);
        let rows = scan.step(&mut Capture::default(), usize::MAX).map(|out| out.rows.len());
        assert_eq!(rows.ok(), (!is_named).then_some(4));
    }
}
