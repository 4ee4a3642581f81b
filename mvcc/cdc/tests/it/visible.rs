//! Checks [`VisibleScan`] and [`Replacement`] against the history that they read.

use std::collections::BTreeMap;

use base::Prng;
use bytes::Bytes;
use cdc::{Page, Replacement, VisibleScan};
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;
use test_plans::Store;

use crate::history::{History, SEEDS, TS_END, fenced_put, put_record, random_key};

/// Reads all transactional keys in one step.
pub(crate) fn read_all(store: &Store, ts: u64) -> Page {
    let mut scan = VisibleScan::new(store, (b"", b""), false, TimeStamp(ts)).expect("the store is readable");
    scan.step(usize::MAX).expect("the store is readable")
}

#[test]
fn steps_of_any_size_return_the_newest_puts_whether_or_not_the_scan_is_reopened() {
    for seed in 0..SEEDS {
        let mut prng = Prng::new(seed);
        let (history, ts) = (History::random(&mut prng), prng.below(TS_END));
        let (store, start) = (history.store(), random_key(&mut prng));
        let end = Some(random_key(&mut prng)).filter(|end| *end > start);
        let open = |start: &[u8]| {
            let bounds = (key::encode(start), end.as_ref().map(|end| key::encode(end)).unwrap_or_default());
            VisibleScan::new(&store, (&bounds.0, &bounds.1), history.is_raw, TimeStamp(ts)).expect("readable")
        };
        let (mut scan, mut found) = (open(&start), Vec::new());
        let is_finished = (0..20).any(|_| {
            let page = scan.step([0, 200, 5_000][prng.below(3) as usize]).expect("readable");
            assert!(page.without_value.is_empty(), "seed {seed}");
            found.extend(page.rows.into_iter().map(|row| (row.key, row.commit_ts, row.value, row.expire_ts_unix_secs)));
            if let Some(next) = page.next_key.as_ref().filter(|_| prng.one_in(2)) {
                scan = open(next);
            }
            page.next_key.is_none()
        });
        let inside = |key: &Bytes| *key >= start && end.as_ref().is_none_or(|end| key < end);
        let puts = history.visible(ts).into_iter().filter(|put| inside(&put.key));
        let expected: Vec<_> = puts.map(|put| (put.key, put.commit_ts, put.value, put.expires)).collect();
        assert_eq!((is_finished, found), (true, expected), "seed {seed}");
    }
}

#[test]
fn a_put_is_hidden_from_its_gc_fence_on() {
    let mut store = Store::default();
    store.apply(fenced_put());
    assert_eq!([9, 10, 19, 20].map(|ts| read_all(&store, ts).rows.len()), [0, 1, 1, 0]);
}

#[test]
fn a_put_without_its_long_value_is_reported_and_the_scan_goes_on() {
    let long = vec![7; 300];
    let mut store: Store = [(b"a".to_vec(), long.clone()), (b"c".to_vec(), long)].into_iter().collect();
    store.apply(put_record(b"b", 2, &WriteRecord::new(WriteKind::Put, TimeStamp(1), None)));
    let page = read_all(&store, 2);
    let rows: Vec<_> = page.rows.iter().map(|row| (&row.key[..], row.value.len())).collect();
    assert_eq!(rows, [(&b"a"[..], 300), (b"c", 300)]);
    assert_eq!((page.without_value, page.versions), (vec![key::encode(b"b")], 3));
}

#[test]
fn a_replacement_changes_exactly_the_keys_that_differ() {
    const TS: u64 = 50;
    let content = |row: &Row| (row.value.clone(), row.expire_ts_unix_secs);
    for seed in 0..SEEDS {
        let mut prng = Prng::new(seed);
        let mut rows = |ts_end: u64| {
            let row = |_| {
                let (key, value) = (random_key(&mut prng), vec![prng.below(2) as u8].into());
                let (commit_ts, expire_ts_unix_secs) = (prng.below(ts_end), prng.below(2));
                let op_type = OpType::Put.into();
                (key.clone(), Row { key, value, commit_ts, expire_ts_unix_secs, op_type, ..Row::default() })
            };
            (0..8).map(row).collect::<BTreeMap<Bytes, Row>>()
        };
        let (wanted, before) = (rows(TS + 10), rows(TS));
        let (mut replacement, middle) =
            (Replacement::new(wanted.values().cloned().collect(), TS), random_key(&mut prng));
        let (below, above) = before.values().cloned().partition(|row| row.key < middle);
        let mut after = before.clone();
        for row in [replacement.changes(below, Some(&middle)), replacement.changes(above, None)].concat() {
            assert_eq!((row.start_ts, row.commit_ts), (TS, TS), "seed {seed}");
            let new = (row.op_type() == OpType::Put).then(|| content(&row));
            let old = if new.is_some() { after.insert(row.key.clone(), row) } else { after.remove(&row.key) };
            assert_ne!(old.as_ref().map(content), new, "seed {seed}");
        }
        for key in wanted.keys().chain(before.keys()) {
            let is_exempt = wanted.get(key).is_some_and(|row| row.commit_ts > TS);
            let expected = if is_exempt { before.get(key) } else { wanted.get(key) };
            assert_eq!(after.get(key).map(content), expected.map(content), "seed {seed}");
        }
    }
}
