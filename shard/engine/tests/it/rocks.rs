//! Guarantees of the RocksDB engine that the differential scripts do not reach.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::{
    Engine, EngineError, EngineIter, IngestMode, RawFormat, ReadError, Tier, TtlFilter, WriteError, WriteMode,
};
use mvcc::Cf;
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};

pub(crate) fn open_with(dir: &Path, options: &RocksOptions) -> Result<Engine, EngineError> {
    RocksEngine::open(&dir.join("db"), &BlockCache::new(8 << 20), options).map(Engine::Rocks)
}

/// Opens an engine whose cache tier shows what is in the block cache.
pub(crate) fn open(dir: &Path) -> Engine {
    open_with(dir, &RocksOptions { reads_page_cache: false, ..RocksOptions::default() }).expect("the database opens")
}

pub(crate) fn put(engine: &Engine, cf: Cf, key: &[u8], value: &[u8]) {
    let mut batch = engine.batch();
    batch.put(cf, key, value);
    engine.write(batch, WriteMode::Core).expect("written");
}

pub(crate) fn get(engine: &Engine, cf: Cf, key: &[u8]) -> Option<Bytes> {
    engine.get(cf, key, Tier::Disk).expect("readable")
}

fn write_sst(engine: &Engine, path: PathBuf, keys: &[&[u8]]) -> PathBuf {
    let entries: Vec<(Bytes, Bytes)> =
        keys.iter().map(|key| (Bytes::copy_from_slice(key), Bytes::from_static(b"ingested"))).collect();
    engine.build_sst(Cf::Default, &path, entries).expect("built");
    path
}

pub(crate) fn numbered(number: u32) -> Vec<u8> {
    format!("z{number:08}").into_bytes()
}

