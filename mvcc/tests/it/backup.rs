//! Backups of random histories, cut into random pieces, restored into an empty region and compared by point gets.

use std::collections::BTreeMap;

use base::Prng;
use bytes::Bytes;
use mvcc::backup::{BackupScan, Entry, LockCheck, RawSelection, Selection, Sink, TxnSelection};
use mvcc::raw::{self, Checksum, RawMode, RawReader, Step};
use mvcc::txn::{self, Isolation, ReadOptions, Reader, TimeStamp, TxnError, WriteRecord, key};
use mvcc::{Cf, Modify, ReadError};

use crate::range_scan::{pick, random_key, random_region};
use crate::raw_support::View;
use crate::txn_support::Region;

#[derive(Default)]
struct Files {
    entries: BTreeMap<Cf, Vec<(Bytes, Bytes)>>,
    pairs: Vec<(Bytes, Bytes)>,
}

impl Sink for Files {
    type Error = ReadError;

    fn put(&mut self, Entry { cf, key, value, pair }: Entry<'_>) -> Result<(), ReadError> {
        let (file, copy) = (self.entries.entry(cf).or_default(), Bytes::copy_from_slice);
        assert!(file.last().is_none_or(|(last, _)| last[..] < *key), "keys ascend");
        file.push((copy(key), copy(value)));
        self.pairs.extend(pair.map(|(key, value)| (copy(key), copy(value))));
        Ok(())
    }
}

impl Files {
    fn restore(&self, region: &mut Region) {
        for (cf, entries) in &self.entries {
            let put = |(key, value): &(Bytes, Bytes)| Modify::Put { cf: *cf, key: key.clone(), value: value.clone() };
            region.change(&entries.iter().map(put).collect::<Vec<_>>());
        }
    }
}

/// Backs up the user keys `[start, end)` in small steps, and checks the cuts between them.
fn back_up(prng: &mut Prng, view: View, (start, end): (&[u8], &[u8]), selection: Selection) -> Files {
    let bound = |key: &[u8]| if key.is_empty() { Vec::new() } else { selection.key_format().prefix(key) };
    let mut scan = BackupScan::new(view, (&bound(start), &bound(end)), selection).expect("readable");
    let (mut files, mut cuts) = (Files::default(), vec![(0, Some(Bytes::copy_from_slice(start)))]);
    while scan.step(pick(prng, &[1, 2, 5, 100]), &mut files).expect("readable") == Step::More {
        // A piece is cut only when it has entries.
        if cuts.last().is_some_and(|(pairs, _)| *pairs < files.pairs.len()) && prng.one_in(2) {
            cuts.push((files.pairs.len(), scan.next_key().expect("readable")));
        }
    }
    let is_converted = matches!(selection, Selection::Raw(raw) if raw.converts_to_v2);
    for (before, cut) in cuts {
        let is_before =
            |(key, _): &&(Bytes, Bytes)| cut.as_ref().is_none_or(|cut| key[if is_converted { 4 } else { 0 }..] < **cut);
        assert_eq!(files.pairs.iter().filter(is_before).count(), before, "the cut at {cut:?}");
    }
    files
}

fn get(region: &Region, key: &Bytes, ts: u64) -> Option<Bytes> {
    let options = ReadOptions { ts: TimeStamp(ts), isolation: Isolation::ReadCommitted, ..ReadOptions::default() };
    txn::get(&Reader::new(&region.view()), key, &options).expect("readable")
}

fn without_inline_values(mut region: Region) -> Region {
    let records = BTreeMap::clone(&region.cfs()[Cf::Write.index()]);
    for (stored_key, stored) in records {
        let mut record = WriteRecord::decode(&stored).expect("valid");
        let Some(value) = record.take_inline_value() else { continue };
        let key = key::versioned(key::split(&stored_key).expect("valid").0, record.start_ts);
        region.change(&[
            Modify::Put { cf: Cf::Default, key, value },
            Modify::Put { cf: Cf::Write, key: stored_key, value: record.encode() },
        ]);
    }
    region
}

fn between(start_ts: u64, end_ts: u64) -> Selection {
    Selection::Txn(TxnSelection { start_ts: TimeStamp(start_ts), end_ts: TimeStamp(end_ts) })
}

