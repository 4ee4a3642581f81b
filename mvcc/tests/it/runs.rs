//! What is loaded into runs, and what scans save by them. The model tests of scans check their results.

use std::assert_matches;

use bytes::Bytes;
use mvcc::raw::{RawMode, Step};
use mvcc::run_loader::{LoadLimits, RunKind, is_current, load};
use mvcc::runs::{Run, Runs};
use mvcc::txn::{ReadOptions, Scan, ScanRequest, TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Cursors};

use crate::raw_support::View;

fn encoded(number: u32) -> Bytes {
    key::encode(&number.to_be_bytes())
}

/// Returns keys from 0 on, each with `versions(key)` values that were committed from timestamp 11 on.
fn table(keys: u32, versions: impl Fn(u32) -> u64) -> View {
    let records = (0..keys).flat_map(|number| {
        (0..versions(number)).map(move |version| {
            let record =
                WriteRecord::new(WriteKind::Put, TimeStamp(10 + version), Some(vec![version as u8; 75].into()));
            (key::versioned(&encoded(number), TimeStamp(11 + version)), record.encode())
        })
    });
    View::of(Cf::Write, records)
}

fn load_all(view: &View, kind: RunKind, lower: &[u8]) -> Vec<Run> {
    load(view, kind, (lower, b""), LoadLimits { run_bytes: 1000, until: b"", bytes_min: 0, bytes_max: usize::MAX }, 0)
}

fn cached(view: &View) -> Runs {
    let mut runs = Runs::default();
    load_all(view, RunKind::Txn, b"").into_iter().for_each(|run| runs.insert(run));
    runs
}

/// Returns the finished scan and its reads of the view.
fn scan(view: &View, ts: u64, reverse: bool) -> (Scan, u64) {
    let request = ScanRequest { limit: usize::MAX, reverse, ..ScanRequest::default() };
    let mut scan = Scan::new(request, ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() }, b"", b"");
    let (mut cursors, before) = (Cursors::default(), view.reads());
    while scan.step_with(view, &mut cursors, 4096).expect("readable") == Step::More {}
    (scan, view.reads() - before)
}

#[test]
fn scan_of_runs_reads_nothing_from_the_engine_however_many_versions_it_has() {
    for (versions, reverse) in [(1, false), (1, true), (100, false), (100, true)] {
        let view = table(100, |_| versions);
        let (found, reads) = scan(&view.with_runs(cached(&view)), 500, reverse);
        assert_eq!((reads, found.run_usage().rows, found.run_usage().misses.len()), (0, 100, 0));
        assert_eq!(found.into_pairs().decode(), scan(&view, 500, reverse).0.into_pairs().decode());
    }
}

#[test]
fn older_timestamp_reads_the_engine_and_is_no_miss() {
    let view = table(100, |number| if number == 50 { 2 } else { 1 });
    let (found, _) = scan(&view.with_runs(cached(&view)), 11, false);
    assert!((80..100).contains(&found.run_usage().rows) && found.run_usage().misses.is_empty());
    assert_eq!(found.into_pairs().decode(), scan(&view, 11, false).0.into_pairs().decode());
}

#[test]
fn scan_reports_exactly_the_gaps() {
    let view = table(100, |_| 1);
    let mut runs = cached(&view);
    let dropped = [20, 70].map(|number| runs.take_at(&encoded(number)).expect("a run"));
    for reverse in [false, true] {
        let mut misses = scan(&view.with_runs(runs.clone()), 500, reverse).0.run_usage().misses.clone();
        misses.sort_by(|a, b| a.lower.cmp(&b.lower));
        let bounds = misses.iter().map(|miss| (&miss.lower[..], &miss.upper[..]));
        assert!(bounds.eq(dropped.iter().map(|run| (&run.lower()[..], &run.upper()[..]))), "{misses:?}");
    }
}

#[test]
fn large_value_excludes_only_its_own_run() {
    let value = |number| Bytes::from(vec![0; if number == 50 { 20_000 } else { 100 }]);
    let view = View::of(Cf::Default, (0..100).map(|number| (encoded(number), value(number))));
    let runs = load_all(&view, RunKind::Raw(RawMode::V1), b"");
    let empty = Vec::from_iter(runs.iter().filter(|run| run.row_count() == 0));
    assert_matches!(empty[..], [run] if run.overlaps(&encoded(50), &encoded(51)) && run.bytes() < 1000);
    assert!(runs.iter().map(Run::row_count).sum::<u64>() > 90);
}

#[test]
fn short_rest_joins_the_last_run() {
    for keys in 10..40 {
        let rows = Vec::from_iter(load_all(&table(keys, |_| 1), RunKind::Txn, b"").iter().map(Run::row_count));
        assert!(rows.iter().all(|rows| (4..=18).contains(rows)), "{rows:?}");
    }
}

#[test]
fn no_run_starts_among_the_versions_of_a_key() {
    let lower = key::versioned(&encoded(3), TimeStamp(11));
    assert!(load_all(&table(10, |_| 2), RunKind::Txn, &lower).is_empty());
}

#[test]
fn comparison_finds_a_changed_added_or_removed_row() {
    let run = load_all(&table(5, |_| 1), RunKind::Txn, b"").remove(0);
    let views = [table(5, |_| 1), table(5, |number| 1 + u64::from(number == 2)), table(6, |_| 1), table(4, |_| 1)];
    assert_eq!(views.map(|view| is_current(&run, &view, RunKind::Txn)), [true, false, false, false]);
}

#[test]
fn scan_stops_stepping_over_keys_with_many_versions() {
    for reverse in [false, true] {
        let reads = |versions: fn(u32) -> u64| scan(&table(200, versions), 500, reverse).1;
        // Eight steps before each seek would take 10 reads a key forwards, and 12 in reverse.
        let many = reads(|_| 50);
        assert!(many < 200 * if reverse { 7 } else { 4 }, "{many} reads, reverse: {reverse}");
        let one_hot_key = reads(|number| if number == 100 { 50 } else { 2 });
        assert!(one_hot_key <= reads(|_| 2) + 10, "{one_hot_key} reads, reverse: {reverse}");
    }
}