#[test]
fn cache_miss_is_never_reported_as_absence() {
    let dir = tempfile::tempdir().expect("a directory");
    const KEYS: u32 = 20_000;
    let engine = open(dir.path());
    for chunk in 0..KEYS / 100 {
        let mut batch = engine.batch();
        for number in 0..100 {
            batch.put(Cf::Default, &numbered(chunk * 100 + number), &[9; 100]);
        }
        engine.write(batch, WriteMode::Core).expect("written");
    }
    engine.close().expect("closed");
    drop(engine);

    let engine = open(dir.path());
    assert_eq!(engine.get(Cf::Default, &numbered(7), Tier::Cache), Err(ReadError::NotCached));
    let snapshot = engine.snapshot();
    let (mut seen, mut misses) = (0, 0);
    let mut from = b"z".to_vec();
    loop {
        let mut cold = snapshot.iter(Cf::Default, &from, b"{", Tier::Cache, true);
        let mut found = cold.first().map(|entry| entry.map(|(key, _)| key.to_vec()));
        while let Ok(Some(key)) = &found {
            seen += 1;
            from = [key.as_slice(), &[0]].concat();
            found = cold.next().map(|entry| entry.map(|(key, _)| key.to_vec()));
        }
        match found {
            Ok(_) => break,
            Err(ReadError::NotCached) => {
                misses += 1;
                assert_eq!(cold.next(), Err(ReadError::NotCached), "until the next seek");
                assert_eq!(cold.entry(), None);
                let mut warm = snapshot.iter(Cf::Default, &from, b"{", Tier::Disk, true);
                assert!(warm.first().expect("readable").is_some(), "the rest is there");
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(seen, KEYS);
    assert!(misses > 10, "{misses}");
    let keys: Vec<Vec<u8>> = (0..50).map(numbered).collect();
    for value in engine.multi_get(Cf::Default, &keys, Tier::Cache) {
        assert_eq!(value.expect("cached by now").as_deref(), Some([9; 100].as_slice()));
    }
}

#[test]
fn a_full_cache_admits_a_block_only_when_it_is_read_repeatedly() {
    const KEYS: u32 = 20_000;
    // Keys this far apart are in different blocks.
    const STEP: usize = 20;
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    (0..2 * KEYS).for_each(|number| put(&engine, Cf::Default, &numbered(number), &[9; 1000]));
    engine.flush().expect("flushed");
    let snapshot = engine.snapshot();
    let is_cached_after = |reads: usize, number: u32| {
        let read = |tier| snapshot.get(Cf::Default, &numbered(number), tier);
        (0..reads).for_each(|_| assert_eq!(read(Tier::Disk).expect("readable").as_deref(), Some(&[9; 1000][..])));
        read(Tier::Cache).is_ok()
    };
    let cached = |reads, from: u32, count: usize| {
        (from..).step_by(STEP).take(count).filter(|number| is_cached_after(reads, *number)).count()
    };
    assert_eq!(cached(1, 0, 100), 100, "the cache has free space");
    cached(1, 2000, 900);
    assert_eq!(cached(1, KEYS, 100), 25);
    assert_eq!(cached(4, KEYS + 2000, 100), 100);
}

#[test]
fn blocks_of_replaced_files_leave_the_cache() {
    const KEYS: u32 = 2000;
    let (dir, cache) = (tempfile::tempdir().expect("a directory"), BlockCache::new(64 << 20));
    let engine = RocksEngine::open(&dir.path().join("db"), &cache, &RocksOptions::default())
        .map(Engine::Rocks)
        .expect("the database opens");
    (0..KEYS).for_each(|number| put(&engine, Cf::Default, &numbered(number), &[9; 1000]));
    engine.flush().expect("flushed");
    assert!((0..KEYS).all(|number| get(&engine, Cf::Default, &numbered(number)).is_some()));
    let full = cache.used_bytes();
    assert!(full > KEYS as usize * 1000, "{full}");
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    // A background thread releases the old SST.
    let is_empty = |_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        cache.used_bytes() < full / 4
    };
    assert!((0..3000).any(is_empty), "{} of {full} bytes stay", cache.used_bytes());
}

#[test]
fn delete_files_keeps_an_sst_that_ends_at_the_end_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    for (number, keys) in [[b"za".as_slice(), b"zm"], [b"zn", b"zz"]].iter().enumerate() {
        let path = write_sst(&engine, dir.path().join(number.to_string()), keys);
        engine.ingest(Cf::Default, &[path]).expect("ingested");
    }
    engine.delete_files_in_range(Cf::Default, b"za", b"zm").expect("done");
    assert!(get(&engine, Cf::Default, b"za").is_some());
    assert!(get(&engine, Cf::Default, b"zm").is_some());
    engine.delete_files_in_range(Cf::Default, b"za", b"zn").expect("done");
    assert!(get(&engine, Cf::Default, b"zm").is_none(), "the SST was inside the range");
    assert!(get(&engine, Cf::Default, b"zn").is_some());
    assert!(get(&engine, Cf::Default, b"zz").is_some());
}

/// Dropping SSTs drops their tombstones, which is why `Engine::erase` checks the range again.
///
/// The test uses plain RocksDB with fixed level sizes and no compactions. With Basalt's options, so little data would
/// be only in level 0, whose SSTs are never dropped, and in the bottommost level.
#[test]
fn dropping_a_tombstones_sst_resurfaces_the_old_value() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    // One SST in the bottommost level that crosses the end of the range.
    for key in [b"zb".as_slice(), b"zc", b"zz"] {
        put(&engine, Cf::Default, key, b"old");
    }
    engine.flush().expect("flushed");
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    engine.close().expect("closed");
    drop(engine);

    let path = dir.path().join("tombstone");
    let table = rocksdb::Options::default();
    let mut writer = rocksdb::SstFileWriter::create(&table);
    writer.open(&path).expect("created");
    writer.delete_range(b"za", b"zm").expect("added");
    writer.finish().expect("written");
    let mut options = rocksdb::Options::default();
    options.set_level_compaction_dynamic_level_bytes(false);
    options.set_disable_auto_compactions(true);
    let cfs = Cf::ALL.map(|cf| (cf.name(), options.clone()));
    let db = rocksdb::DB::open_cf_with_opts(&options, dir.path().join("db"), cfs).expect("opens");
    let cf_handle = db.cf_handle(Cf::Default.name()).expect("the CF exists");
    db.ingest_external_file_cf(cf_handle, vec![path]).expect("ingested");
    let files = db.live_files().expect("listed");
    let levels: Vec<i32> = files.iter().filter(|f| f.column_family_name == "default").map(|f| f.level).collect();
    assert_eq!(levels, [5, 6]);
    assert_eq!(db.get_cf(cf_handle, b"zb"), Ok(None));
    db.delete_file_in_range_cf(cf_handle, b"za", b"zy").expect("done");
    assert_eq!(db.get_cf(cf_handle, b"zb"), Ok(Some(b"old".to_vec())));
    drop(db);

    let engine = open(dir.path());
    assert_eq!(get(&engine, Cf::Default, b"zb").as_deref(), Some(b"old".as_slice()));
    engine.erase(&Cf::DATA, b"za", b"zm").expect("erased");
    assert_eq!(get(&engine, Cf::Default, b"zb"), None);
    assert!(get(&engine, Cf::Default, b"zz").is_some());
}

