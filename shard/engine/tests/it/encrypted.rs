//! RocksDB with encryption at rest.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use encryption::{Encryption, HEADER_BYTES, HEADER_PREFIX_BYTES, Method};
use engine::rocks::RocksOptions;
use engine::{Engine, EngineError, ScrubCursor, Tier, WriteMode};
use mvcc::Cf;

use crate::rocks::{get, open_with};

/// It occurs in every key and value, and does not compress.
const MARKER: &[u8] = b"q7Zk1xPw";
const KEYS: u32 = 2000;

fn new_keys() -> Encryption {
    Encryption::default().with_temporary_key(Method::Aes256Ctr)
}

fn try_open(dir: &Path, encryption: &Encryption) -> Result<Engine, EngineError> {
    open_with(dir, &RocksOptions { encryption: encryption.clone(), ..RocksOptions::default() })
}

fn open(dir: &Path, encryption: &Encryption) -> Engine {
    try_open(dir, encryption).expect("the database opens")
}

fn pairs(prefix: &str) -> impl Iterator<Item = (Bytes, Bytes)> {
    (0..KEYS).map(move |number| {
        let key = [b"z", prefix.as_bytes(), MARKER, &number.to_be_bytes()].concat();
        (key.clone().into(), key.repeat(5).into())
    })
}

fn fill(engine: &Engine, cf: Cf, prefix: &str) {
    let mut batch = engine.batch();
    pairs(prefix).for_each(|(key, value)| batch.put(cf, &key, &value));
    engine.write(batch, WriteMode::Blocking).expect("written");
    engine.flush().expect("flushed");
}

fn assert_holds(engine: &Engine, cf: Cf, prefix: &str) {
    assert!(pairs(prefix).all(|(key, value)| get(engine, cf, &key) == Some(value)), "{cf:?} {prefix}");
}

fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = [dir.to_owned(), dir.join("db")].into_iter().flat_map(|dir| fs::read_dir(dir).expect("listed"));
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let mut files = Vec::from_iter(paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))));
    files.sort();
    files
}

fn leaks(dir: &Path) -> Vec<PathBuf> {
    let shows_marker = |bytes: &[u8]| bytes.windows(MARKER.len()).any(|window| window == MARKER);
    files(dir).into_iter().filter(|(_, bytes)| shows_marker(bytes)).map(|(path, _)| path).collect()
}

fn last_file(dir: &Path, part: &str) -> (PathBuf, Vec<u8>) {
    files(dir).into_iter().rfind(|(path, _)| path.to_string_lossy().contains(part)).expect("such a file")
}

fn is_intact(engine: &Engine) -> bool {
    for file in engine.sst_files().expect("listed") {
        let mut cursor = ScrubCursor::default();
        assert!((0..100).any(|_| engine.scrub(&file, &mut cursor, 50_001)));
    }
    engine.corruption().take().is_empty()
}

#[test]
fn every_kind_of_file_is_encrypted_and_readable() {
    let (dir, other_dir, keys) = (tempfile::tempdir().expect("made"), tempfile::tempdir().expect("made"), new_keys());
    let (dir, engine) = (dir.path(), open(dir.path(), &keys));
    fill(&engine, Cf::Default, "compacted");
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    fill(&engine, Cf::Lock, "flushed");
    let (sst, upload) = (dir.join("built.sst"), dir.join("upload.sst"));
    engine.build_sst(Cf::Default, &sst, pairs("ingested")).expect("built");
    engine.ingest(Cf::Default, std::slice::from_ref(&sst)).expect("ingested");
    let plain = engine.read_external_file(&sst).expect("read");
    plain.chunks(7001).try_for_each(|chunk| engine.append_external_file(&upload, chunk)).expect("appended");
    assert_eq!(engine.external_checksum(&upload), Ok(crc32c::crc32c(&plain)));
    let mut scanned = Vec::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        scanned.push((key.to_vec().into(), value.to_vec().into()));
        Ok::<_, EngineError>(())
    };
    engine.scan_external_sst(&upload, &mut collect).expect("scanned");
    assert_eq!(scanned, Vec::from_iter(pairs("ingested")));

    let other = open(other_dir.path(), &keys);
    assert!(other.link_ssts(&engine, Cf::Default, b"zc", b"zd").expect("linked") > Some(0));
    assert_holds(&other, Cf::Default, "compacted");
    drop(engine);
    let engine = open(dir, &keys.with_temporary_key(Method::Plaintext));
    let (key, value) = pairs("compacted").nth(1000).expect("a pair");
    let from_page_cache = engine.get(Cf::Default, &key, Tier::Cache);
    assert!(from_page_cache == Ok(Some(value)) || from_page_cache == Err(engine::ReadError::NotCached));
    assert!(is_intact(&engine) && is_intact(&other));
    drop(engine);
    let engine = open(dir, &keys);
    for (cf, prefix) in [(Cf::Default, "compacted"), (Cf::Lock, "flushed"), (Cf::Default, "ingested")] {
        assert_holds(&engine, cf, prefix);
    }
    assert_eq!([leaks(dir), leaks(other_dir.path())].concat(), [""; 0].map(PathBuf::from));
}

