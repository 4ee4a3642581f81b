//! Random histories of keys, collected at rising safe points, in pieces, with ends between any two removals, against a
//! naive twin: who reads at or above the safe point sees the same before, meanwhile and after.

use std::collections::BTreeMap;

use crate::txn_support::Region;
use base::Prng;
use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::{
    Judge, LastChange, ReadOptions, Reader, Scan, ScanRequest, Sweep, TimeStamp, Verdict, WriteKind, WriteRecord, get,
    key,
};
use mvcc::{Cf, Modify};

const SEEDS: u64 = 400;
const KEYS: [&str; 4] = ["a", "b", "bb", "c"];

/// What the twin knows of one record.
#[derive(Clone, Debug)]
struct Version {
    kind: WriteKind,
    start_ts: u64,
    value: Option<Bytes>,
    /// It was collected and written again by who did not know that, with the next newer commit of data then as its fence.
    is_risen: bool,
}

#[derive(Default)]
struct World {
    region: Region,
    /// Of each key, by the timestamp of its place. Nothing is ever removed here but what was collected and has risen.
    history: BTreeMap<&'static str, BTreeMap<u64, Version>>,
    now: u64,
    removed: u64,
    interrupted: u64,
    risen: u64,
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
        versions.insert(commit_ts, Version { kind, start_ts, value, is_risen: false });
    }

    /// A rollback of a transaction whose `start_ts` is the place of a commit marks that; it was planned before the commit
    /// was collected, and is carried out only now.
    fn mark_late(&mut self, name: &'static str, safe_point: u64, prng: &mut Prng) {
        let Some(versions) = self.history.get_mut(name) else { return };
        let places: Vec<u64> = versions.range(..=safe_point).map(|(ts, _)| *ts).collect();
        let Some(&at) = prng.pick(&places) else { return };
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
        let place = key::versioned(&encoded, TimeStamp(at));
        version.is_risen |= !self.region.families()[Cf::Write.index()].contains_key(&place);
        self.risen += u64::from(version.is_risen);
        self.region.change(&[put(Cf::Write, &encoded, at, record.encode())]);
    }

    /// What a reader at `ts` is to see.
    fn truth(&self, name: &str, ts: u64) -> Option<Bytes> {
        let versions = self.history.get(name)?;
        let newest = versions.range(..=ts).rev().find(|(_, version)| version.kind.is_data());
        newest.and_then(|(_, version)| version.value.clone())
    }

    fn read(&self, name: &str, ts: u64) -> Option<Bytes> {
        let view = self.region.view();
        let options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
        get(&Reader::new(&view), &Bytes::copy_from_slice(name.as_bytes()), &options).expect("readable")
    }

    fn check_key(&self, name: &str, safe_point: u64, what: &str) {
        let above = self.history.get(name).into_iter().flat_map(|versions| versions.range(safe_point..));
        let places = above.flat_map(|(ts, _)| [ts - 1, *ts, ts + 1]).filter(|ts| *ts > safe_point);
        for ts in places.chain([safe_point, u64::MAX]) {
            assert_eq!(self.read(name, ts), self.truth(name, ts), "{what}: {name} at {ts}, safe point {safe_point}");
        }
    }

    fn check_scans(&self, ts: u64, what: &str) {
        for reverse in [false, true] {
            let request = ScanRequest { limit: usize::MAX, reverse, ..ScanRequest::default() };
            let options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
            let mut scan = Scan::new(request, options, b"", b"");
            while scan.step(&self.region.view(), 3).expect("readable") == Step::More {}
            let found: Vec<_> = scan.into_pairs().into_iter().map(|pair| (pair.key, pair.value)).collect();
            let all = KEYS.iter().filter_map(|name| Some((Bytes::from_static(name.as_bytes()), self.truth(name, ts)?)));
            let mut all: Vec<_> = all.collect();
            if reverse {
                all.reverse();
            }
            assert_eq!(found, all, "{what}: at {ts}, reverse {reverse}");
        }
    }

    /// Collects in pieces of random size; after each removal all is as it was for readers. Ends early if `stops`.
    fn collect(&mut self, safe_point: u64, prng: &mut Prng, stops: bool, what: &str) -> bool {
        let mut sweep = Sweep::new(TimeStamp(safe_point), b"", b"");
        let mut held: Vec<Modify> = Vec::new();
        loop {
            let cold = self.region.view().cold(prng.fork(), 6);
            let is_done = match sweep.step(&cold, prng.range(1, 9)) {
                Ok(step) => step == Step::Done,
                Err(_) => sweep.step(&self.region.view(), prng.range(1, 9)).expect("readable") == Step::Done,
            };
            held.append(&mut sweep.drain());
            // What is planned may be carried out much later.
            if prng.one_in(2) || is_done {
                for change in held.drain(..) {
                    if stops && prng.one_in(12) {
                        self.interrupted += 1;
                        return false;
                    }
                    self.region.change(std::slice::from_ref(&change));
                    self.removed += 1;
                    let name = name_of(&change);
                    self.check_key(name, safe_point, what);
                }
            }
            if is_done {
                return true;
            }
            // Meanwhile others write.
            if prng.one_in(4) {
                let name = KEYS[prng.below(4) as usize];
                self.write(name, prng);
            }
        }
    }

    /// What is left after a whole collection is what a naive one leaves: of each key all above the safe point, and the
    /// newest data at or below it if that is a value.
    fn check_left(&self, safe_point: u64, before: u64, what: &str) {
        let families = self.region.families();
        for (name, versions) in &self.history {
            let encoded = key::encode(name.as_bytes());
            let range = encoded.clone()..Bytes::from(key::after(&encoded));
            let places = |cf: Cf| -> Vec<u64> {
                let held = families[cf.index()].range(range.clone());
                held.map(|(place, _)| key::split(place).expect("a place").1.0).collect()
            };
            let newest = versions.range(..=safe_point).rev().find(|(_, version)| version.kind.is_data());
            let kept = newest.filter(|(_, version)| version.kind == WriteKind::Put).map(|(ts, _)| *ts);
            let is_kept = |ts: &u64| *ts > safe_point || Some(*ts) == kept;
            let expected: Vec<u64> = versions.keys().rev().copied().filter(is_kept).collect();
            let found = places(Cf::Write);
            assert_eq!(found, expected, "{what}: records of {name}, safe point {safe_point} after {before}");
            let is_long = |version: &Version| version.value.as_ref().is_some_and(|value| value.len() > 255);
            let long = |ts: &u64| Some(&versions[ts]).filter(|version| is_long(version)).map(|it| it.start_ts);
            let values: Vec<u64> = expected.iter().filter_map(long).collect();
            assert_eq!(places(Cf::Default), values, "{what}: values of {name}, safe point {safe_point}");
        }
    }
}