#[test]
fn drop_loses_unflushed_writes_and_close_flushes() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    put(&engine, Cf::Default, b"za", b"1");
    put(&engine, Cf::Raft, b"\x01a", b"1");
    engine.flush().expect("flushed");
    put(&engine, Cf::Default, b"zb", b"2");
    let again = open_with(dir.path(), &RocksOptions::default());
    assert!(again.is_err(), "one engine at a time");
    drop(engine);
    let engine = open(dir.path());
    assert_eq!(get(&engine, Cf::Default, b"za").as_deref(), Some(b"1".as_slice()));
    assert_eq!(get(&engine, Cf::Raft, b"\x01a").as_deref(), Some(b"1".as_slice()));
    assert_eq!(get(&engine, Cf::Default, b"zb"), None);
    put(&engine, Cf::Default, b"zc", b"3");
    engine.close().expect("closed");
    let mut batch = engine.batch();
    batch.put(Cf::Default, b"zd", b"4");
    assert_matches!(engine.write(batch, WriteMode::Core), Err(WriteError::Failed(EngineError::Closed)));
    drop(engine);
    assert_eq!(get(&open(dir.path()), Cf::Default, b"zc").as_deref(), Some(b"3".as_slice()));
}

#[test]
fn snapshots_iterators_and_long_values_outlive_the_handle() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    let long = vec![5; 20_000];
    put(&engine, Cf::Default, b"za", &long);
    engine.flush().expect("flushed");
    let snapshot = engine.snapshot();
    put(&engine, Cf::Default, b"za", b"new");
    let value = snapshot.get(Cf::Default, b"za", Tier::Disk).expect("readable").expect("the key exists");
    let mut iter = snapshot.iter(Cf::Default, b"", b"", Tier::Disk, true);
    drop((engine, snapshot));
    assert_eq!(iter.first().expect("readable"), Some((b"za".as_slice(), long.as_slice())));
    assert_eq!(iter.next(), Ok(None));
    drop(iter);
    assert!(open_with(dir.path(), &RocksOptions::default()).is_err(), "the value keeps the database open");
    assert_eq!(value, long);
    drop(value);
    open(dir.path());
}

#[test]
fn an_ingested_file_stays_and_can_be_ingested_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    let path = write_sst(&engine, dir.path().join("table"), &[b"za", b"zb"]);
    for _ in 0..2 {
        engine.ingest(Cf::Default, std::slice::from_ref(&path)).expect("ingested");
        assert!(path.exists());
    }
    let names = std::fs::read_dir(dir.path()).expect("a directory").count();
    assert_eq!(names, 2, "no link is left beside the SST and the database");
    assert_eq!(get(&engine, Cf::Default, b"zb").as_deref(), Some(b"ingested".as_slice()));
    let missing = dir.path().join("missing");
    assert!(engine.ingest(Cf::Default, &[missing]).is_err());
    put(&engine, Cf::Default, b"zm", b"behind it");
    drop(engine);
    // Without a flush, the ingested data survives and the written data does not.
    let engine = open(dir.path());
    assert!(get(&engine, Cf::Default, b"zb").is_some());
    assert!(get(&engine, Cf::Default, b"zm").is_none());
}