#[test]
fn plain_ssts_of_every_level_and_cf_are_rewritten() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path(), &Encryption::default());
    Cf::ALL.into_iter().for_each(|cf| fill(&engine, cf, "a"));
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    fill(&engine, Cf::Default, "b");
    fill(&engine, Cf::Default, "a");
    drop(engine);
    assert!(leaks(dir.path()).len() > 6);
    let keys = new_keys();
    let engine = open(dir.path(), &keys);
    let ssts = engine.ssts_to_encrypt();
    assert_eq!(ssts.len(), 6);
    assert!(ssts.iter().all(|sst| engine.rewrite_sst(sst, sst.is_zstd) == Ok(true)));
    assert_eq!(engine.ssts_to_encrypt(), []);
    drop(engine);
    assert_eq!(leaks(dir.path()), [""; 0].map(PathBuf::from));
    let engine = open(dir.path(), &keys);
    Cf::ALL.into_iter().for_each(|cf| assert_holds(&engine, cf, "a"));
    assert_holds(&engine, Cf::Default, "b");
}

#[test]
fn a_flipped_bit_in_any_part_of_an_sst_is_found_and_the_file_can_be_dropped() {
    // The magic, the key's ID, the IV, the header's checksum, and a data block.
    for offset in [0, 13, 25, HEADER_PREFIX_BYTES - 1, HEADER_BYTES as usize + 100] {
        let (dir, keys) = (tempfile::tempdir().expect("a directory"), new_keys());
        let engine = open(dir.path(), &keys);
        fill(&engine, Cf::Write, "kept");
        fill(&engine, Cf::Default, "lost");
        let (path, mut bytes) = last_file(dir.path(), ".sst");
        bytes[offset] ^= 4;
        fs::write(path, bytes).expect("written");
        assert!(!is_intact(&engine), "byte {offset}, while the file is open");
        drop(engine);

        let engine = open(dir.path(), &keys);
        let (key, _) = pairs("lost").next().expect("a pair");
        assert!(engine.get(Cf::Default, &key, Tier::Disk).is_err() && !is_intact(&engine), "byte {offset}");
        let corrupt = engine.sst_files().expect("listed").into_iter().find(|file| file.cf == Cf::Default);
        engine.drop_sst_files(&[corrupt.expect("still live").number]).expect("dropped");
        fill(&engine, Cf::Default, "new");
        drop(engine);
        let engine = open(dir.path(), &keys);
        assert!(get(&engine, Cf::Default, &key).is_none() && is_intact(&engine));
        assert_holds(&engine, Cf::Write, "kept");
        assert_holds(&engine, Cf::Default, "new");
    }
}

#[test]
fn a_missing_key_is_no_corruption_and_changes_no_file() {
    let (dir, first) = (tempfile::tempdir().expect("a directory"), new_keys());
    let second = first.with_temporary_key(Method::Sm4Ctr);
    fill(&open(dir.path(), &second), Cf::Default, "a");
    // First the manifest has the missing key, and then only an SST.
    for _ in 0..2 {
        let before = files(dir.path());
        let error = try_open(dir.path(), &first).map(drop).expect_err("a key is missing");
        assert_matches!(&error, EngineError::Failed(why) if why.contains("is not in data-keys"), "{error}");
        assert!(files(dir.path()) == before);
        assert_holds(&open(dir.path(), &second.with_temporary_key(Method::Plaintext)), Cf::Default, "a");
    }
}

#[test]
fn zeros_after_a_power_loss_end_the_manifest() {
    let (dir, keys) = (tempfile::tempdir().expect("a directory"), new_keys());
    fill(&open(dir.path(), &keys), Cf::Default, "a");
    for zeros in [1, 7, 300, 40_000] {
        let (path, bytes) = last_file(dir.path(), "MANIFEST-");
        fs::write(path, [bytes, vec![0; zeros]].concat()).expect("written");
        let engine = open(dir.path(), &keys);
        assert!(!engine.corruption().take_scrub_request(), "{zeros} zeros");
        assert_holds(&engine, Cf::Default, "a");
    }
}
