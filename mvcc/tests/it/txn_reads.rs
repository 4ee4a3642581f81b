//! The cost of transactional reads, and resumable scans checked against a model.

use std::assert_matches;
use std::collections::BTreeMap;

use crate::txn_support::Region;
use base::Prng;
use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::{Isolation, LastChange, Lock, LockKind, ReadOptions, Reader, Scan, ScanRequest, TimeStamp, TxnError};
use mvcc::txn::{TxnRecord, WriteKind, WriteRecord, find, get, key};
use mvcc::{Cf, Modify, ReadError};

fn put_record(region: &mut Region, name: &[u8], commit_ts: u64, record: &WriteRecord) {
    let stored_key = key::versioned(&key::encode(name), TimeStamp(commit_ts));
    region.change(&[Modify::Put { cf: Cf::Write, key: stored_key, value: record.encode() }]);
}

fn value(text: &str) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(text.as_bytes()))
}

fn at(ts: u64) -> ReadOptions {
    ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() }
}

/// Returns a region with 1,000 versions of one key, two timestamps apart.
fn many_versions() -> Region {
    let mut region = Region::default();
    for ts in 1..=1000 {
        let record = WriteRecord::new(WriteKind::Put, TimeStamp(2 * ts), value(&ts.to_string()));
        put_record(&mut region, b"k", 2 * ts + 1, &record);
    }
    region
}

#[test]
fn get_seeks_instead_of_stepping() {
    let region = many_versions();
    let view = region.view();
    for ts in [3, 1000, 2001, u64::MAX] {
        let reader = Reader::new(&view);
        let expected = ((ts - 1) / 2).min(1000).to_string();
        assert_eq!(get(&reader, &Bytes::from_static(b"k"), &at(ts)), Ok(value(&expected)));
        let stats = reader.stats();
        // One read for the lock and one for the newest record. A read of an older version needs another seek.
        let records = if ts < 2001 { 2 } else { 1 };
        assert!(stats.entries_visited <= records && stats.seeks <= records + 1, "at {ts}: {stats:?}");
    }
}

/// Prewrites on a reader that knows what a get has seen must have the same result as those on an ordinary one.
#[test]
fn prewrite_after_a_get_saves_the_seek_and_decides_alike() {
    use proto::kvrpcpb::{Assertion, AssertionLevel, Mutation, Op, PrewriteRequest};
    let (mut prng, name, mut saved) = (Prng::new(1), Bytes::from_static(b"k"), 0);
    for _ in 0..5000 {
        let mut region = Region::default();
        for _ in 0..prng.below(4) {
            let kinds = [WriteKind::Put, WriteKind::Delete, WriteKind::Lock, WriteKind::Rollback];
            let (kind, ts) = (kinds[prng.below(4) as usize], prng.range(2, 10));
            let start_ts = TimeStamp(ts - u64::from(kind != WriteKind::Rollback));
            put_record(&mut region, &name, ts, &WriteRecord::new(kind, start_ts, value("v")));
        }
        let (view, start_version) = (region.view(), prng.range(1, 12));
        let found = find(&Reader::new(&view), &name, &at(prng.range(1, 20))).expect("readable");
        let newest_ts = found.valid_from.map(|_| found.newest_ts);
        let op = [Op::Put, Op::Del, Op::Lock, Op::Insert, Op::CheckNotExists][prng.below(5) as usize] as i32;
        let assertion = [Assertion::None, Assertion::Exist, Assertion::NotExist][prng.below(3) as usize] as i32;
        let request = PrewriteRequest {
            mutations: vec![Mutation { op, key: name.clone(), assertion, ..Default::default() }],
            assertion_level: AssertionLevel::Fast as i32,
            start_version,
            ..Default::default()
        };
        let [ordinary, informed] = [None, newest_ts].map(|newest_ts| {
            let reader = Reader::new(&view).with_newest_ts(newest_ts);
            let planned = mvcc::txn::command::prewrite(&reader, &request).expect("readable").finish(TimeStamp::ZERO);
            ((planned.plan, planned.response), reader.stats().seeks)
        });
        assert_eq!(ordinary.0, informed.0, "{request:?} after {newest_ts:?}");
        saved += ordinary.1 - informed.1;
        let start_ts = TimeStamp(start_version);
        let newest = Reader::new(&view).newest(&key::encode(&name), TimeStamp::MAX).expect("readable");
        let exceptions = Vec::from_iter(newest.filter(|(ts, _)| *ts >= start_ts).map(|_| key::encode(&name)));
        let is_spared = exceptions.is_empty() && mvcc::txn::command::blind_writes(&request) == 1;
        let bound = mvcc::txn::RecordBound::new(start_ts, exceptions);
        let reader = Reader::new(&view).with_record_bound(Some(&bound));
        let planned = mvcc::txn::command::prewrite(&reader, &request).expect("readable").finish(TimeStamp::ZERO);
        assert_eq!((planned.plan, planned.response), ordinary.0, "{request:?} with {bound:?}");
        assert_eq!(ordinary.1 - reader.stats().seeks, u64::from(is_spared));
    }
    assert!(saved > 10, "{saved}");
}