/// RocksDB rewrites every bottommost SST that has a sequence number.
#[test]
fn only_an_isolated_ingestion_into_an_empty_range_takes_a_sequence_number() {
    for (mode, is_isolated) in [(IngestMode::Isolated, true), (IngestMode::Immediate, false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = open(dir.path());
        let (path, snapshot) = (write_sst(&engine, dir.path().join("table"), &[b"za"]), engine.snapshot());
        engine.ingest_with(Cf::Default, &[path], mode).expect("ingested");
        assert_eq!(engine.snapshot().sequence() > snapshot.sequence(), is_isolated);
        assert_eq!(snapshot.get(Cf::Default, b"za", Tier::Disk).expect("readable").is_none(), is_isolated);
        assert!(get(&engine, Cf::Default, b"za").is_some());
    }
}

#[test]
fn the_simulated_engine_shows_an_ingestion_to_the_same_snapshots() {
    use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
    for mode in [IngestMode::Isolated, IngestMode::Immediate] {
        for (stored, has_snapshot) in [(b"zb", true), (b"zb", false), (b"zd", true), (b"zd", false)] {
            let dir = tempfile::tempdir().expect("a directory");
            let simulated = SimEngine::open(&SimEngineDisk::new(), 1, SimEngineFaults::default()).expect("a free disk");
            let [real, simulated] = [open(dir.path()), Engine::Sim(simulated)].map(|engine| {
                put(&engine, Cf::Default, stored, b"value");
                let path = write_sst(&engine, dir.path().join("table"), &[b"za", b"zc"]);
                let before = engine.snapshot().sequence();
                let snapshot = has_snapshot.then(|| engine.snapshot());
                engine.ingest_with(Cf::Default, &[path], mode).expect("ingested");
                let seen = snapshot.map(|snapshot| snapshot.get(Cf::Default, b"za", Tier::Disk).expect("readable"));
                (seen, engine.snapshot().sequence() > before)
            });
            assert_eq!(simulated, real, "{mode:?}, {stored:?}, {has_snapshot}");
        }
    }
}

#[test]
fn build_sst_requires_ascending_entries() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    let entry = |key: &'static [u8]| (Bytes::from_static(key), Bytes::new());
    for entries in [vec![], vec![entry(b"zb"), entry(b"za")], vec![entry(b"za"), entry(b"za")]] {
        let built = engine.build_sst(Cf::Default, &dir.path().join("table"), entries);
        assert!(built.is_err());
    }
}

#[test]
fn compactions_drop_only_expired_values() {
    let dir = tempfile::tempdir().expect("a directory");
    let now = Arc::new(AtomicU64::new(1_000));
    let expires = |at: u64| [b"value".as_slice(), &at.to_be_bytes()].concat();
    let options = RocksOptions { ttl: Some(TtlFilter::new(RawFormat::V1Ttl, now.clone())), ..RocksOptions::default() };
    let engine = open_with(dir.path(), &options).expect("the database opens");
    put(&engine, Cf::Default, b"zold", &expires(999));
    put(&engine, Cf::Default, b"znew", &expires(2_000));
    put(&engine, Cf::Default, b"zever", &expires(0));
    put(&engine, Cf::Default, base::keys::STORE_IDENT, &expires(1));
    put(&engine, Cf::Lock, b"zold", &expires(999));
    engine.flush().expect("flushed");
    for cf in Cf::ALL {
        engine.compact(cf, b"", b"").expect("compacted");
    }
    assert_eq!(get(&engine, Cf::Default, b"zold"), None);
    for key in [b"znew".as_slice(), b"zever", base::keys::STORE_IDENT] {
        assert!(get(&engine, Cf::Default, key).is_some(), "{key:?}");
    }
    assert!(get(&engine, Cf::Lock, b"zold").is_some(), "only the default CF expires");
    now.store(2_000, Ordering::Relaxed);
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    assert_eq!(get(&engine, Cf::Default, b"znew"), None);
}

#[test]
fn an_expired_version_hides_the_one_before_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let now = Arc::new(AtomicU64::new(1_000));
    let options = RocksOptions { ttl: Some(TtlFilter::new(RawFormat::V2, now)), ..RocksOptions::default() };
    let engine = open_with(dir.path(), &options).expect("the database opens");
    let version = |ts: u64| [b"zr\0\0\0key".as_slice(), &(!ts).to_be_bytes()].concat();
    put(&engine, Cf::Default, &version(1), b"first\0");
    let second = [b"second".as_slice(), &900u64.to_be_bytes(), &[1]].concat();
    put(&engine, Cf::Default, &version(2), &second);
    engine.flush().expect("flushed");
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    let snapshot = engine.snapshot();
    let mut iter = snapshot.iter(Cf::Default, b"z", b"{", Tier::Disk, true);
    let newest = iter.first().expect("readable").expect("both are there");
    assert_eq!(newest, (version(2).as_slice(), [2].as_slice()), "a tombstone");
}

