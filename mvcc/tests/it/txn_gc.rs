//! Runs GC on random histories, at rising safe points, in steps, and interrupted between any two removals. Reads at or
//! above the safe point must match a model before, during and after GC.

use std::collections::BTreeMap;

use crate::txn_support::Region;
use base::Prng;
use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::{
    GcClassifier, GcDecision, LastChange, ReadOptions, Reader, Scan, ScanRequest, Sweep, TimeStamp, WriteKind,
    WriteRecord, get, key,
};
use mvcc::{Cf, Modify};

const SEEDS: u64 = 400;
const KEYS: [&str; 4] = ["a", "b", "bb", "c"];

/// A write record in the model.
#[derive(Clone, Debug)]
struct Version {
    kind: WriteKind,
    start_ts: u64,
    value: Option<Bytes>,
    /// An overlapped rollback rewrote the record, with a GC fence, after GC had removed it.
    is_resurrected: bool,
}

#[derive(Default)]
struct World {
    region: Region,
    /// The records of each key by `commit_ts`. GC does not remove them from the model.
    history: BTreeMap<&'static str, BTreeMap<u64, Version>>,
    now: u64,
    removed: u64,
    interrupted: u64,
    resurrected: u64,
}

impl World {
    /// Adds a commit or a rollback to a key, as the commands would.
    fn write(&mut self, name: &'static str, prng: &mut Prng) {
        let versions = self.history.entry(name).or_default();
        let start_ts = self.now + 1;
        self.now += prng.range(2, 6);
        let (kind, commit_ts) = match prng.below(8) {
            0 | 1 => (WriteKind::Delete, self.now),
            2 => (WriteKind::Lock, self.now),
            3 | 4 => (WriteKind::Rollback, start_ts),
            _ => (WriteKind::Put, self.now),
        };
        let value = (kind == WriteKind::Put).then(|| {
            let text = format!("{start_ts}/{name} ");
            Bytes::from(text.repeat(if prng.one_in(3) { 100 } else { 1 }))
        });
        let encoded = key::encode(name.as_bytes());
        let is_long = value.as_ref().is_some_and(|value| value.len() > 255);
        let short = value.clone().filter(|_| !is_long);
        let mut record = match kind {
            WriteKind::Rollback => WriteRecord::rollback(TimeStamp(start_ts), prng.one_in(2)),
            kind => WriteRecord::new(kind, TimeStamp(start_ts), short),
        };
        if matches!(kind, WriteKind::Lock | WriteKind::Rollback) && prng.one_in(2) {
            let newest = versions.iter().rev().find(|(_, version)| version.kind.is_data());
            record.last_change = match newest {
                None => LastChange::NotExist,
                Some((ts, _)) => LastChange::Exists { ts: TimeStamp(*ts), versions: prng.range(1, 20) },
            };
        }
        let mut changes = vec![put(Cf::Write, &encoded, commit_ts, record.encode())];
        if let Some(value) = value.clone().filter(|_| is_long) {
            changes.push(put(Cf::Default, &encoded, start_ts, value));
        }
        self.region.change(&changes);
        versions.insert(commit_ts, Version { kind, start_ts, value, is_resurrected: false });
    }

    /// Applies an overlapped rollback late: GC may have removed the commit record since the rollback was planned.
    fn late_overlapped_rollback(&mut self, name: &'static str, safe_point: u64, prng: &mut Prng) {
        let Some(versions) = self.history.get_mut(name) else { return };
        let timestamps: Vec<u64> = versions.range(..=safe_point).map(|(ts, _)| *ts).collect();
        let Some(&at) = prng.pick(&timestamps) else { return };
        let newer = versions.range(at + 1..).find(|(_, version)| version.kind.is_data()).map_or(0, |(ts, _)| *ts);
        let version = versions.get_mut(&at).expect("just picked");
        if version.kind != WriteKind::Put {
            return;
        }
        let encoded = key::encode(name.as_bytes());
        let is_long = version.value.as_ref().is_some_and(|value| value.len() > 255);
        let short = version.value.clone().filter(|_| !is_long);
        let mut record = WriteRecord::new(WriteKind::Put, TimeStamp(version.start_ts), short);
        record.has_overlapped_rollback = true;
        record.gc_fence = Some(TimeStamp(newer));
        let stored_key = key::versioned(&encoded, TimeStamp(at));
        version.is_resurrected |= !self.region.cfs()[Cf::Write.index()].contains_key(&stored_key);
        self.resurrected += u64::from(version.is_resurrected);
        self.region.change(&[put(Cf::Write, &encoded, at, record.encode())]);
    }

