//! A flush returns only when the caller's writes are in SSTs, whichever other flushes are running.

use engine::Engine;
use engine::rocks::RocksOptions;
use mvcc::Cf;

use crate::rocks::{numbered, open, open_with, put};

/// Writes the highest key of a CF so far, flushes, and looks for the key in the live SSTs.
fn put_and_flush(engine: &Engine, cf: Cf, number: u32) {
    put(engine, cf, &numbered(number), b"v");
    engine.flush().expect("flushed");
    let is_durable = engine.sst_files().expect("listed").iter().any(|sst| sst.cf == cf && sst.last == numbered(number));
    assert!(is_durable, "key {number} of {cf:?} is in no SST after its flush");
}

#[test]
fn concurrent_flushes_each_cover_their_own_writes() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    std::thread::scope(|scope| {
        // The CFs have different numbers of memtables behind them.
        for (cf, head_start) in [(Cf::Default, 5), (Cf::Lock, 2), (Cf::Raft, 0)] {
            (0..head_start).for_each(|number| put_and_flush(&engine, cf, number));
            let engine = &engine;
            scope.spawn(move || (5..20).for_each(|number| put_and_flush(engine, cf, number)));
        }
    });
}

#[test]
fn a_flush_outlasts_one_that_rocksdb_has_started_for_a_full_memtable() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = RocksOptions { memtable_bytes_max: 64 << 10, ..RocksOptions::default() };
    let engine = open_with(dir.path(), &options).expect("the database opens");
    (0..3).for_each(|number| put_and_flush(&engine, Cf::Default, number));
    for number in 3..15 {
        // RocksDB starts to flush this value at the next write.
        put(&engine, Cf::Raft, &numbered(number), &vec![7; 1 << 20]);
        put_and_flush(&engine, Cf::Default, number);
    }
}