#[test]
fn rejected_batch_is_not_written_and_can_be_retried() {
    let dir = tempfile::tempdir().expect("a directory");
    // Memtables so small that a fast writer outruns the flushes.
    let options = RocksOptions { memtable_bytes_max: 64 << 10, ..RocksOptions::default() };
    let engine = open_with(dir.path(), &options).expect("the database opens");
    let mut rejected = 0;
    for number in 0..6_000 {
        let key = numbered(number);
        let mut batch = engine.batch();
        batch.put(Cf::Default, &key, &[3; 1000]);
        match engine.write(batch, WriteMode::Core) {
            Ok(()) => {}
            Err(WriteError::Incomplete(batch)) => {
                rejected += 1;
                assert_eq!(get(&engine, Cf::Default, &key), None);
                assert_eq!(batch.count(), 1);
                engine.write(batch, WriteMode::Blocking).expect("written after a wait");
            }
            Err(error) => panic!("{error}"),
        }
        assert!(engine.get(Cf::Default, &key, Tier::Disk).expect("readable").is_some());
    }
    println!("rejected: {rejected}");
    let keys: Vec<Vec<u8>> = (0..6_000).map(numbered).collect();
    assert!(
        engine.multi_get(Cf::Default, &keys, Tier::Disk).into_iter().all(|value| value.expect("readable").is_some())
    );
}

#[test]
fn failed_flush_returns_an_error_and_stops_writes() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    put(&engine, Cf::Default, b"za", b"1");
    // Directories at the paths of the next SSTs make their creation fail.
    for number in 1..200 {
        let path = dir.path().join("db").join(format!("{number:06}.sst"));
        std::fs::create_dir(path).expect("a directory");
    }
    assert!(engine.flush().is_err());
    assert_eq!(engine.flushed_sequence(), 0);
    assert!(engine.memtable_bytes() > 0, "still to be flushed");
    assert!(engine.stats().background_errors > 0);
    let mut batch = engine.batch();
    batch.put(Cf::Default, b"zb", b"2");
    let write = engine.write(batch, WriteMode::Core);
    assert_matches!(write, Err(WriteError::Failed(_)));
}

/// A device on which every write fails with `ENOSPC`.
const FULL: &str = "/dev/full";

#[test]
fn writes_resume_when_a_full_disk_has_space_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    put(&engine, Cf::Default, b"za", b"1");
    let paths: Vec<PathBuf> = (1..200).map(|number| dir.path().join("db").join(format!("{number:06}.sst"))).collect();
    for path in &paths {
        std::os::unix::fs::symlink(FULL, path).expect("a link");
    }
    let flushed = engine.flush();
    assert_matches!(flushed, Err(EngineError::NoSpace(_)));
    let mut batch = engine.batch();
    batch.put(Cf::Default, b"zb", b"2");
    for mode in [WriteMode::Core, WriteMode::Blocking] {
        batch = match engine.write(batch, mode) {
            Err(WriteError::Incomplete(rejected)) => rejected,
            written => panic!("{written:?}"),
        };
    }
    assert_eq!(get(&engine, Cf::Default, b"za"), Some(Bytes::from_static(b"1")));
    // RocksDB has already removed the links that it tried to write.
    paths.iter().for_each(|path| drop(std::fs::remove_file(path)));
    let mut tries = 0;
    while let Err(WriteError::Incomplete(rejected)) = engine.write(batch, WriteMode::Core) {
        batch = rejected;
        tries += 1;
        assert!(tries < 300, "writes are still rejected 30 s after space was freed");
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    engine.flush().expect("flushed");
    assert_eq!(get(&engine, Cf::Default, b"zb"), Some(Bytes::from_static(b"2")));
}