#[test]
fn full_and_incremental_backups_restore_their_timestamps() {
    for seed in 0..300 {
        let prng = &mut Prng::new(seed);
        let (source, keys) = random_region(prng);
        let (start, end) = if prng.one_in(2) { Default::default() } else { (random_key(prng), random_key(prng)) };
        let is_inside = |key: &&Bytes| base::keys::contains(&start, &end, key);
        let (first, second, mut target) = (prng.range(1, 30), prng.range(30, 70), Region::default());

        let full = back_up(prng, source.view(), (&start, &end), between(0, first));
        let visible = keys.iter().filter(is_inside).filter_map(|key| Some((key.clone(), get(&source, key, first)?)));
        assert_eq!(full.pairs, visible.collect::<Vec<_>>(), "seed {seed}");
        full.restore(&mut target);
        back_up(prng, source.view(), (&start, &end), between(first, second)).restore(&mut target);

        for key in keys.iter().filter(is_inside) {
            assert_eq!(get(&target, key, first), get(&source, key, first), "seed {seed}");
            // A fence stands for a version that GC has removed, which an incremental backup cannot see.
            if !has_fence(&source, key) {
                assert_eq!(get(&target, key, second), get(&source, key, second), "seed {seed}");
            }
        }
        let source = without_inline_values(source);
        for cf in [Cf::Default, Cf::Write] {
            let (copies, originals) = (&target.cfs()[cf.index()], &source.cfs()[cf.index()]);
            assert!(copies.iter().all(|(key, value)| originals.get(key) == Some(value)), "seed {seed}");
        }
    }
}

fn has_fence(region: &Region, user_key: &[u8]) -> bool {
    let (encoded, records) = (key::encode(user_key), &region.cfs()[Cf::Write.index()]);
    let mut records = records.iter().filter(|(key, _)| key.starts_with(&encoded));
    records.any(|(_, stored)| WriteRecord::decode(stored).expect("valid").gc_fence.is_some())
}

#[test]
fn lock_check_reports_the_locks_that_block_point_gets() {
    for seed in 0..200 {
        let prng = &mut Prng::new(seed);
        let (region, keys) = random_region(prng);
        let (ts, resolved_locks) = (TimeStamp(prng.below(60)), (0..60).filter(|_| prng.one_in(4)).collect());
        let (view, options) = (region.view(), ReadOptions { ts, resolved_locks, ..ReadOptions::default() });
        let lock_of = |key| match txn::get(&Reader::new(&view), key, &options) {
            Err(TxnError::KeyIsLocked(info)) => Some(*info),
            _ => None,
        };
        let with_commits = ReadOptions { committed_locks: (0..60).collect(), ..options.clone() };
        let mut check = LockCheck::new(&view, (b"", b""), with_commits).expect("readable");
        while check.step(2).expect("readable") == Step::More {}
        assert_eq!(check.into_locks(), keys.iter().filter_map(lock_of).collect::<Vec<_>>(), "seed {seed}");
    }
}

#[test]
fn missing_long_value_fails_the_backup() {
    let record = WriteRecord::new(txn::WriteKind::Put, TimeStamp(1), None).encode();
    let view = View::of(Cf::Write, [(key::versioned(&key::encode(b"k"), TimeStamp(2)), record)]);
    let mut scan = BackupScan::new(view, (b"", b""), between(0, 5)).expect("readable");
    let error = scan.step(10, &mut Files::default()).expect_err("the value is missing");
    assert_eq!(error.to_string(), "read failed: the value that transaction 1 wrote is missing");
}

#[test]
fn raw_backups_restore_the_live_values() {
    const NOW: u64 = 50;
    for seed in 0..300 {
        let prng = &mut Prng::new(seed);
        let mode = pick(prng, &[RawMode::V1, RawMode::V1Ttl, RawMode::V2]);
        let mut keys: Vec<Bytes> = (0..prng.below(30)).map(|_| random_key(prng)).collect();
        keys.sort();
        keys.dedup();
        let mut stored = Vec::new();
        for key in &keys {
            for ts in 0..pick(prng, &[1, 2, 8, 9, 20]) {
                let value = mode.encode_value(&prng.below(1000).to_string().into(), pick(prng, &[0, NOW, NOW + 1]));
                let is_deleted = mode == RawMode::V2 && prng.one_in(4);
                stored.push((mode.encode_key(key, ts), if is_deleted { RawMode::tombstone() } else { value }));
            }
        }
        let (view, reader) = (View::of(Cf::Default, stored), RawReader { mode, cf: Cf::Default, now: NOW });
        let converts_to_v2 = mode != RawMode::V2 && prng.one_in(2);
        let files = back_up(prng, view.clone(), (b"", b""), Selection::Raw(RawSelection { reader, converts_to_v2 }));
        let (mut target, mut expected, mut actual) = (Region::default(), Checksum::default(), Checksum::default());
        files.restore(&mut target);
        for key in &keys {
            let (prefix, mode) = if converts_to_v2 { (&b"r\0\0\0"[..], RawMode::V2) } else { (&b""[..], mode) };
            let (new_key, original) = ([prefix, key].concat(), raw::get(&view, reader, key).expect("readable"));
            assert_eq!(raw::get(&target.view(), RawReader { mode, ..reader }, &new_key), Ok(original.clone()));
            original.iter().for_each(|raw| expected.add(&new_key, &raw.value));
        }
        files.pairs.iter().for_each(|(key, value)| actual.add(key, value));
        assert_eq!(actual, expected, "seed {seed}");
    }
}