#[test]
fn prewrite_continues_after_the_keys_that_a_limited_reader_has_checked() {
    use mvcc::txn::command::{Progress, prewrite};
    use proto::kvrpcpb::{Mutation, PrewriteRequest};
    let (mut region, names) = (Region::default(), (0..100_u8).map(|number| Bytes::from(vec![number])));
    names.clone().for_each(|name| {
        put_record(&mut region, &name, 2, &WriteRecord::new(WriteKind::Put, TimeStamp(1), value("v")))
    });
    let lock = Lock::new(LockKind::Lock, "other".into(), TimeStamp(3), 3000).encode();
    let mutations = names.map(|key| Mutation { key, ..Default::default() }).collect();
    let request = PrewriteRequest { mutations, start_version: 5, ..Default::default() };
    for is_locked in [false, true] {
        let (view, progress) = (region.view(), Progress::default());
        let first = prewrite(&Reader::limited(&view, 40).with_progress(&progress), &request);
        assert_matches!(first, Err(ReadError::NotCached));
        let [whole, rest] = [Reader::new(&view), Reader::new(&view).with_progress(&progress)].map(|reader| {
            let planned = prewrite(&reader, &request).expect("readable").finish(TimeStamp::ZERO);
            assert_eq!((reader.met_stored_lock(), planned.response.errors.len()), (is_locked, usize::from(is_locked)));
            ((planned.plan, planned.response), reader.stats().entries_visited)
        });
        assert_eq!((whole.0, whole.1 - 40), rest);
        region.change(&[Modify::Put { cf: Cf::Lock, key: key::encode(&[7]), value: lock.clone() }]);
    }
}

#[test]
fn limited_reader_fails_long_reads_with_not_cached() {
    let region = many_versions();
    let view = region.view();
    let encoded = key::encode(b"k");
    let txn_record = |reader: &Reader<'_, _>| reader.txn_record(&encoded, TimeStamp(2));
    assert_eq!(txn_record(&Reader::limited(&view, 500)), Err(ReadError::NotCached));
    assert_eq!(txn_record(&Reader::new(&view)), Ok(TxnRecord::Committed { commit_ts: TimeStamp(3) }));
    let quick = Reader::limited(&view, 500);
    assert_eq!(get(&quick, &Bytes::from_static(b"k"), &at(1000)), Ok(value("499")));
}

#[test]
fn scan_seeks_after_few_versions() {
    let mut region = many_versions();
    put_record(&mut region, b"l", 3, &WriteRecord::new(WriteKind::Put, TimeStamp(2), value("next")));
    for reverse in [false, true] {
        let request = ScanRequest { limit: 10, reverse, ..ScanRequest::default() };
        let mut scan = Scan::new(request, at(1000), b"", b"");
        while scan.step(&region.view(), u64::MAX).expect("readable") == Step::More {}
        let stats = scan.stats();
        assert!(stats.entries_visited < 40 && stats.seeks < 12, "{stats:?}");
        assert_eq!(scan.into_pairs().len(), 2);
    }
}

#[test]
fn get_seeks_to_last_change() {
    let mut region = Region::default();
    put_record(&mut region, b"k", 3, &WriteRecord::new(WriteKind::Put, TimeStamp(2), value("v")));
    for i in 0..500 {
        let mut record = WriteRecord::new(WriteKind::Lock, TimeStamp(10 + 2 * i), None);
        record.last_change = LastChange::Exists { ts: TimeStamp(3), versions: i + 1 };
        put_record(&mut region, b"k", 11 + 2 * i, &record);
    }
    let view = region.view();
    let reader = Reader::new(&view);
    assert_eq!(get(&reader, &Bytes::from_static(b"k"), &at(2000)), Ok(value("v")));
    assert!(reader.stats().entries_visited <= 2, "{:?}", reader.stats());
}

#[test]
fn scan_step_respects_entry_limit() {
    let mut region = Region::default();
    for i in 0..100u8 {
        put_record(&mut region, &[b'a', i], 3, &WriteRecord::new(WriteKind::Put, TimeStamp(2), value("v")));
    }
    let request = ScanRequest { limit: 1000, ..ScanRequest::default() };
    let mut scan = Scan::new(request, at(10), b"", b"");
    let mut steps = 0;
    let mut before = 0;
    while scan.step(&region.view(), 10).expect("readable") == Step::More {
        steps += 1;
        assert!(scan.stats().entries_visited - before < 20, "a step is bounded");
        before = scan.stats().entries_visited;
    }
    assert!(steps >= 9, "{steps}");
    assert_eq!(scan.into_pairs().len(), 100);
}

