//! A scan's cost depends on the rows that it returns, not on the tombstones and old versions around them.

use std::cell::Cell;

use bytes::Bytes;
use mvcc::raw::{RawMode, ScanState, Step};
use mvcc::txn::{Lock, LockKind};
use mvcc::txn::{Pairs, RangeScan, ReadOptions, Scan, ScanRange, ScanRequest, TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Cursors, Modify, ReadError, ReadView};

use crate::raw_support::{BACKWARD, FORWARD, MapCursor, RawModel, View, format_pairs, range, reader, scan};
use crate::txn_support::Region;

/// A view of committed keys, each with a tombstone in the lock CF. No lock is live, so a cursor over the lock CF skips
/// all tombstones within its bounds. `skipped` counts them.
struct Committed {
    view: View,
    tombstones: Vec<Bytes>,
    skipped: Cell<usize>,
}

impl ReadView for Committed {
    type Cursor = MapCursor;

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.view.get(cf, key)
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<MapCursor, ReadError> {
        if cf == Cf::Lock {
            let inside = self.tombstones.iter().filter(|key| base::keys::contains(lower, upper, key));
            self.skipped.set(self.skipped.get() + inside.count());
        }
        self.view.cursor(cf, lower, upper)
    }
}

fn thousand_committed_keys() -> Committed {
    let tombstones: Vec<Bytes> = (0..1000u32).map(|number| key::encode(&number.to_be_bytes())).collect();
    let record = WriteRecord::new(WriteKind::Put, TimeStamp(2), Some("v".into())).encode();
    let view = View::of(Cf::Write, tombstones.iter().map(|name| (key::versioned(name, TimeStamp(3)), record.clone())));
    Committed { view, tombstones, skipped: Cell::new(0) }
}

#[test]
fn range_scan_passes_each_lock_tombstone_once() {
    let committed = thousand_committed_keys();
    for (reverse, rows) in [(false, 2), (false, 300), (true, 2), (true, 300)] {
        let all = vec![ScanRange { start: Bytes::new(), end: Bytes::new(), is_point: false }];
        let mut scan = RangeScan::new(all, ReadOptions { ts: TimeStamp(10), ..ReadOptions::default() }, reverse, false);
        let mut pairs = Pairs::default();
        while scan.position().is_some() {
            scan.step(&committed, rows, 64, &mut pairs).expect("readable");
            assert_eq!(committed.skipped.get(), pairs.len(), "reverse: {reverse}");
        }
        assert_eq!(committed.skipped.take(), 1000);
        assert!(scan.stats().entries_visited <= 1001, "{:?}", scan.stats());
    }
}

#[test]
fn scan_skips_only_lock_tombstones_of_returned_rows() {
    let committed = thousand_committed_keys();
    for reverse in [false, true] {
        for limit in [2, 300] {
            let request = ScanRequest { limit, reverse, ..ScanRequest::default() };
            let mut scan = Scan::new(request, ReadOptions { ts: TimeStamp(10), ..ReadOptions::default() }, b"", b"");
            while scan.step(&committed, 64).expect("readable") == Step::More {}
            assert_eq!(scan.into_pairs().len(), limit);
            assert_eq!(committed.skipped.take(), limit, "reverse: {reverse}");
        }
    }
}

#[test]
fn raw_scan_seeks_past_old_versions() {
    // Around the number of versions at which the scan starts to seek, and far above it.
    for versions in (1..20).chain([1000]) {
        let mut model = RawModel::default();
        for name in [b"ra", b"rb", b"rc"] {
            (1..=versions).for_each(|version| model.put(name, version.to_string().as_bytes(), 0));
        }
        for options in [FORWARD, BACKWARD] {
            let view = model.view(RawMode::V2, Cf::Default);
            let pairs = scan(&view, reader(RawMode::V2, 0), options, &range("r", "s"));
            assert_eq!(format_pairs(&pairs), format_pairs(&model.scan(RawMode::V2, 0, b"r", b"s", options)));
            assert!(view.reads() < 40, "{} reads for {versions} versions, {options:?}", view.reads());
        }
    }
}

/// A view that counts its point reads, and its cursors over the default and write CFs.
struct Counted {
    view: View,
    gets: Cell<u64>,
    cursors: Cell<u64>,
}

impl Counted {
    fn new(view: View) -> Counted {
        Counted { view, gets: Cell::new(0), cursors: Cell::new(0) }
    }
}

impl ReadView for Counted {
    type Cursor = MapCursor;

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.gets.update(|gets| gets + 1);
        self.view.get(cf, key)
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<MapCursor, ReadError> {
        self.cursors.update(|cursors| cursors + u64::from(cf != Cf::Lock));
        self.view.cursor(cf, lower, upper)
    }
}

/// Returns 300 keys with `versions` long values each, committed from timestamp 11 on. Every tenth has a later lock.
fn long_values(versions: u64, value_bytes: usize) -> Counted {
    let (mut region, value) = (Region::default(), Bytes::from(vec![7; value_bytes]));
    let mut put = |cf, key, value| region.change(&[Modify::Put { cf, key, value }]);
    for number in 0..300u32 {
        let encoded = key::encode(&number.to_be_bytes());
        for start_ts in (0..versions).map(|version| TimeStamp(10 + 2 * version)) {
            let record = WriteRecord::new(WriteKind::Put, start_ts, None).encode();
            put(Cf::Write, key::versioned(&encoded, TimeStamp(start_ts.0 + 1)), record);
            put(Cf::Default, key::versioned(&encoded, start_ts), value.clone());
        }
        if number % 10 == 0 {
            put(Cf::Lock, encoded, Lock::new(LockKind::Delete, "p".into(), TimeStamp(200), 3000).encode());
        }
    }
    Counted::new(region.view())
}

