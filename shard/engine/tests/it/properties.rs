//! The table properties of SSTs from each source.

use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::{Engine, RegionView, Tier, WriteMode};
use mvcc::Cf;
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};

fn record(row: u8, ts: u64, kind: WriteKind) -> (Vec<u8>, Vec<u8>) {
    let key = base::keys::data_key(&key::versioned(&key::encode(&[row]), TimeStamp(ts)));
    (key, WriteRecord::new(kind, TimeStamp(1), None).encode().to_vec())
}

#[test]
fn memtables_and_all_new_ssts_have_properties() {
    let dir = tempfile::tempdir().expect("a directory");
    let (db, sst) = (dir.path().join("db"), [dir.path().join("sst")]);
    let open =
        || Engine::Rocks(RocksEngine::open(&db, &BlockCache::new(1 << 20), &RocksOptions::default()).expect("opens"));
    let found = |engine: &Engine| {
        let tables = engine.properties(Cf::Write, b"z", b"{")?.into_iter();
        let mut found = Vec::from_iter(tables.filter_map(|t| Some((t.entries, t.old_records, t.min_ts?, t.max_ts?))));
        found.sort_unstable();
        Some(found)
    };
    let engine = open();
    engine.build_sst(Cf::Write, &sst[0], [record(1, 5, WriteKind::Put), record(2, 3, WriteKind::Put)]).expect("built");
    engine.ingest(Cf::Write, &sst).expect("ingested");
    let (mut batch, (key, value)) = (engine.batch(), record(2, 9, WriteKind::Delete));
    batch.put(Cf::Write, &key, &value);
    engine.write(batch, WriteMode::Blocking).expect("written");
    for _ in ["in the memtable", "flushed"] {
        assert_eq!(found(&engine), Some(vec![(1, 1, 9, 9), (2, 0, 3, 5)]));
        engine.flush().expect("flushed");
    }
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    drop(engine);
    let engine = open();
    assert_eq!(found(&engine), Some(vec![(3, 2, 3, 9)]));

    // With the lock CF's options an SST gets no properties, like those of release 0.2.0.
    engine.build_sst(Cf::Lock, &sst[0], [record(7, 5, WriteKind::Put)]).expect("built");
    engine.ingest(Cf::Write, &sst).expect("ingested");
    assert_eq!(found(&engine), None);
    assert!(engine.properties(Cf::Write, b"z", b"z\x05").is_some());
}

#[test]
fn recent_keys_skip_only_the_ssts_that_are_known_to_be_old() {
    let dir = tempfile::tempdir().expect("a directory");
    let (db, cache) = (dir.path().join("db"), BlockCache::new(1 << 20));
    let engine = Engine::Rocks(RocksEngine::open(&db, &cache, &RocksOptions::default()).expect("opens"));
    // With the lock CF's options an SST gets no properties.
    for (row, options, newest) in [(1, Cf::Write, 5), (2, Cf::Write, 6), (3, Cf::Lock, 7), (4, Cf::Write, 8)] {
        let sst = [dir.path().join(row.to_string())];
        engine.build_sst(options, &sst[0], [newest, 2].map(|ts| record(row, ts, WriteKind::Put))).expect("built");
        engine.ingest(Cf::Write, &sst).expect("ingested");
    }
    let view = RegionView::new(engine.snapshot(), Tier::Disk, "".into(), "".into());
    let rows = view.keys_after(Cf::Write, b"", &[4], 5).map(|key| key.expect("readable").map(|key| key[0]));
    assert_eq!(Vec::from_iter(rows), [Some(2), None, Some(3), None]);
}

#[test]
fn recent_keys_skip_to_a_near_or_a_distant_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let (db, cache, sst) = (dir.path().join("db"), BlockCache::new(1 << 20), [dir.path().join("rows")]);
    let engine = Engine::Rocks(RocksEngine::open(&db, &cache, &RocksOptions::default()).expect("opens"));
    engine.build_sst(Cf::Write, &sst[0], (1..100).map(|row| record(row, 9, WriteKind::Put))).expect("built");
    engine.ingest(Cf::Write, &sst).expect("ingested");
    let view = RegionView::new(engine.snapshot(), Tier::Disk, "".into(), "".into());
    let mut keys = view.keys_after(Cf::Write, &[3], &[90], 5);
    let rows =
        [1, 1, 7, 60, 61, 95, 95].map(|row| keys.next_from(&[row]).expect("readable").flatten().map(|key| key[0]));
    assert_eq!(rows, [Some(3), Some(4), Some(7), Some(60), Some(61), None, None]);
}
