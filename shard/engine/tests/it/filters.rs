//! Filters of SSTs with so many keys that a core cannot read a whole one.

use std::path::Path;

use engine::rocks::{BlockCache, RocksEngine, RocksOptions, attempt, with_call_counts};
use engine::{Engine, Tier, WriteMode};
use mvcc::Cf;

const KEYS: u32 = 400_000;

fn key(number: u32) -> Vec<u8> {
    format!("z{number:08}").into_bytes()
}

/// Returns a reopened engine whose last level has the even keys, and its cache.
fn filled(dir: &Path, partition_above_index_bytes: u64, is_ingested: bool) -> (Engine, BlockCache) {
    let options = RocksOptions { partition_above_index_bytes, ..RocksOptions::default() };
    let open = || {
        let cache = BlockCache::new(64 << 20);
        (Engine::Rocks(RocksEngine::open(&dir.join("db"), &cache, &options).expect("opens")), cache)
    };
    let ((engine, _), pairs) = (open(), (0..KEYS).map(|number| (key(2 * number), vec![1; 20])));
    if is_ingested {
        engine.build_sst(Cf::Default, &dir.join("sst"), pairs).expect("built");
        engine.ingest(Cf::Default, &[dir.join("sst")]).expect("ingested");
    } else {
        let mut batch = engine.batch();
        pairs.for_each(|(key, value)| batch.put(Cf::Default, &key, &value));
        engine.write(batch, WriteMode::Blocking).expect("written");
        engine.flush().expect("flushed");
        engine.compact(Cf::Default, b"", b"").expect("compacted");
    }
    drop(engine);
    open()
}

#[test]
fn a_filter_that_is_too_large_for_a_core_is_loaded_by_the_pool() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, _) = filled(dir.path(), u64::MAX, false);
    let reads = || with_call_counts(|calls| calls.page_cache_reads_total.get());
    let (before, mut in_pool) = (reads(), 0);
    for absent in (1..2 * KEYS).step_by(1600).map(key) {
        // A get that fails in its group is attempted once more alone.
        let on_core = || attempt(|| engine.get(Cf::Default, &absent, Tier::Cache)).0;
        let found = on_core().or_else(|_| on_core());
        in_pool += u64::from(found.is_err());
        assert_eq!(found.or_else(|_| engine.get(Cf::Default, &absent, Tier::Disk)), Ok(None));
    }
    assert!(reads() - before + in_pool < 25, "{} and {in_pool} reads for 500 keys", reads() - before);
}

#[test]
fn a_get_in_a_large_shard_loads_only_partitions_of_the_filter_and_the_index() {
    // The first flush takes the engine over the threshold.
    for (threshold, is_ingested) in [(256 << 10, false), (0, true)] {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, cache) = filled(dir.path(), threshold, is_ingested);
        assert_eq!(engine.get(Cf::Default, &key(KEYS), Tier::Disk), Ok(Some(vec![1; 20].into())));
        assert!(cache.used_bytes() < 64 << 10, "{is_ingested}: {}", cache.used_bytes());
    }
}

#[test]
fn filters_stay_whole_while_only_the_data_exceeds_the_threshold() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, cache) = filled(dir.path(), 1 << 20, false);
    assert!(engine.disk_bytes() > 1 << 20);
    assert_eq!(engine.get(Cf::Default, &key(KEYS), Tier::Disk), Ok(Some(vec![1; 20].into())));
    assert!(cache.used_bytes() > 256 << 10, "{}", cache.used_bytes());
}

#[test]
fn an_interrupted_scan_over_partitions_misses_no_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let snapshot = filled(dir.path(), 0, true).0.snapshot();
    let (mut next, mut interruptions) = (0, 0);
    let mut scan = |tier, limit: u32| {
        let (mut iter, end) = (snapshot.iter(Cf::Default, b"z", b"{", tier, true), next + limit);
        let mut at = iter.seek(&key(2 * next))?;
        while let Some((found, _)) = at.filter(|_| next < end) {
            assert_eq!(found, key(2 * next));
            next += 1;
            at = iter.next()?;
        }
        Ok::<(), engine::ReadError>(())
    };
    while attempt(|| scan(Tier::Cache, KEYS)).0.is_err() {
        interruptions += 1;
        scan(Tier::Disk, 1).expect("readable");
    }
    assert!(next == KEYS && interruptions > 0, "{next} keys, {interruptions} interruptions");
}