#[test]
fn statistics_follow_writes_and_flushes() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    assert_eq!((engine.memtable_bytes(), engine.last_sequence()), (0, 0));
    let mut batch = engine.batch();
    for number in 0..1_000 {
        batch.put(Cf::Default, &numbered(number), &[number as u8; 1000]);
    }
    batch.put(Cf::Raft, b"\x01", b"state");
    engine.write(batch, WriteMode::Core).expect("written");
    assert_eq!(engine.last_sequence(), 1_001);
    let filter = 1 << 20;
    let (counted, real) = (engine.memtable_bytes(), engine.stats().memtable_bytes - filter);
    assert!(counted > 1_000_000 && counted < real * 2 && real < counted * 2, "{counted} {real}");
    engine.flush().expect("flushed");
    assert_eq!((engine.memtable_bytes(), engine.flushed_sequence()), (0, 1_001));
    assert!(engine.disk_bytes() > 500_000, "{}", engine.disk_bytes());
    let halves: [(&[u8], &[u8]); 3] = [(b"z", b"z00000500"), (b"z00000500", b""), (b"zz", b"{")];
    let bytes = engine.approximate_bytes(Cf::Default, &halves);
    assert!(bytes[0] > 250_000 && bytes[1] > 250_000 && bytes[2] == 0, "{bytes:?}");
    let snapshot = engine.snapshot();
    let stats = engine.stats();
    assert_eq!((stats.snapshots, stats.l0_files, stats.writes_stopped), (1, 1, false));
    assert_eq!(snapshot.sequence(), 1_001);
}

/// Writes a commit record at `commit_ts`. A put without `value` gets a long value in the default CF.
fn commit(engine: &Engine, name: &str, commit_ts: u64, kind: WriteKind, value: Option<&str>) {
    let start_ts = TimeStamp(commit_ts - 1);
    let encoded = key::encode(name.as_bytes());
    let at = |ts| base::keys::data_key(&key::versioned(&encoded, ts));
    let record = WriteRecord::new(kind, start_ts, value.map(|value| Bytes::copy_from_slice(value.as_bytes())));
    put(engine, Cf::Write, &at(TimeStamp(commit_ts)), &record.encode());
    if record.has_long_value() {
        put(engine, Cf::Default, &at(start_ts), b"long");
    }
}

fn committed(engine: &Engine, name: &str) -> Vec<u64> {
    let encoded = base::keys::data_key(&key::encode(name.as_bytes()));
    let end = key::after(&encoded);
    let snapshot = engine.snapshot();
    let mut iter = snapshot.iter(Cf::Write, &encoded, &end, Tier::Disk, false);
    let mut found = Vec::new();
    let mut at = iter.first().expect("readable").map(|(versioned_key, _)| versioned_key.to_vec());
    while let Some(versioned_key) = at {
        found.push(key::split(&versioned_key).expect("a versioned key").1.0);
        at = iter.next().expect("readable").map(|(versioned_key, _)| versioned_key.to_vec());
    }
    found
}

#[test]
fn compactions_drop_mvcc_garbage() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    for (ts, value) in [(10, "a"), (20, "b"), (30, "c"), (40, "d")] {
        commit(&engine, "k", ts, WriteKind::Put, Some(value));
    }
    commit(&engine, "long", 10, WriteKind::Put, None);
    commit(&engine, "long", 20, WriteKind::Put, Some("short"));
    commit(&engine, "removed", 10, WriteKind::Put, Some("v"));
    commit(&engine, "removed", 20, WriteKind::Delete, None);
    commit(&engine, "single", 10, WriteKind::Put, Some("v"));
    commit(&engine, "single", 15, WriteKind::Lock, None);
    commit(&engine, "single", 20, WriteKind::Rollback, None);
    put(&engine, Cf::Write, b"zraw", b"value");
    put(&engine, Cf::Default, b"zraw", b"value");
    engine.flush().expect("flushed");

    let all = [40, 30, 20, 10];
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    assert_eq!(committed(&engine, "k"), all, "without a safe point");
    engine.gc_context().set_safe_points(35);
    let pause = engine.gc_context().pause_filters();
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    assert_eq!(committed(&engine, "k"), all, "while filters are paused");
    drop(pause);
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    assert_eq!(committed(&engine, "k"), [40, 30]);
    assert_eq!(committed(&engine, "long"), [20, 10], "its value would be left behind");
    assert_eq!(committed(&engine, "removed"), [20]);
    assert_eq!(committed(&engine, "single"), [10]);
    for cf in [Cf::Write, Cf::Default] {
        assert_eq!(get(&engine, cf, b"zraw"), Some(Bytes::from_static(b"value")));
    }
    let mut deferred = engine.gc_context().take_deferred_keys();
    deferred.sort();
    assert_eq!(deferred, [key::encode(b"long"), key::encode(b"removed")]);
    assert_eq!(engine.gc_context().dropped_total(), 2 + 1 + 2);
    engine.close().expect("closed");
}