#[test]
fn scan_stays_within_region() {
    let mut region = Region::default();
    for name in [b"a", b"b", b"c", b"d"] {
        put_record(&mut region, name, 3, &WriteRecord::new(WriteKind::Put, TimeStamp(2), value("v")));
    }
    let (start, end) = (key::encode(b"b"), key::encode(b"d"));
    for reverse in [false, true] {
        let request = ScanRequest { limit: 10, reverse, ..ScanRequest::default() };
        let mut scan = Scan::new(request, at(10), &start, &end);
        while scan.step(&region.view(), u64::MAX).expect("readable") == Step::More {}
        let mut keys: Vec<Bytes> = scan.into_pairs().decode().into_iter().map(|pair| pair.key).collect();
        keys.sort();
        assert_eq!(keys, ["b", "c"]);
    }
}

/// The model of one key: its write records by `commit_ts`, and an optional lock.
#[derive(Default)]
struct KeyModel {
    versions: BTreeMap<u64, (WriteKind, Bytes)>,
    lock: Option<(LockKind, u64)>,
}

impl KeyModel {
    /// Returns `Err` with the `start_ts` of a blocking lock.
    fn get(&self, ts: u64) -> Result<Option<Bytes>, u64> {
        if let Some((LockKind::Put | LockKind::Delete, start_ts)) = self.lock
            && start_ts <= ts
        {
            return Err(start_ts);
        }
        let data = self.versions.range(..=ts).rev().find(|(_, (kind, _))| kind.is_data());
        Ok(data.and_then(|(_, (kind, value))| (*kind == WriteKind::Put).then(|| value.clone())))
    }
}

fn random_region(prng: &mut Prng) -> (Region, BTreeMap<Vec<u8>, KeyModel>) {
    let (mut region, mut model) = (Region::default(), BTreeMap::new());
    for _ in 0..prng.below(40) {
        let len = [0, 1, 2, 7, 8, 9][prng.below(6) as usize];
        let name: Vec<u8> = (0..len).map(|_| [0, b'a', 0xFF][prng.below(3) as usize]).collect();
        if model.contains_key(&name) {
            continue;
        }
        let mut key_model = KeyModel::default();
        let mut ts = 1;
        for _ in 0..prng.below(25) {
            let start_ts = ts + prng.below(3);
            let mut commit_ts = start_ts + 1 + prng.below(3);
            let kind = [WriteKind::Put, WriteKind::Put, WriteKind::Delete, WriteKind::Lock, WriteKind::Rollback]
                [prng.below(5) as usize];
            if kind == WriteKind::Rollback {
                commit_ts = start_ts;
            }
            let text = format!("{start_ts}").repeat(if prng.one_in(4) { 200 } else { 1 });
            let is_long = text.len() > 255;
            let short = (kind == WriteKind::Put && !is_long).then(|| Bytes::from(text.clone()));
            put_record(&mut region, &name, commit_ts, &WriteRecord::new(kind, TimeStamp(start_ts), short));
            if kind == WriteKind::Put && is_long {
                let stored_key = key::versioned(&key::encode(&name), TimeStamp(start_ts));
                region.change(&[Modify::Put { cf: Cf::Default, key: stored_key, value: text.clone().into() }]);
            }
            key_model.versions.insert(commit_ts, (kind, text.into()));
            ts = commit_ts + 1;
        }
        if prng.one_in(3) {
            let kind = [LockKind::Put, LockKind::Delete, LockKind::Lock, LockKind::Pessimistic][prng.below(4) as usize];
            let lock = Lock::new(kind, Bytes::from_static(b"elsewhere"), TimeStamp(ts), 3000);
            region.change(&[Modify::Put { cf: Cf::Lock, key: key::encode(&name), value: lock.encode() }]);
            key_model.lock = Some((kind, ts));
        }
        model.insert(name, key_model);
    }
    (region, model)
}

