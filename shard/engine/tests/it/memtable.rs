//! Iterators over a memtable of many index nodes, while it is being written.

use std::collections::BTreeMap;
use std::path::Path;

use base::Prng;
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::{Engine, EngineSnapshot, Entry, ReadError, Tier, WriteMode};
use mvcc::Cf;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(dir: &Path) -> Engine {
    Engine::Rocks(RocksEngine::open(dir, &BlockCache::new(8 << 20), &RocksOptions::default()).expect("it opens"))
}

/// Some keys need two bytes for their length.
fn key(prng: &mut Prng) -> Vec<u8> {
    let number = prng.below(3000);
    format!("z{}{number}", "-".repeat(number as usize % 3 * 70)).into_bytes()
}

fn write(engine: &Engine, model: &mut Model, prng: &mut Prng, count: usize) {
    let mut batch = engine.batch();
    for _ in 0..count {
        let key = key(prng);
        if prng.one_in(4) {
            batch.delete(Cf::Default, &key);
            model.remove(&key);
        } else {
            let value = prng.next_u64().to_be_bytes();
            batch.put(Cf::Default, &key, &value);
            model.insert(key, value.to_vec());
        }
    }
    engine.write(batch, WriteMode::Core).expect("written");
}

fn owned(entry: Result<Option<Entry<'_>>, ReadError>) -> Option<(Vec<u8>, Vec<u8>)> {
    entry.expect("readable").map(|(key, value)| (key.to_vec(), value.to_vec()))
}

/// Walks `snapshot` at random, and calls `between` after each step.
fn walk(snapshot: &EngineSnapshot, model: &Model, prng: &mut Prng, mut between: impl FnMut()) {
    let entries: Vec<_> = model.clone().into_iter().collect();
    let mut iter = snapshot.iter(Cf::Default, b"", b"", Tier::Disk, true);
    for _ in 0..100 {
        let key = key(prng);
        assert_eq!(
            snapshot.get(Cf::Default, &key, Tier::Disk).expect("readable").as_deref(),
            model.get(&key).map(|v| &v[..])
        );
        let (mut found, mut at) = match prng.below(8) {
            0 => (owned(iter.first()), 0),
            1 => (owned(iter.last()), entries.len() - 1),
            2..5 => (owned(iter.seek(&key)), entries.partition_point(|(other, _)| *other < key)),
            _ => (owned(iter.seek_for_prev(&key)), entries.partition_point(|(other, _)| *other <= key).wrapping_sub(1)),
        };
        let mut is_forward = prng.one_in(2);
        for _ in 0..100 {
            assert_eq!(found.as_ref(), entries.get(at));
            if found.is_none() {
                break;
            }
            between();
            is_forward ^= prng.one_in(20);
            (found, at) =
                if is_forward { (owned(iter.next()), at + 1) } else { (owned(iter.prev()), at.wrapping_sub(1)) };
        }
    }
}

#[test]
fn iterator_sees_its_snapshot_while_the_memtable_grows() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, mut model, mut writes, mut reads) = (open(dir.path()), Model::new(), Prng::new(1), Prng::new(2));
    for count in [20, 200, 5000] {
        write(&engine, &mut model, &mut writes, count);
        walk(&engine.snapshot(), &model.clone(), &mut reads, || write(&engine, &mut model, &mut writes, 1));
    }
    engine.flush().expect("flushed");
    walk(&engine.snapshot(), &model, &mut reads, || {});
}

#[test]
fn other_threads_read_while_the_memtable_grows() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, mut model, mut prng) = (open(dir.path()), Model::new(), Prng::new(1));
    std::thread::scope(|threads| {
        for seed in 0..20 {
            write(&engine, &mut model, &mut prng, 2000);
            let (snapshot, model) = (engine.snapshot(), model.clone());
            threads.spawn(move || walk(&snapshot, &model, &mut Prng::new(seed), || {}));
        }
    });
}