/// Runs a scan at `ts` in steps of 256 entries. Returns it and the number of steps.
fn scan_counted(view: &Counted, ts: u64, limit: usize, reverse: bool) -> (Scan, u64) {
    let request = ScanRequest { limit, reverse, ..ScanRequest::default() };
    let mut scan = Scan::new(request, ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() }, b"", b"");
    let (mut cursors, mut steps) = (Cursors::default(), 1);
    while scan.step_with(view, &mut cursors, 256).expect("readable") == Step::More {
        steps += 1;
    }
    (scan, steps)
}

#[test]
fn scan_reads_long_values_with_two_cursors_for_all_its_steps() {
    for (versions, reverse) in [(1, false), (1, true), (3, false), (3, true)] {
        let view = long_values(versions, 1020);
        let (scan, steps) = scan_counted(&view, 100, 256, reverse);
        assert_eq!((view.gets.take(), view.cursors.take()), (0, 2), "{versions} {reverse}");
        assert!((2 * versions..=2 * versions + 1).contains(&steps), "a step reads 128 KiB, but there are {steps}");
        // One for each cursor, and one for the locks of each step.
        assert_eq!(scan.stats().seeks, 2 + steps);
        assert_eq!(scan.into_pairs().bytes(), 256 << 10);
        scan_counted(&view, 100, 2, reverse);
        assert_eq!((view.gets.take(), view.cursors.take()), (2, 1), "a few values are read with point reads");
    }
}

#[test]
fn range_scan_reads_long_values_with_two_cursors_for_all_its_steps() {
    for reverse in [false, true] {
        let all = vec![ScanRange { start: Bytes::new(), end: Bytes::new(), is_point: false }];
        let mut scan =
            RangeScan::new(all, ReadOptions { ts: TimeStamp(100), ..ReadOptions::default() }, reverse, false);
        let (view, mut cursors, mut pairs) = (long_values(2, 1000), Cursors::default(), Pairs::default());
        while scan.position().is_some() {
            scan.step_with(&view, &mut cursors, 32, 256, &mut pairs).expect("readable");
        }
        assert_eq!((pairs.len(), view.gets.get(), view.cursors.get()), (300, 0, 2), "reverse: {reverse}");
    }
}

#[test]
fn scan_seeks_past_large_old_values() {
    for reverse in [false, true] {
        let view = long_values(6, 20_000);
        let (scan, steps) = scan_counted(&view, 100, 100, reverse);
        assert_eq!((view.gets.get(), scan.stats().seeks), (0, 2 + steps + 99));
        assert_eq!(scan.into_pairs().bytes(), 100 * 20_004);
    }
}

#[test]
fn step_is_bounded_among_keys_without_a_visible_version() {
    for reverse in [false, true] {
        let (scan, steps) = scan_counted(&long_values(3, 300), 5, 100, reverse);
        assert_eq!((steps, scan.into_pairs().len()), (4, 0), "reverse: {reverse}");
    }
}

#[test]
fn raw_scan_uses_one_cursor_for_all_its_steps() {
    let mut model = RawModel::default();
    (0..256u32).for_each(|number| model.put(&number.to_be_bytes(), &[7; 1020], 0));
    for mode in [RawMode::V1, RawMode::V1Ttl, RawMode::V2] {
        for options in [FORWARD, BACKWARD] {
            let (view, mut cursors) = (Counted::new(model.view(mode, Cf::Default)), Cursors::default());
            let mut state = ScanState::new(reader(mode, 0), options, &range("", ""), b"", b"");
            assert_eq!(state.step_with(&view, &mut cursors, 256), Ok(Step::More));
            assert_eq!(state.bytes(), 128 << 10);
            while state.step_with(&view, &mut cursors, 16).expect("readable") == Step::More {}
            assert_eq!((state.bytes(), view.cursors.get(), view.view.reads()), (256 << 10, 1, 256), "{mode:?}");
        }
    }
}

#[test]
fn the_work_of_a_key_only_scan_includes_its_inline_values() {
    let work = |value_bytes| {
        let record = WriteRecord::new(WriteKind::Put, TimeStamp(2), Some(vec![0; value_bytes].into())).encode();
        let version = |name| (key::versioned(&key::encode(&[name]), TimeStamp(3)), record.clone());
        let view = View::of(Cf::Write, (0..20).map(version));
        let all = vec![ScanRange { start: Bytes::new(), end: Bytes::new(), is_point: false }];
        let mut scan = RangeScan::new(all, ReadOptions { ts: TimeStamp(10), ..ReadOptions::default() }, false, true);
        for _ in 0..2 {
            scan.step(&view, 10, 256, &mut Pairs::default()).expect("readable");
        }
        scan.work()
    };
    assert_eq!(work(4096) - work(1), 20 * 8);
}
