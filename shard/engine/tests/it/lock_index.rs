//! Reads that use the index of locked keys, compared with the stored locks.

use std::collections::BTreeSet;
use std::path::Path;

use base::Prng;
use bytes::Bytes;
use engine::rocks::{BlockCache, RocksEngine, RocksOptions, with_call_counts};
use engine::sim::{SimEngine, SimEngineFaults};
use engine::{EncodedBatch, Engine, RegionView, Tier, WriteMode};
use mvcc::{Cf, Cursor, ReadView};

const KEYS: u8 = 8;

fn view(engine: &Engine) -> RegionView {
    RegionView::new(engine.snapshot(), Tier::Disk, Bytes::new(), Bytes::new())
}

fn stored(view: &RegionView) -> BTreeSet<u8> {
    (0..KEYS).filter(|key| view.snapshot().get(Cf::Lock, &[b'z', *key], Tier::Disk).expect("read").is_some()).collect()
}

fn write_randomly(engine: &Engine, prng: &mut Prng) {
    let (mut batch, mut expected) = (EncodedBatch::new(), stored(&view(engine)));
    for _ in 0..prng.below(6) {
        let key = prng.below(KEYS.into()) as u8;
        expected.remove(&key);
        match prng.below(10) {
            0 => batch.delete_range(Cf::Lock, &[b'z', key], &[b'z', key + 1]),
            1..6 => batch.delete_data(Cf::Lock, &[key]),
            _ => {
                batch.put_data(Cf::Lock, &[key], b"lock");
                expected.insert(key);
            }
        }
    }
    if engine.write(if prng.one_in(2) { engine.condense(&batch) } else { batch }, WriteMode::Core).is_ok() {
        assert_eq!(stored(&view(engine)), expected);
    }
}

#[test]
fn no_snapshot_misses_a_lock() {
    for seed in 0..300 {
        let (prng, faults) =
            (&mut Prng::new(seed), SimEngineFaults { incomplete_one_in: 5, ..SimEngineFaults::HEALTHY });
        let [engine, source] =
            [(); 2].map(|()| Engine::from(SimEngine::open(&Default::default(), seed, faults).expect("opens")));
        let (mut views, sst) = ([view(&engine), view(&engine)], Path::new("/locks.sst"));
        for _ in 0..100 {
            match prng.below(20) {
                0 => {
                    let key = [b'z', prng.below(KEYS.into()) as u8];
                    engine.build_sst(Cf::Lock, sst, [(key, key)]).expect("built");
                    engine.ingest(Cf::Lock, &[sst.into()]).expect("ingested");
                }
                1 => engine.flush().and_then(|()| engine.delete_files_in_range(Cf::Lock, b"z", b"{")).expect("deleted"),
                2 => {
                    write_randomly(&source, prng);
                    source.flush().and_then(|()| engine.link_ssts(&source, Cf::Lock, b"z", b"{")).expect("linked");
                }
                3..8 => assert!(engine.load_lock_index(1 << 20)),
                _ => write_randomly(&engine, prng),
            }
            views[prng.below(2) as usize] = view(&engine);
            for view in &views {
                let stored = stored(view);
                for key in 0..KEYS {
                    assert_eq!(
                        view.get(Cf::Lock, &[key]).expect("read").is_some(),
                        stored.contains(&key),
                        "seed {seed}"
                    );
                    let first = view
                        .cursor(Cf::Lock, &[key], &[key + 2])
                        .and_then(|mut cursor| cursor.next_with(|key, _| key[0]));
                    assert_eq!(first, Ok(stored.range(key..key + 2).next().copied()), "seed {seed}");
                }
            }
        }
    }
}

#[test]
fn unlocked_keys_and_released_locks_cost_no_call_of_rocksdb() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = Engine::from(
        RocksEngine::open(dir.path(), &BlockCache::new(1 << 20), &RocksOptions::default()).expect("opens"),
    );
    assert!(engine.load_lock_index(1 << 20));
    let calls =
        || with_call_counts(|calls| calls.gets_total.get() + calls.iterators_total.get() + calls.writes_total.get());
    let (before, mut batch) = (calls(), EncodedBatch::new());
    batch.put_data(Cf::Lock, b"a", b"released");
    batch.put_data(Cf::Lock, b"b", b"held");
    batch.delete_data(Cf::Lock, b"a");
    engine.write(engine.condense(&batch), WriteMode::Core).expect("written");
    let view = view(&engine);
    assert_eq!(view.get(Cf::Lock, b"a"), Ok(None));
    assert_eq!(view.cursor(Cf::Lock, b"", b"b").and_then(|mut cursor| cursor.next_entry()), Ok(None));
    assert_eq!(calls() - before, 1);
    assert_eq!(view.get(Cf::Lock, b"b"), Ok(Some("held".into())));

    engine.flush().expect("flushed");
    let mut batch = EncodedBatch::new();
    batch.delete_data(Cf::Lock, b"b");
    engine.write(batch, WriteMode::Blocking).expect("written");
    engine.flush().expect("flushed");
    let tombstones = engine.sst_files().expect("listed").into_iter().map(|file| file.number).max();
    engine.drop_sst_files(tombstones.as_slice()).expect("dropped");
    assert!(!engine.has_lock_index() && engine.load_lock_index(1 << 20));
    assert_eq!(self::view(&engine).get(Cf::Lock, b"b"), Ok(Some("held".into())), "the lock has reappeared");
}

#[test]
fn a_link_disables_the_index_only_if_it_brings_locks() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [source, target] = dirs.each_ref().map(|dir| {
        Engine::from(RocksEngine::open(dir.path(), &BlockCache::new(1 << 20), &RocksOptions::default()).expect("opens"))
    });
    let mut batch = EncodedBatch::new();
    batch.put_data(Cf::Lock, b"b", b"held");
    source.write(batch, WriteMode::Blocking).expect("written");
    source.flush().expect("flushed");
    assert!(target.load_lock_index(1 << 20));
    assert_eq!(target.link_ssts(&source, Cf::Lock, b"zc", b"zd"), Ok(Some(0)));
    assert!(target.has_lock_index());
    assert!(target.link_ssts(&source, Cf::Lock, b"za", b"zc").expect("linked") > Some(0));
    assert_eq!(view(&target).get(Cf::Lock, b"b"), Ok(Some("held".into())));
}
