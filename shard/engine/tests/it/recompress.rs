//! Changes of the compression of single SSTs.

use base::Prng;
use engine::rocks::{Compression, RocksOptions};
use engine::{Engine, ScrubCursor, SstUsage, WriteMode};
use mvcc::Cf;

use crate::rocks::{get, numbered, open, open_with, put};

const KEYS: u32 = 1000;

/// Flushes values of random bytes below `symbols`, and returns them. LZ4 cannot compress them.
fn fill(engine: &Engine, symbols: u64) -> Vec<Vec<u8>> {
    let mut prng = Prng::new(symbols);
    let values: Vec<Vec<u8>> = (0..KEYS).map(|_| (0..1000).map(|_| prng.below(symbols) as u8).collect()).collect();
    (0..).zip(&values).for_each(|(number, value)| put(engine, Cf::Default, &numbered(number), value));
    engine.flush().expect("flushed");
    values
}

fn only_sst(engine: &Engine) -> SstUsage {
    let [sst] = engine.sst_usage(Cf::Default).try_into().expect("one SST");
    sst
}

#[test]
fn a_file_changes_to_zstd_and_back_even_if_it_does_not_shrink() {
    for (symbols, shrinks) in [(32, true), (256, false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = open(dir.path());
        fill(&engine, symbols);
        engine.compact(Cf::Default, b"", b"").expect("compacted");
        let hot = only_sst(&engine);
        assert!(engine.recompress(&hot).expect("rewritten"));
        assert!(!engine.recompress(&hot).expect("a file that is gone is no error"));
        let cold = only_sst(&engine);
        assert_eq!((cold.is_zstd, cold.level, cold.reads), (true, hot.level, 0));
        assert_eq!(cold.bytes < hot.bytes / 4 * 3, shrinks);
        assert!((0..50 * KEYS).all(|number| get(&engine, Cf::Default, &numbered(number % KEYS)).is_some()));
        assert!(only_sst(&engine).reads > 0);
        assert!(engine.recompress(&cold).expect("rewritten"));
        assert!(!only_sst(&engine).is_zstd);
    }
}

#[test]
fn rewritten_files_keep_their_order_and_their_tombstones() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut engine = open(dir.path());
    fill(&engine, 30);
    engine.compact(Cf::Default, b"", b"").expect("compacted");
    (KEYS..KEYS + 2).for_each(|number| put(&engine, Cf::Default, &numbered(number), b"deleted"));
    fill(&engine, 31);
    let mut batch = engine.batch();
    batch.delete(Cf::Default, &numbered(KEYS));
    batch.delete_range(Cf::Default, &numbered(KEYS + 1), b"{");
    engine.write(batch, WriteMode::Blocking).expect("written");
    let values = fill(&engine, 32);
    for at in [0, 1, 2, 1, 0] {
        assert!(engine.recompress(&engine.sst_usage(Cf::Default)[at]).expect("rewritten"));
        drop(engine);
        engine = open(dir.path());
        for number in 0..KEYS + 2 {
            assert_eq!(
                get(&engine, Cf::Default, &numbered(number)).map(Vec::from).as_ref(),
                values.get(number as usize)
            );
        }
    }
    for file in engine.sst_files().expect("listed") {
        assert!(file.checksum.is_some() && engine.scrub(&file, &mut ScrubCursor::default(), file.bytes));
    }
    assert!(!engine.corruption().has_reports());
}

#[test]
fn a_corrupt_file_is_reported_and_writes_continue() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    fill(&engine, 32);
    let sst = only_sst(&engine);
    let path = dir.path().join(format!("db/{:06}.sst", sst.number));
    let mut bytes = std::fs::read(&path).expect("read");
    bytes[500_000] ^= 1;
    std::fs::write(&path, bytes).expect("written");
    assert!(engine.recompress(&sst).is_err());
    assert_eq!((engine.corruption().take(), only_sst(&engine)), ([sst.number].into(), sst));
    fill(&engine, 33);
}

#[test]
fn configured_zstd_stays() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = RocksOptions { bottommost_compression: Compression::Zstd, ..RocksOptions::default() };
    let engine = open_with(dir.path(), &options).expect("opens");
    fill(&engine, 32);
    assert!(engine.recompress(&only_sst(&engine)).expect("rewritten"));
    assert_eq!(engine.sst_usage(Cf::Default), []);
}