fn put(cf: Cf, encoded: &Bytes, ts: u64, value: Bytes) -> Modify {
    Modify::Put { cf, key: key::versioned(encoded, TimeStamp(ts)), value }
}

fn name_of(change: &Modify) -> &'static str {
    let Modify::Delete { key: place, .. } = change else { panic!("garbage is removed, not written") };
    let user_key = key::decode(key::split(place).expect("a place").0).expect("a key");
    KEYS.into_iter().find(|name| name.as_bytes() == user_key).expect("one of ours")
}

#[test]
fn readers_at_or_above_the_safe_point_see_no_difference() {
    let (mut removed, mut interrupted, mut risen) = (0, 0, 0);
    for seed in 0..SEEDS {
        let what = format!("seed {seed}");
        let mut prng = Prng::new(seed);
        let mut world = World { now: 10, ..World::default() };
        let mut safe_point = 0;
        for _ in 0..5 {
            for _ in 0..prng.range(5, 40) {
                world.write(KEYS[prng.below(4) as usize], &mut prng);
            }
            let before = safe_point;
            safe_point = prng.range(safe_point, world.now + 1);
            let stops = prng.one_in(2);
            while !world.collect(safe_point, &mut prng, stops, &what) {
                if prng.one_in(3) {
                    safe_point = prng.range(safe_point, world.now + 1);
                }
            }
            world.check_left(safe_point, before, &what);
            for ts in [safe_point, safe_point + 3, world.now, u64::MAX] {
                world.check_scans(ts, &what);
            }
            if prng.one_in(2) {
                world.mark_late(KEYS[prng.below(4) as usize], safe_point, &mut prng);
                KEYS.iter().for_each(|name| world.check_key(name, safe_point, &what));
                while !world.collect(safe_point, &mut prng, true, &what) {}
                world.check_left(safe_point, safe_point, &what);
            }
        }
        removed += world.removed;
        interrupted += world.interrupted;
        risen += world.risen;
    }
    println!("{removed} removals, {interrupted} interruptions, {risen} records that rose again");
    assert!(removed > 10_000 && interrupted > 300 && risen > 100);
}

/// A judge that sees only some of a key's records, as one file of the engine may hold, never lets one go that one who sees
/// all of them keeps.
#[test]
fn who_sees_less_lets_less_go() {
    let mut gone = 0;
    for seed in 0..SEEDS {
        let mut prng = Prng::new(seed);
        let mut world = World { now: 10, ..World::default() };
        for _ in 0..prng.range(5, 40) {
            world.write("a", &mut prng);
        }
        let safe_point = TimeStamp(prng.range(0, world.now + 1));
        let families = world.region.families();
        let records: Vec<(TimeStamp, WriteRecord)> = families[Cf::Write.index()]
            .iter()
            .map(|(place, stored)| {
                (key::split(place).expect("a place").1, WriteRecord::decode(stored).expect("a record"))
            })
            .collect();
        let (mut whole, mut part) = (Judge::new(safe_point), Judge::new(safe_point));
        for (ts, record) in &records {
            let verdict = whole.judge(*ts, record);
            if prng.one_in(2) {
                continue;
            }
            let partial = part.judge(*ts, record);
            gone += u64::from(partial == Verdict::Goes);
            let is_right = match partial {
                Verdict::Stays => true,
                Verdict::Goes => verdict == Verdict::Goes,
                Verdict::GoesLast => verdict != Verdict::Stays,
            };
            assert!(is_right, "seed {seed}: {record:?} at {ts}: {partial:?}, of all {verdict:?}");
        }
    }
    assert!(gone > 500, "{gone}");
}
