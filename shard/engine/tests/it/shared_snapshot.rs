//! The iterator that the reads of a shared snapshot reuse.

use base::Prng;
use bytes::Bytes;
use engine::rocks::{RocksOptions, with_call_counts};
use engine::{EngineSnapshot, IngestMode, ReadError, SharedSnapshot, Tier, WriteMode};
use mvcc::Cf;
use mvcc::txn::{TimeStamp, key};

use crate::rocks::{numbered, open, open_with, put};

/// Returns one of a series of ascending keys with very different lengths.
fn encoded(number: u32) -> Vec<u8> {
    let padding = vec![b'x'; if number % 20 == 19 { 200 } else { number as usize % 4 * 9 }];
    base::keys::data_key(&key::encode(&[numbered(number), padding].concat()))
}

fn version(number: u32, ts: u64) -> Bytes {
    key::versioned(&encoded(number), TimeStamp(ts))
}

/// Returns the first `limit` versions of a key.
fn read(snapshot: &EngineSnapshot, number: u32, tier: Tier, limit: usize) -> Result<Vec<Bytes>, ReadError> {
    let (mut iter, mut found) = (snapshot.versions(&encoded(number), tier, true), Vec::new());
    let mut entry = iter.first()?;
    while let Some((key, _)) = entry.filter(|_| found.len() < limit) {
        found.push(Bytes::copy_from_slice(key));
        entry = iter.next()?;
    }
    Ok(found)
}

#[test]
fn reads_need_one_iterator_while_the_snapshot_is_shared() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    (0..10).for_each(|number| put(&engine, Cf::Write, &version(number, 5), b"record"));
    let snapshot = engine.snapshot();
    let iterators = || {
        let before = with_call_counts(|calls| calls.iterators_total.get());
        assert!((0..10).all(|number| read(&snapshot, number, Tier::Cache, 9) == Ok(vec![version(number, 5)])));
        with_call_counts(|calls| calls.iterators_total.get()) - before
    };
    let shared = SharedSnapshot::new(snapshot.clone());
    assert_eq!(iterators(), 1);
    drop(shared);
    assert_eq!(iterators(), 10);
}

#[test]
fn reads_see_an_ingest_that_takes_no_sequence_number() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, file) = (open(dir.path()), dir.path().join("1.sst"));
    let shared = SharedSnapshot::new(engine.snapshot());
    assert_eq!(read(shared.snapshot(), 1, Tier::Cache, 9), Ok(Vec::new()));
    engine.build_sst(Cf::Write, &file, [(&version(1, 5)[..], &b"record"[..])]).expect("built");
    engine.ingest_with(Cf::Write, &[file], IngestMode::Immediate).expect("ingested");
    assert_eq!(engine.last_sequence(), shared.snapshot().sequence());
    for tier in [Tier::Disk, Tier::Cache] {
        assert_eq!(read(shared.snapshot(), 1, tier, 9), Ok(vec![version(1, 5)]));
    }
}

#[test]
fn a_reused_iterator_reads_what_a_new_one_does() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = RocksOptions {
        reads_page_cache: false,
        partition_above_index_bytes: 1 << 10,
        block_bytes: 256,
        ..Default::default()
    };
    let (engine, mut prng) = (open_with(dir.path(), &options).expect("opens"), Prng::new(1));
    engine.set_sst_bounds((0..60).step_by(7).map(|number| version(number, 4).into()).collect());
    let mut misses = 0;
    for step in 0..3000 {
        let (number, mut batch) = (prng.below(60) as u32, engine.batch());
        let stored = version(number, prng.below(8));
        match prng.below(100) {
            0 => engine.compact(Cf::Write, b"", b"").expect("compacted"),
            1..4 => engine.flush().expect("flushed"),
            4..8 => batch.delete_range(Cf::Write, &stored, &version(number + prng.below(3) as u32, prng.below(8))),
            8..30 => batch.delete(Cf::Write, &stored),
            _ => batch.put(Cf::Write, &stored, &[1; 100]),
        }
        engine.write(batch, WriteMode::Blocking).expect("written");
        let shared = SharedSnapshot::new(engine.snapshot());
        for _ in 0..20 {
            let (number, limit) = (prng.below(64) as u32, prng.range(1, 10) as usize);
            match [Tier::Cache, Tier::Disk].map(|tier| read(shared.snapshot(), number, tier, limit)) {
                [Err(ReadError::NotCached), _] => misses += 1,
                [reused, new] => assert_eq!(reused, new, "step {step}"),
            }
        }
    }
    assert!((1..30_000).contains(&misses), "{misses}");
}

#[test]
fn a_read_does_not_visit_the_deleted_range_of_later_keys() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    (0..5000).for_each(|number| put(&engine, Cf::Write, &version(number, 5), b"record"));
    // The snapshot keeps the deleted keys in the SST, of which only the first block is then cached.
    let (_before, mut batch) = (engine.snapshot(), engine.batch());
    batch.delete_range(Cf::Write, &encoded(2), b"{");
    engine.write(batch, WriteMode::Blocking).expect("written");
    engine.flush().expect("flushed");
    let shared = SharedSnapshot::new(engine.snapshot());
    for (number, tier) in [(0, Tier::Disk), (0, Tier::Cache), (1, Tier::Cache)] {
        assert_eq!(read(shared.snapshot(), number, tier, 9), Ok(vec![version(number, 5)]));
    }
}