#[test]
fn gets_and_resumed_scans_match_model() {
    let (mut found, mut locked, mut long_scans) = (0, 0, 0);
    for seed in 0..400 {
        let prng = &mut Prng::new(seed);
        let (region, model) = random_region(prng);
        let view = region.view();
        for _ in 0..12 {
            let ts = prng.below(60);
            for (name, key_model) in &model {
                let name = Bytes::copy_from_slice(name);
                match (get(&Reader::new(&view), &name, &at(ts)), key_model.get(ts)) {
                    (Ok(got), Ok(expected)) => {
                        assert_eq!(got, expected, "seed {seed} {name:?} at {ts}");
                        found += usize::from(got.is_some());
                    }
                    (Err(TxnError::KeyIsLocked(info)), Err(start_ts)) => assert_eq!(info.lock_version, start_ts),
                    other => panic!("seed {seed} {name:?} at {ts}: {other:?}"),
                }
            }
            let request = ScanRequest {
                start: [&b""[..], b"\0", b"a", b"aa"][prng.below(4) as usize].into(),
                end: [&b""[..], b"\xFF", b"a\xFF", b"aaa"][prng.below(4) as usize].into(),
                reverse: prng.one_in(2),
                key_only: prng.one_in(3),
                limit: [1, 2, 5, 100][prng.below(4) as usize],
                sample_step: 0,
            };
            let expected: Vec<_> = {
                let inside = |name: &[u8]| base::keys::contains(&request.start, &request.end, name);
                let all = model.iter().filter(|(name, _)| inside(name));
                let mut all: Vec<_> = all
                    .filter_map(|(name, key_model)| match key_model.get(ts) {
                        Ok(None) => None,
                        Ok(Some(value)) => {
                            Some(Ok((name.clone(), if request.key_only { Bytes::new() } else { value })))
                        }
                        Err(start_ts) => Some(Err(start_ts)),
                    })
                    .collect();
                if request.reverse {
                    all.reverse();
                }
                all.truncate(request.limit);
                all
            };
            let mut scan = Scan::new(request.clone(), at(ts), b"", b"");
            let cold = view.cold(prng.fork(), prng.range(20, 60));
            let mut steps = 0;
            loop {
                match scan.step(if prng.one_in(2) { &cold } else { &view }, prng.range(1, 20)) {
                    Ok(Step::Done) => break,
                    Ok(Step::More) | Err(TxnError::Read(ReadError::NotCached)) => steps += 1,
                    Err(error) => panic!("seed {seed}: {error}"),
                }
                assert!(steps < 10_000, "seed {seed}: the scan does not end");
            }
            long_scans += usize::from(steps > 3);
            let got: Vec<_> = scan
                .into_pairs()
                .decode()
                .into_iter()
                .map(|pair| match pair.error {
                    None => Ok((pair.key.to_vec(), pair.value)),
                    Some(error) => Err(error.locked.expect("locked").lock_version),
                })
                .collect();
            locked += got.iter().filter(|pair| pair.is_err()).count();
            assert_eq!(got, expected, "seed {seed} at {ts}: {request:?}");
        }
    }
    assert!(found > 1000 && locked > 300 && long_scans > 300, "{found} {locked} {long_scans}");
}

#[test]
fn find_reports_validity_only_for_newest_unfenced_version() {
    let mut region = Region::default();
    put_record(&mut region, b"k", 11, &WriteRecord::new(WriteKind::Put, TimeStamp(10), value("old")));
    put_record(&mut region, b"k", 21, &WriteRecord::new(WriteKind::Put, TimeStamp(20), value("new")));
    let mut fenced = WriteRecord::new(WriteKind::Put, TimeStamp(10), value("fenced"));
    fenced.gc_fence = Some(TimeStamp(30));
    put_record(&mut region, b"f", 11, &fenced);
    let view = region.view();
    let validity = |key: &'static [u8], options: &ReadOptions| {
        let found = find(&Reader::new(&view), &Bytes::from_static(key), options).expect("readable");
        (found.value, found.valid_from.map(|ts| ts.0))
    };
    assert_eq!(validity(b"k", &at(21)), (value("new"), Some(21)));
    assert_eq!(validity(b"k", &at(20)), (value("old"), None));
    assert_eq!(validity(b"f", &at(20)), (value("fenced"), None));
    assert_eq!(validity(b"l", &at(20)), (None, None));
    let read_committed = ReadOptions { isolation: Isolation::ReadCommitted, ..at(21) };
    assert_eq!(validity(b"k", &read_committed), (value("new"), None));
}

#[test]
fn scan_fast_path_respects_gc_fence() {
    let mut region = Region::default();
    for (name, fence) in [("a", None), ("b", None), ("c", Some(8)), ("d", None), ("e", Some(12))] {
        let put = WriteRecord::new(WriteKind::Put, TimeStamp(1), value(name));
        put_record(&mut region, name.as_bytes(), 2, &WriteRecord { gc_fence: fence.map(TimeStamp), ..put });
    }
    let mut scan = Scan::new(ScanRequest { limit: 9, ..Default::default() }, at(10), b"", b"");
    assert_eq!(scan.step(&region.view(), u64::MAX), Ok(Step::Done));
    assert_eq!(Vec::from_iter(scan.into_pairs().decode().into_iter().map(|pair| pair.value)), ["a", "b", "d", "e"]);
}
