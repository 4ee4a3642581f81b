//! `RangeScan` and `Scan` against point gets, over random histories, locks, ranges, runs, step sizes and cache misses.

use std::collections::BTreeSet;

use base::Prng;
use bytes::Bytes;
use mvcc::run_loader::RunKind;
use mvcc::txn::{Isolation, Lock, LockKind, Pairs, RangeScan, ReadOptions, Reader, ScanRange, TimeStamp, TxnError};
use mvcc::txn::{Scan, ScanRequest, WriteKind, WriteRecord, get, key};
use mvcc::{Cf, Cursors, Modify, ReadError, raw::Step};
use proto::kvrpcpb::KvPair;

use crate::raw_support::View;
use crate::txn_support::Region;

/// All timestamps of a history are below this.
const TS_MAX: u64 = 100;

pub(crate) fn pick<T: Copy>(prng: &mut Prng, items: &[T]) -> T {
    *prng.pick(items).expect("not empty")
}

pub(crate) fn random_key(prng: &mut Prng) -> Bytes {
    (0..pick(prng, &[0, 1, 2, 3, 7, 8, 9])).map(|_| pick(prng, &[0, b'a', 0xFF])).collect()
}

fn put(region: &mut Region, cf: Cf, key: Bytes, value: Bytes) {
    region.change(&[Modify::Put { cf, key, value }]);
}

/// Returns a short value, or stores a long one.
fn random_value(prng: &mut Prng, region: &mut Region, encoded: &[u8], start_ts: TimeStamp) -> Option<Bytes> {
    let text = format!("{:03}", prng.below(1000));
    if prng.one_in(2) {
        return Some(text.into());
    }
    put(region, Cf::Default, key::versioned(encoded, start_ts), text.repeat(pick(prng, &[100, 100, 100, 4000])).into());
    None
}

fn write_history(prng: &mut Prng, region: &mut Region, name: &[u8], lock_one_in: u64) {
    use WriteKind::{Delete, Put, Rollback};
    let (encoded, mut ts) = (key::encode(name), 1);
    let kinds: &[_] = if prng.one_in(4) { &[Rollback] } else { &[Put, Put, Put, Delete, WriteKind::Lock, Rollback] };
    for version in 0..pick(prng, &[0, 1, 1, 2, 3, 7, 8, 9, 10, 20]) {
        let (kind, start_ts) = (if version == 0 { Put } else { pick(prng, kinds) }, TimeStamp(ts + prng.below(2)));
        let commit_ts = start_ts.0 + if kind == Rollback { 0 } else { prng.range(1, 2) };
        let value = match kind {
            Put if prng.one_in(4) => Some(vec![ts as u8; pick(prng, &[255, 256, 9000])].into()),
            Put => random_value(prng, region, &encoded, start_ts),
            _ => None,
        };
        let gc_fence = (kind.is_data() && prng.one_in(20)).then(|| TimeStamp(pick(prng, &[0, commit_ts + 5])));
        let record = WriteRecord { gc_fence, ..WriteRecord::new(kind, start_ts, value) };
        put(region, Cf::Write, key::versioned(&encoded, TimeStamp(commit_ts)), record.encode());
        ts = commit_ts + 1;
    }
    if prng.one_in(lock_one_in) {
        let kind = pick(prng, &[LockKind::Put, LockKind::Put, LockKind::Delete, LockKind::Lock, LockKind::Pessimistic]);
        let mut lock = Lock::new(kind, "elsewhere".into(), TimeStamp(ts), 3000);
        if kind == LockKind::Put {
            lock.short_value = random_value(prng, region, &encoded, lock.start_ts);
        }
        put(region, Cf::Lock, encoded, lock.encode());
    }
}

pub(crate) fn random_region(prng: &mut Prng) -> (Region, BTreeSet<Bytes>) {
    let keys: BTreeSet<Bytes> = (0..prng.below(40)).map(|_| random_key(prng)).collect();
    let (mut region, lock_one_in) = (Region::default(), pick(prng, &[1, 4, 1000]));
    keys.iter().for_each(|name| write_history(prng, &mut region, name, lock_one_in));
    (region, keys)
}

fn view_with_runs(prng: &mut Prng, region: &Region) -> View {
    let bound = |prng: &mut Prng| {
        let encoded = key::encode(&random_key(prng));
        if prng.one_in(2) { encoded } else { key::after(&encoded).into() }
    };
    region.view().with_random_runs(prng, RunKind::Txn, bound)
}