/// Dropping a record from an upper level must not expose an older copy of it in a lower level.
#[test]
fn dropped_record_does_not_expose_an_older_copy() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    let versioned_key = base::keys::data_key(&key::versioned(&key::encode(b"k"), TimeStamp(10)));
    commit(&engine, "k", 10, WriteKind::Put, Some("v"));
    engine.flush().expect("flushed");
    engine.compact(Cf::Write, b"", b"").expect("compacted to the bottommost level");
    // Newer SSTs hold the record again, as an overlapping rollback rewrites it, and the version that hides it.
    for _ in 0..3 {
        commit(&engine, "k", 10, WriteKind::Put, Some("v"));
        commit(&engine, "k", 20, WriteKind::Put, Some("w"));
        engine.flush().expect("flushed");
    }
    let snapshot = engine.snapshot();
    engine.gc_context().set_safe_points(20);
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    assert_eq!(committed(&engine, "k"), [20]);
    assert_eq!(get(&engine, Cf::Write, &versioned_key), None);
    drop(snapshot);
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    assert_eq!(committed(&engine, "k"), [20]);
    engine.close().expect("closed");
}

#[test]
fn gc_compaction_filter_can_be_disabled() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = RocksOptions { enable_compaction_filter: false, ..RocksOptions::default() };
    let engine = open_with(dir.path(), &options).expect("the database opens");
    commit(&engine, "k", 10, WriteKind::Put, Some("v"));
    commit(&engine, "k", 20, WriteKind::Put, Some("w"));
    engine.gc_context().set_safe_points(30);
    engine.flush().expect("flushed");
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    assert_eq!(committed(&engine, "k"), [20, 10]);
    engine.gc_context().enable_filters(true);
    engine.compact(Cf::Write, b"", b"").expect("compacted");
    assert_eq!(committed(&engine, "k"), [20]);
    engine.close().expect("closed");
}

/// After a flush the index and filter blocks are cached, but the data blocks are not.
#[test]
fn cache_tier_multi_get_does_not_read_the_disk() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    let keys: Vec<Vec<u8>> = (0..8).map(numbered).collect();
    keys.iter().for_each(|key| put(&engine, Cf::Default, key, b"value"));
    engine.flush().expect("flushed");
    let read = |tier| engine.snapshot().multi_get(Cf::Default, &keys, tier);
    assert_eq!(read(Tier::Cache), vec![Err(ReadError::NotCached); 8]);
    for tier in [Tier::Disk, Tier::Cache] {
        assert_eq!(read(tier), vec![Ok(Some(Bytes::from("value"))); 8]);
    }
}

/// Returns the engine key of a transactional key, without a timestamp.
fn encoded(number: u32) -> Vec<u8> {
    base::keys::data_key(&key::encode(&numbered(number)))
}

#[test]
fn a_deleted_range_that_ends_among_the_versions_of_a_key_hides_no_others() {
    for zeros in 0..20 {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, key) = (open(dir.path()), encoded(1));
        put(&engine, Cf::Write, &key::versioned(&key, TimeStamp(5)), b"record");
        engine.flush().expect("flushed");
        let mut batch = engine.batch();
        batch.delete_range(Cf::Write, b"z", &[&key[..], &[1], &vec![0; zeros]].concat());
        engine.write(batch, WriteMode::Core).expect("written");
        assert!(engine.snapshot().versions(&key, Tier::Disk, true).first().expect("readable").is_some(), "{zeros}");
    }
}

#[test]
fn prefix_filter_avoids_block_reads_for_absent_keys() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    for number in 0..1000 {
        put(&engine, Cf::Write, &key::versioned(&encoded(2 * number), TimeStamp(5)), b"record");
    }
    engine.flush().expect("flushed");
    let snapshot = engine.snapshot();
    let needs_disk =
        |number| snapshot.versions(&encoded(number), Tier::Cache, true).first() == Err(ReadError::NotCached);
    assert!((0..1000).all(|number| needs_disk(2 * number)));
    let false_positives = (0..1000).filter(|number| needs_disk(2 * number + 1)).count();
    assert!(false_positives < 30, "expected 1% false positives, got {false_positives} in 1000");
}

