//! SSTs that end at region bounds, and are linked from one RocksDB into another.

use std::ops::Range;
use std::path::Path;

use base::Prng;
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::{EncodedBatch, Engine, ScrubCursor, Tier, WriteMode};
use mvcc::Cf;

fn open(dir: &Path, name: &str) -> Engine {
    RocksEngine::open(&dir.join(name), &BlockCache::new(8 << 20), &RocksOptions::default()).expect("opens").into()
}

fn key(number: u64) -> Vec<u8> {
    format!("z{number:06}").into_bytes()
}

fn write_sst(engine: &Engine, fill: impl FnOnce(&mut EncodedBatch)) {
    let mut batch = engine.batch();
    fill(&mut batch);
    engine.write(batch, WriteMode::Blocking).expect("writes");
    engine.flush().expect("flushes");
}

fn put(engine: &Engine, keys: Range<u64>, value: &[u8]) {
    write_sst(engine, |batch| keys.for_each(|number| batch.put(Cf::Default, &key(number), value)));
}

fn link(target: &Engine, source: &Engine, keys: Range<u64>) -> Option<u64> {
    target.link_ssts(source, Cf::Default, &key(keys.start), &key(keys.end)).expect("no failure")
}

/// Returns the values of `keys`, on which gets and a scan must agree.
fn values(engine: &Engine, keys: Range<u64>) -> Vec<Option<Vec<u8>>> {
    let mut iter = engine.snapshot().iter(Cf::Default, b"z", b"{", Tier::Disk, false);
    let read = |key: Vec<u8>| {
        let value = engine.get(Cf::Default, &key, Tier::Disk).expect("reads");
        let scanned = iter.seek(&key).expect("seeks").filter(|(found, _)| *found == key);
        assert_eq!(value.as_deref(), scanned.map(|(_, value)| value));
        value.map(Vec::from)
    };
    keys.map(key).map(read).collect()
}

#[test]
fn a_compacted_region_is_linked_whole_and_outlives_its_source() {
    let dir = tempfile::tempdir().expect("a directory");
    let (source, target, mut prng) = (open(dir.path(), "source"), open(dir.path(), "target"), Prng::new(1));
    source.set_sst_bounds([key(600), key(1200)].into());
    let mut value = || (0..1024).flat_map(|_| prng.next_u64().to_le_bytes()).collect::<Vec<u8>>();
    write_sst(&source, |batch| (0..1800).for_each(|number| batch.put(Cf::Default, &key(number), &value())));
    assert_eq!(link(&target, &source, 600..1200), Some(0), "a flush does not cut its SST");
    source.compact(Cf::Default, b"", b"").expect("compacts");
    assert!(link(&target, &source, 600..1200) > Some(600 * 8192));
    let expected = [vec![None], values(&source, 600..1200), vec![None]].concat();
    source.erase(&Cf::DATA, b"z", b"{").expect("erases");
    drop((source, target));
    let target = open(dir.path(), "target");
    assert!(values(&target, 599..1201) == expected);
    for file in target.sst_files().expect("lists") {
        assert!(file.checksum.is_some() && target.scrub(&file, &mut ScrubCursor::default(), u64::MAX));
    }
    assert!(!target.corruption().has_reports());
}

#[test]
fn ssts_are_refused_above_data_and_below_a_tombstone() {
    let dir = tempfile::tempdir().expect("a directory");
    let (source, target) = (open(dir.path(), "source"), open(dir.path(), "target"));
    put(&source, 0..10, b"linked");
    put(&target, 5..6, b"own");
    assert_eq!(link(&target, &source, 0..10), None);
    write_sst(&target, |batch| batch.delete_range(Cf::Default, &key(0), &key(10)));
    assert_eq!(link(&target, &source, 0..10), None);
    target.compact(Cf::Default, b"", b"").expect("compacts");
    assert!(link(&target, &source, 0..10) > Some(0));
    assert_eq!(values(&target, 0..10), values(&source, 0..10));
}

/// A migration compares the target with the source once, so what it sees there must not change by itself.
#[test]
fn linked_data_changes_only_by_later_writes() {
    let mut linked = 0;
    for seed in 0..25 {
        let dir = tempfile::tempdir().expect("a directory");
        let (source, target, mut prng) = (open(dir.path(), "source"), open(dir.path(), "target"), Prng::new(seed));
        write_sst(&target, |batch| [9, 50].into_iter().for_each(|number| batch.put(Cf::Default, &key(number), b"own")));
        for step in 0..prng.range(2, 7) as u8 {
            let keys = prng.range(8, 30)..prng.range(31, 53);
            match prng.below(7) {
                0 => write_sst(&source, |batch| batch.delete_range(Cf::Default, &key(keys.start), &key(keys.end))),
                1 => write_sst(&source, |batch| keys.for_each(|number| batch.delete(Cf::Default, &key(number)))),
                2 | 3 => {
                    let path = dir.path().join("ingested.sst");
                    source.build_sst(Cf::Default, &path, keys.map(|number| (key(number), vec![step]))).expect("builds");
                    source.ingest(Cf::Default, &[path]).expect("ingests");
                }
                _ => put(&source, keys, &[step]),
            }
        }
        linked += link(&target, &source, 10..50).unwrap_or(0);
        let mut expected = values(&target, 0..60);
        assert_eq!([&expected[9], &expected[50]], [&Some(b"own".to_vec()); 2], "seed {seed}");
        drop(target);
        let target = open(dir.path(), "target");
        put(&target, 30..31, b"later");
        expected[30] = Some(b"later".to_vec());
        assert_eq!(values(&target, 0..60), expected, "seed {seed}");
        target.compact(Cf::Default, b"", b"").expect("compacts");
        assert_eq!(values(&target, 0..60), expected, "seed {seed}");
    }
    assert!(linked > 0);
}