fn random_options(prng: &mut Prng) -> ReadOptions {
    use Isolation::{ReadCommitted, ReadCommittedCheckTs, Snapshot};
    let isolation = pick(prng, &[Snapshot, Snapshot, Snapshot, ReadCommitted, ReadCommittedCheckTs]);
    let ts = TimeStamp(if prng.one_in(3) { pick(prng, &[TS_MAX, u64::MAX]) } else { prng.below(60) });
    let unknown_one_in = pick(prng, &[3, 1000]);
    let known: Vec<u64> = (0..TS_MAX).filter(|_| !prng.one_in(unknown_one_in)).collect();
    let (resolved_locks, committed_locks) = known.into_iter().partition(|_| prng.one_in(2));
    ReadOptions { ts, isolation, resolved_locks, committed_locks, ..ReadOptions::default() }
}

/// Returns ascending, disjoint ranges.
fn random_ranges(prng: &mut Prng) -> Vec<ScanRange> {
    let mut starts: BTreeSet<Bytes> = (0..pick(prng, &[0, 1, 4, 20])).map(|_| random_key(prng)).collect();
    starts.insert(Bytes::new());
    let ends = starts.iter().skip(1).cloned().chain([Bytes::new()]);
    let range = |(start, end): (&Bytes, Bytes)| match prng.below(6) {
        0 => None,
        1 => Some(ScanRange { start: start.clone(), end: [&start[..], &[0]].concat().into(), is_point: true }),
        _ => Some(ScanRange { start: start.clone(), end, is_point: false }),
    };
    starts.iter().zip(ends).filter_map(range).collect()
}

fn listed(pairs: &Pairs) -> Vec<(Bytes, Bytes)> {
    let pair = |row| (key::decode(pairs.key(row)).expect("a key"), Bytes::copy_from_slice(pairs.value(row)));
    (0..pairs.len()).map(pair).collect()
}

/// Runs one random scan. Returns `RangeScan::is_latest`, or `None` if a lock or a conflict ends the scan.
fn check_scan(prng: &mut Prng, region: &Region, keys: &BTreeSet<Bytes>, seed: u64) -> Option<bool> {
    let (view, options, ranges) = (view_with_runs(prng, region), random_options(prng), random_ranges(prng));
    let (reverse, key_only) = (prng.one_in(2), prng.one_in(4));
    let is_inside = |key: &&Bytes| ranges.iter().any(|range| base::keys::contains(&range.start, &range.end, key));
    let mut keys: Vec<&Bytes> = keys.iter().filter(is_inside).collect();
    if reverse {
        keys.reverse();
    }
    let read = |key: &Bytes, options: &ReadOptions| get(&Reader::new(&view), key, options);
    let results: Vec<_> = keys.iter().map(|key| (*key, read(key, &options))).collect();
    let mut scan = RangeScan::new(ranges, options.clone(), reverse, key_only);
    let (cold, mut pairs, mut cursors) = (view.cold(prng.fork(), 30), Pairs::default(), Cursors::default());
    for _ in 0..1000 {
        let is_scanned = |key: &Bytes| match scan.position() {
            Some(position) if reverse => !position.is_empty() && key >= position,
            Some(position) => key < position,
            None => true,
        };
        let scanned = results.iter().filter(|(key, _)| is_scanned(key)).filter_map(|(key, result)| {
            let value = result.clone().unwrap_or_else(|error| panic!("seed {seed}: the scan missed {error}"))?;
            Some(((*key).clone(), if key_only { Bytes::new() } else { value }))
        });
        assert_eq!(listed(&pairs), Vec::from_iter(scanned), "seed {seed}");
        let Some(position) = scan.position().cloned() else {
            let later = ReadOptions { ts: options.ts.max(TimeStamp(TS_MAX)), ..ReadOptions::default() };
            let is_unchanged = results.iter().all(|(key, result)| read(key, &later) == *result);
            assert!(is_unchanged || !scan.is_latest(), "seed {seed}");
            return Some(scan.is_latest());
        };
        let (rows, entries) = (pick(prng, &[1, 2, 5, 100]), pick(prng, &[1, 2, 3, 20, 1000]));
        if prng.one_in(6) {
            cursors = Cursors::default();
        }
        match scan.step_with(if prng.one_in(2) { &cold } else { &view }, &mut cursors, rows, entries, &mut pairs) {
            Ok(()) => assert_ne!(scan.position(), Some(&position), "seed {seed}: a step advances"),
            Err(TxnError::Read(ReadError::NotCached)) => {}
            Err(error) => {
                // Of several newer versions of a key, the two directions meet different ones first.
                let is_same = |expected: &TxnError| match (expected, &error) {
                    (TxnError::WriteConflict(a), TxnError::WriteConflict(b)) => a.key == b.key,
                    _ => *expected == error,
                };
                assert!(results.iter().any(|(_, result)| result.as_ref().is_err_and(is_same)), "seed {seed}: {error}");
                return None;
            }
        }
    }
    panic!("seed {seed}: the scan does not end");
}