/// Half of the ingested SSTs have no prefix filter, like those of older releases. Later SSTs have partitioned filters.
#[test]
fn prefix_filters_never_hide_a_version() {
    const KEYS: u64 = 40;
    fn keys_from(mut iter: EngineIter, versioned_key: &[u8]) -> Vec<Bytes> {
        let copy = |found: Option<(&[u8], &[u8])>| found.map(|(key, _)| Bytes::copy_from_slice(key));
        let first = copy(iter.seek(versioned_key).expect("readable"));
        std::iter::successors(first, |_| copy(iter.next().expect("readable"))).collect()
    }
    let dir = tempfile::tempdir().expect("a directory");
    let options = RocksOptions { reads_page_cache: false, partition_above_index_bytes: 400, ..RocksOptions::default() };
    let (engine, mut prng) = (open_with(dir.path(), &options).expect("opens"), base::Prng::new(5));
    let mut model = std::collections::BTreeSet::new();
    let random_version = |prng: &mut base::Prng| {
        let key = encoded(prng.below(KEYS) as u32);
        (key::versioned(&key, TimeStamp(prng.below(8))), key)
    };
    for step in 0..1500 {
        let (versioned_key, mut batch) = (random_version(&mut prng).0, engine.batch());
        match prng.below(100) {
            0 => engine.compact(Cf::Write, b"", b"").expect("compacted"),
            1..6 => engine.flush().expect("flushed"),
            6..8 => {
                let (file, cf) = (dir.path().join(format!("{step}.sst")), [Cf::Default, Cf::Write][step % 2]);
                engine.build_sst(cf, &file, [(&versioned_key[..], &b"ingested"[..])]).expect("built");
                engine.ingest(Cf::Write, &[file]).expect("ingested");
                model.insert(versioned_key);
            }
            8..12 => {
                let end = random_version(&mut prng).0;
                batch.delete_range(Cf::Write, &versioned_key, &end);
                model.retain(|kept| !(&versioned_key..&end).contains(&kept));
            }
            12..35 => {
                batch.delete(Cf::Write, &versioned_key);
                model.remove(&versioned_key);
            }
            _ => {
                batch.put(Cf::Write, &versioned_key, b"record");
                model.insert(versioned_key);
            }
        }
        engine.write(batch, WriteMode::Blocking).expect("written");
        let ((versioned_key, key), snapshot) = (random_version(&mut prng), engine.snapshot());
        let mut expected: Vec<Bytes> = model.range(versioned_key.clone()..).cloned().collect();
        assert_eq!(
            keys_from(snapshot.iter(Cf::Write, b"", b"", Tier::Disk, true), &versioned_key),
            expected,
            "step {step}"
        );
        expected.retain(|version| version.starts_with(&key));
        assert_eq!(keys_from(snapshot.versions(&key, Tier::Disk, true), &versioned_key), expected, "step {step}");
        assert_eq!(get(&engine, Cf::Write, &versioned_key).is_some(), model.contains(&versioned_key), "step {step}");
    }
}

#[test]
fn many_range_tombstones_trigger_a_flush() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    for number in 1..=200 {
        let mut batch = engine.batch();
        batch.put(Cf::Default, &numbered(number), b"entry");
        batch.delete_range(Cf::Default, b"z", &numbered(number));
        engine.write(batch, WriteMode::Blocking).expect("written");
    }
    let is_flushed = |_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        engine.disk_bytes() > 0
    };
    assert!((0..3000).any(is_flushed));
}

#[test]
fn flushes_and_compactions_draw_on_the_disk_budget() {
    let (dir, options) = (tempfile::tempdir().expect("a directory"), RocksOptions::default());
    let engine = open_with(dir.path(), &options).expect("the database opens");
    let mut batch = engine.batch();
    batch.put(Cf::Default, b"zk", b"value");
    engine.write(batch, WriteMode::Blocking).expect("written");
    engine.flush().expect("flushed");
    let flushed = engine.disk_bytes();
    assert_eq!(options.disk_budget.bytes_total(), flushed);
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    assert!(options.disk_budget.bytes_total() > flushed);
}
