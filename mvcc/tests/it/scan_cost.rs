//! A scan's cost depends on the rows that it returns, not on the tombstones and old versions around them.

use std::cell::Cell;

use bytes::Bytes;
use mvcc::raw::{RawMode, Step};
use mvcc::txn::{Pairs, RangeScan, ReadOptions, Scan, ScanRange, ScanRequest, TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, ReadError, ReadView};

use crate::raw_support::{BACKWARD, FORWARD, MapCursor, RawModel, View, format_pairs, range, reader, scan};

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