#[test]
fn range_scans_match_point_gets() {
    let mut outcomes = Vec::new();
    for seed in 0..1000 {
        let prng = &mut Prng::new(seed);
        let (region, keys) = random_region(prng);
        outcomes.extend((0..8).map(|_| check_scan(prng, &region, &keys, seed)));
    }
    for outcome in [None, Some(false), Some(true)] {
        assert!(outcomes.iter().filter(|found| **found == outcome).count() > 100, "{outcome:?}");
    }
}

/// Returns the result of a scan according to point gets of `keys`.
fn scan_by_gets(
    region: &Region,
    keys: &BTreeSet<Bytes>,
    request: &ScanRequest,
    options: &ReadOptions,
) -> Result<Vec<KvPair>, TxnError> {
    let mut keys = Vec::from_iter(keys.iter().filter(|key| base::keys::contains(&request.start, &request.end, key)));
    if request.reverse {
        keys.reverse();
    }
    let (view, mut pairs, mut found) = (region.view(), Vec::new(), 0);
    for key in keys {
        match get(&Reader::new(&view), key, options) {
            _ if pairs.len() == request.limit => break,
            Ok(None) => {}
            Ok(Some(value)) => {
                if found % request.sample_step.max(1) == 0 {
                    let value = if request.key_only { Bytes::new() } else { value };
                    pairs.push(KvPair { key: key.clone(), value, ..KvPair::default() });
                }
                found += 1;
            }
            Err(error @ TxnError::KeyIsLocked(_)) => {
                pairs.push(KvPair { error: Some(Box::new(error.key_error())), ..KvPair::default() });
            }
            Err(error) => return Err(error),
        }
    }
    Ok(pairs)
}

/// Runs a scan in steps of random length that mostly keep their cursors. Any read may miss the cache.
fn scan_in_steps(prng: &mut Prng, region: &Region, mut scan: Scan) -> Result<Vec<KvPair>, TxnError> {
    let (view, mut cursors) = (view_with_runs(prng, region), Cursors::default());
    let cold = view.cold(prng.fork(), pick(prng, &[3, 10, 50]));
    for _ in 0..1000 {
        let entries = pick(prng, &[1, 2, 3, 20, 1000]);
        match scan.step_with(if prng.one_in(2) { &cold } else { &view }, &mut cursors, entries) {
            Ok(Step::Done) => return Ok(scan.into_pairs().decode()),
            Ok(Step::More) if prng.one_in(6) => cursors = Cursors::default(),
            Ok(Step::More) | Err(TxnError::Read(ReadError::NotCached)) => {}
            Err(error) => return Err(error),
        }
    }
    panic!("the scan does not end");
}

#[test]
fn scans_with_kept_cursors_match_point_gets() {
    let (mut values, mut locks, mut conflicts) = (0, 0, 0);
    for seed in 0..1000 {
        let prng = &mut Prng::new(seed);
        let (region, keys) = random_region(prng);
        for _ in 0..12 {
            let [start, end] = [(); 2].map(|()| if prng.one_in(3) { random_key(prng) } else { Bytes::new() });
            let (reverse, key_only) = (prng.one_in(2), prng.one_in(4));
            let (limit, sample_step) = (pick(prng, &[1, 2, 3, 5, 100, 100]), pick(prng, &[0, 0, 1, 2, 3]));
            let (request, options) =
                (ScanRequest { start, end, reverse, key_only, limit, sample_step }, random_options(prng));
            let expected = scan_by_gets(&region, &keys, &request, &options);
            let found = scan_in_steps(prng, &region, Scan::new(request.clone(), options, b"", b""));
            assert!(found == expected, "seed {seed}: {request:?}");
            conflicts += usize::from(found.is_err());
            for pair in found.unwrap_or_default() {
                *(if pair.error.is_some() { &mut locks } else { &mut values }) += 1;
            }
        }
    }
    assert!(values > 5000 && locks > 200 && conflicts > 200, "{values} {locks} {conflicts}");
}

#[test]
fn a_step_reads_a_bounded_number_of_locks() {
    let mut region = Region::default();
    let lock = Lock { short_value: Some("v".into()), ..Lock::new(LockKind::Put, "p".into(), TimeStamp(5), 3000) };
    (0..1000u32).for_each(|number| put(&mut region, Cf::Lock, key::encode(&number.to_be_bytes()), lock.encode()));
    for reverse in [false, true] {
        let options = ReadOptions { ts: TimeStamp(10), committed_locks: vec![5], ..ReadOptions::default() };
        let all = vec![ScanRange { start: Bytes::new(), end: Bytes::new(), is_point: false }];
        let (mut scan, mut pairs) = (RangeScan::new(all, options, reverse, false), Pairs::default());
        for step in 1..=20 {
            scan.step(&region.view(), 1000, 50, &mut pairs).expect("readable");
            assert_eq!(pairs.len(), 50 * step);
        }
    }
}