    /// Returns the expected value for a read at `ts`.
    fn expected_value(&self, name: &str, ts: u64) -> Option<Bytes> {
        let versions = self.history.get(name)?;
        let newest = versions.range(..=ts).rev().find(|(_, version)| version.kind.is_data());
        newest.and_then(|(_, version)| version.value.clone())
    }

    fn read(&self, name: &str, ts: u64) -> Option<Bytes> {
        let view = self.region.view();
        let options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
        get(&Reader::new(&view), &Bytes::copy_from_slice(name.as_bytes()), &options).expect("readable")
    }

    fn check_key(&self, name: &str, safe_point: u64, context: &str) {
        let above = self.history.get(name).into_iter().flat_map(|versions| versions.range(safe_point..));
        let timestamps = above.flat_map(|(ts, _)| [ts - 1, *ts, ts + 1]).filter(|ts| *ts > safe_point);
        for ts in timestamps.chain([safe_point, u64::MAX]) {
            assert_eq!(
                self.read(name, ts),
                self.expected_value(name, ts),
                "{context}: {name} at {ts}, safe point {safe_point}"
            );
        }
    }

    fn check_scans(&self, ts: u64, context: &str) {
        for reverse in [false, true] {
            let request = ScanRequest { limit: usize::MAX, reverse, ..ScanRequest::default() };
            let options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
            let mut scan = Scan::new(request, options, b"", b"");
            while scan.step(&self.region.view(), 3).expect("readable") == Step::More {}
            let found: Vec<_> = scan.into_pairs().decode().into_iter().map(|pair| (pair.key, pair.value)).collect();
            let all = KEYS
                .iter()
                .filter_map(|name| Some((Bytes::from_static(name.as_bytes()), self.expected_value(name, ts)?)));
            let mut all: Vec<_> = all.collect();
            if reverse {
                all.reverse();
            }
            assert_eq!(found, all, "{context}: at {ts}, reverse {reverse}");
        }
    }

    /// Runs GC in steps of random size, and checks reads after each removal. Returns false if it was interrupted.
    fn collect(&mut self, safe_point: u64, prng: &mut Prng, may_interrupt: bool, context: &str) -> bool {
        let mut sweep = Sweep::new(TimeStamp(safe_point), b"", b"");
        let mut pending: Vec<Modify> = Vec::new();
        loop {
            let cold = self.region.view().cold(prng.fork(), 6);
            let is_done = match sweep.step(&cold, prng.range(1, 9)) {
                Ok(step) => step == Step::Done,
                Err(_) => sweep.step(&self.region.view(), prng.range(1, 9)).expect("readable") == Step::Done,
            };
            pending.append(&mut sweep.drain());
            // The plan may be applied much later.
            if prng.one_in(2) || is_done {
                for change in pending.drain(..) {
                    if may_interrupt && prng.one_in(12) {
                        self.interrupted += 1;
                        return false;
                    }
                    self.region.change(std::slice::from_ref(&change));
                    self.removed += 1;
                    let name = name_of(&change);
                    self.check_key(name, safe_point, context);
                }
            }
            if is_done {
                return true;
            }
            // Concurrent writes.
            if prng.one_in(4) {
                let name = KEYS[prng.below(4) as usize];
                self.write(name, prng);
            }
        }
    }

    /// Checks that a complete GC leaves exactly the records above the safe point and the Put that is visible at it.
    fn check_remaining(&self, safe_point: u64, before: u64, context: &str) {
        let cfs = self.region.cfs();
        for (name, versions) in &self.history {
            let encoded = key::encode(name.as_bytes());
            let range = encoded.clone()..Bytes::from(key::after(&encoded));
            let timestamps = |cf: Cf| -> Vec<u64> {
                let entries = cfs[cf.index()].range(range.clone());
                entries.map(|(stored_key, _)| key::split(stored_key).expect("a versioned key").1.0).collect()
            };
            let newest = versions.range(..=safe_point).rev().find(|(_, version)| version.kind.is_data());
            let kept = newest.filter(|(_, version)| version.kind == WriteKind::Put).map(|(ts, _)| *ts);
            let is_kept = |ts: &u64| *ts > safe_point || Some(*ts) == kept;
            let expected: Vec<u64> = versions.keys().rev().copied().filter(is_kept).collect();
            let found = timestamps(Cf::Write);
            assert_eq!(found, expected, "{context}: records of {name}, safe point {safe_point} after {before}");
            let is_long = |version: &Version| version.value.as_ref().is_some_and(|value| value.len() > 255);
            let long = |ts: &u64| Some(&versions[ts]).filter(|version| is_long(version)).map(|it| it.start_ts);
            let values: Vec<u64> = expected.iter().filter_map(long).collect();
            assert_eq!(timestamps(Cf::Default), values, "{context}: values of {name}, safe point {safe_point}");
        }
    }
}

