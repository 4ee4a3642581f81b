//! RocksDB with a flipped bit: the corrupt SST is detected, writes continue, and it can be dropped after a rewrite.

use std::path::Path;

use bytes::Bytes;
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::{Engine, ScrubCursor, SstFile, Tier, WriteMode};
use mvcc::Cf;

const KEYS: u32 = 2000;

fn open(dir: &Path) -> Engine {
    RocksEngine::open(&dir.join("db"), &BlockCache::new(1 << 20), &RocksOptions::default())
        .expect("open the engine")
        .into()
}

fn key(number: u32) -> Bytes {
    format!("z{number:08}").into()
}

fn fill(engine: &Engine, byte: u8) {
    let mut batch = engine.batch();
    (0..KEYS).for_each(|number| batch.put(Cf::Default, &key(number), &[byte; 100]));
    engine.write(batch, WriteMode::Blocking).expect("written");
    engine.flush().expect("flushed");
}

/// Creates a closed database whose only SST, in level 0, has a flipped bit at `offset(length)`.
fn corrupt_database(dir: &Path, offset: fn(usize) -> usize) -> SstFile {
    let engine = open(dir);
    fill(&engine, 1);
    let [file] = <[SstFile; 1]>::try_from(engine.sst_files().expect("listed")).expect("one file");
    assert!(scrub(&engine, &file).is_empty(), "an intact file passes");
    drop(engine);
    let path = dir.join(format!("db/{:06}.sst", file.number));
    let mut bytes = std::fs::read(&path).expect("read");
    let position = offset(bytes.len());
    bytes[position] ^= 4;
    std::fs::write(&path, bytes).expect("written");
    file
}

fn scrub(engine: &Engine, file: &SstFile) -> Vec<u64> {
    let mut cursor = ScrubCursor::default();
    assert!((0..100).any(|_| engine.scrub(file, &mut cursor, 64 << 10)));
    engine.corruption().take().into_iter().collect()
}

#[test]
fn corrupt_sst_is_dropped_after_its_range_is_replaced() {
    // A data block, the metadata, and the footer's magic number.
    let offsets: [fn(usize) -> usize; 3] = [|_| 100, |length| length - 100, |length| length - 2];
    for offset in offsets {
        let dir = tempfile::tempdir().expect("a directory");
        let file = corrupt_database(dir.path(), offset);
        let engine = open(dir.path());
        assert!(engine.get(Cf::Default, &key(0), Tier::Disk).is_err());
        assert_eq!(scrub(&engine, &file), [file.number]);

        let mut batch = engine.batch();
        batch.delete_range(Cf::Default, b"z", b"{");
        engine.write(batch, WriteMode::Blocking).expect("written");
        engine.flush().expect("flushed");
        let sst_path = dir.path().join("snapshot.default");
        let entries = (0..KEYS / 2).map(|number| (key(number), Bytes::from_static(b"new")));
        engine.build_sst(Cf::Default, &sst_path, entries).expect("built");
        engine.ingest(Cf::Default, &[sst_path]).expect("ingested over the corrupt file");
        let before = engine.snapshot();
        engine.drop_sst_files(&[file.number]).expect("dropped");
        assert_eq!(before.get(Cf::Default, &key(5), Tier::Disk), Ok(Some("new".into())));
        drop(before);

        let check = |engine: &Engine| {
            assert!(engine.sst_files().expect("listed").iter().all(|live| live.number != file.number));
            let found = shard::stored_data(engine, b"z", b"{").expect("readable");
            assert!(found.len() == KEYS as usize / 2 && found.iter().all(|(.., value)| value == "new"));
        };
        check(&engine);
        drop(engine);
        let engine = open(dir.path());
        check(&engine);
        assert!(!engine.corruption().has_reports());
    }
}

#[test]
fn writes_continue_after_a_compaction_hits_corruption() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = corrupt_database(dir.path(), |length| length / 2);
    let engine = open(dir.path());
    fill(&engine, 2);
    engine.compact(Cf::Default, b"", b"").expect("start the compaction");
    assert!(engine.corruption().take().contains(&file.number));
    fill(&engine, 3);
    assert_eq!(engine.get(Cf::Default, &key(0), Tier::Disk), Ok(Some(vec![3; 100].into())));
}

#[test]
fn sst_without_a_file_checksum_is_scrubbed_by_block() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = SstFile { checksum: None, ..corrupt_database(dir.path(), |length| length / 2) };
    assert_eq!(scrub(&open(dir.path()), &file), [file.number]);
}