fn put(cf: Cf, encoded: &Bytes, ts: u64, value: Bytes) -> Modify {
    Modify::Put { cf, key: key::versioned(encoded, TimeStamp(ts)), value }
}

fn name_of(change: &Modify) -> &'static str {
    let Modify::Delete { key: stored_key, .. } = change else { panic!("GC must only delete") };
    let user_key = key::decode(key::split(stored_key).expect("a versioned key").0).expect("a key");
    KEYS.into_iter().find(|name| name.as_bytes() == user_key).expect("a test key")
}

#[test]
fn readers_at_or_above_the_safe_point_see_no_difference() {
    let (mut removed, mut interrupted, mut resurrected) = (0, 0, 0);
    for seed in 0..SEEDS {
        let context = format!("seed {seed}");
        let mut prng = Prng::new(seed);
        let mut world = World { now: 10, ..World::default() };
        let mut safe_point = 0;
        for _ in 0..5 {
            for _ in 0..prng.range(5, 40) {
                world.write(KEYS[prng.below(4) as usize], &mut prng);
            }
            let before = safe_point;
            safe_point = prng.range(safe_point, world.now + 1);
            let may_interrupt = prng.one_in(2);
            while !world.collect(safe_point, &mut prng, may_interrupt, &context) {
                if prng.one_in(3) {
                    safe_point = prng.range(safe_point, world.now + 1);
                }
            }
            world.check_remaining(safe_point, before, &context);
            for ts in [safe_point, safe_point + 3, world.now, u64::MAX] {
                world.check_scans(ts, &context);
            }
            if prng.one_in(2) {
                world.late_overlapped_rollback(KEYS[prng.below(4) as usize], safe_point, &mut prng);
                KEYS.iter().for_each(|name| world.check_key(name, safe_point, &context));
                while !world.collect(safe_point, &mut prng, true, &context) {}
                world.check_remaining(safe_point, safe_point, &context);
            }
        }
        removed += world.removed;
        interrupted += world.interrupted;
        resurrected += world.resurrected;
    }
    println!("{removed} removals, {interrupted} interruptions, {resurrected} resurrected records");
    assert!(removed > 10_000 && interrupted > 300 && resurrected > 100);
}

/// A classifier that sees only some of a key's records, as in one SST, never removes a record that a full scan keeps.
#[test]
fn partial_history_never_removes_more() {
    let mut removed = 0;
    for seed in 0..SEEDS {
        let mut prng = Prng::new(seed);
        let mut world = World { now: 10, ..World::default() };
        for _ in 0..prng.range(5, 40) {
            world.write("a", &mut prng);
        }
        let safe_point = TimeStamp(prng.range(0, world.now + 1));
        let cfs = world.region.cfs();
        let records: Vec<(TimeStamp, WriteRecord)> = cfs[Cf::Write.index()]
            .iter()
            .map(|(stored_key, stored)| {
                (key::split(stored_key).expect("a versioned key").1, WriteRecord::decode(stored).expect("a record"))
            })
            .collect();
        let (mut whole, mut part) = (GcClassifier::new(safe_point), GcClassifier::new(safe_point));
        for (ts, record) in &records {
            let decision = whole.classify(*ts, record);
            if prng.one_in(2) {
                continue;
            }
            let partial = part.classify(*ts, record);
            removed += u64::from(partial == GcDecision::Remove);
            let is_safe = match partial {
                GcDecision::Keep => true,
                GcDecision::Remove => decision == GcDecision::Remove,
                GcDecision::RemoveLast => decision != GcDecision::Keep,
            };
            assert!(is_safe, "seed {seed}: {record:?} at {ts}: {partial:?}, full scan: {decision:?}");
        }
    }
    assert!(removed > 500, "{removed}");
}
