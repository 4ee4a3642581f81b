//! Reads in the cache tier that miss the block cache, and find their block in the page cache or not.

use std::path::Path;

use bytes::Bytes;
use engine::rocks::{BlockCache, RocksEngine, RocksOptions, attempt, with_call_counts};
use engine::{Engine, ReadError, RegionView, Tier, WriteMode};
use executor::{BufferedFile, IoChoice};
use mvcc::{Cf, Cursor as _, ReadView as _};

const KEYS: u32 = 8000;
/// Keys this far apart share neither a block nor a page.
const STEP: usize = 100;

fn key(number: u32) -> Vec<u8> {
    format!("z{number:08}").into_bytes()
}

fn value(number: u32) -> Bytes {
    let mut value = vec![0; 1000];
    base::Prng::new(number.into()).fill(&mut value);
    value.into()
}

/// Returns a flushed engine, or `None` on a filesystem such as overlayfs, where every block cache miss is `NotCached`.
fn filled() -> Option<(Engine, tempfile::TempDir)> {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = RocksEngine::open(dir.path(), &BlockCache::new(1 << 20), &RocksOptions::default());
    let engine = Engine::Rocks(engine.expect("the database opens"));
    let mut batch = engine.batch();
    (0..KEYS).for_each(|number| batch.put(Cf::Default, &key(number), &value(number)));
    batch.put(Cf::Default, b"zlarge", &[7; 1 << 20]);
    engine.write(batch, WriteMode::Blocking).expect("written");
    engine.flush().expect("flushed");
    if !BufferedFile::open(&dir.path().join("CURRENT")).expect("RocksDB has created it").can_miss() {
        test_support::skip(format!("the filesystem of {} cannot read without waiting", dir.path().display()));
        return None;
    }
    Some((engine, dir))
}

fn evict_pages(dir: &Path) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|extension| extension == "sst") {
            BufferedFile::open(&path).expect("an SST").evict();
        }
    }
}

#[test]
fn blocks_in_the_page_cache_are_read_without_waiting() {
    let Some((engine, _dir)) = filled() else { return };
    let reads = || with_call_counts(|calls| calls.page_cache_reads_total.get());
    let (snapshot, before) = (engine.snapshot(), reads());
    for number in (0..KEYS).step_by(STEP) {
        assert_eq!(snapshot.get(Cf::Default, &key(number), Tier::Cache), Ok(Some(value(number))));
    }
    assert!(reads() - before >= u64::from(KEYS) / STEP as u64);
}

#[test]
fn large_blocks_and_long_attempts_are_left_to_the_pool() {
    let Some((engine, _dir)) = filled() else { return };
    let snapshot = engine.snapshot();
    let (large, missed) = attempt(|| snapshot.get(Cf::Default, b"zlarge", Tier::Cache));
    assert!(large == Err(ReadError::NotCached) && missed.is_none());
    let get = |number| snapshot.get(Cf::Default, &key(number), Tier::Cache);
    let (found, missed) = attempt(|| (0..KEYS).map_while(|number| get(number).ok()).count());
    assert!((100..KEYS as usize / 2).contains(&found) && missed.is_none(), "{found}");
    assert_eq!(get(KEYS / 2), Ok(Some(value(KEYS / 2))), "the budget ends with the attempt");
}

#[test]
fn cursors_leave_large_values_to_the_pool() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = RocksEngine::open(dir.path(), &BlockCache::new(1 << 20), &RocksOptions::default());
    let engine = Engine::Rocks(engine.expect("the database opens"));
    let mut batch = engine.batch();
    for (number, kib) in (0..).zip([512, 512, 512, 2048, 1]) {
        batch.put(Cf::Default, &key(number), &vec![7; kib << 10]);
    }
    engine.write(batch, WriteMode::Blocking).expect("written");
    let read = |tier| {
        let view = RegionView::new(engine.snapshot(), tier, Bytes::new(), Bytes::new());
        let mut cursor = view.cursor(Cf::Default, b"", b"").expect("a cursor");
        (std::iter::from_fn(|| cursor.next_entry().ok()?).count(), cursor.next_entry().err())
    };
    assert_eq!(attempt(|| read(Tier::Cache)).0, (2, Some(ReadError::NotCached)));
    assert_eq!(read(Tier::Cache), (3, Some(ReadError::NotCached)));
    assert_eq!(engine::rocks::refused_bytes(), 2 << 20);
    assert_eq!(read(Tier::Disk), (5, None));
}

#[test]
fn a_get_succeeds_after_loading_the_blocks_that_it_missed() {
    let Some((engine, dir)) = filled() else { return };
    evict_pages(dir.path());
    let loads = executor::run_one(IoChoice::Auto, move || async move {
        let (snapshot, mut loads) = (engine.snapshot(), 0);
        for number in (0..KEYS).step_by(STEP) {
            let mut found = Err(ReadError::NotCached);
            // The filter, the index and the data block may each be missing.
            for _ in 0..4 {
                let missed;
                (found, missed) = attempt(|| snapshot.get(Cf::Default, &key(number), Tier::Cache));
                let Some(block) = missed.filter(|_| found.is_err()) else { break };
                assert_eq!(found, Err(ReadError::NotCached));
                loads += 1;
                let (file, offset, len) = (block.file.clone(), block.offset, block.len);
                let has_ring = executor::io_kind() == executor::IoKind::Uring;
                assert_eq!(block.load().await, has_ring);
                if !has_ring {
                    file.read(offset, &mut vec![0; len as usize]).expect("readable");
                }
            }
            assert_eq!(found, Ok(Some(value(number))));
        }
        loads
    });
    assert!(loads > 0);
}

#[test]
fn an_iterator_never_skips_a_block_that_is_not_in_the_page_cache() {
    let Some((engine, dir)) = filled() else { return };
    evict_pages(dir.path());
    let (snapshot, mut next, mut misses) = (engine.snapshot(), 0, 0);
    while next < KEYS {
        let mut iter = snapshot.iter(Cf::Default, &key(next), &key(KEYS), Tier::Cache, false);
        let mut found = iter.first().map(|entry| entry.map(|(key, _)| key.to_vec()));
        while found == Ok(Some(key(next))) {
            next += 1;
            found = iter.next().map(|entry| entry.map(|(key, _)| key.to_vec()));
        }
        if next < KEYS {
            assert_eq!(found, Err(ReadError::NotCached));
            assert_eq!(snapshot.get(Cf::Default, &key(next), Tier::Disk), Ok(Some(value(next))));
            (next, misses) = (next + 1, misses + 1);
        }
    }
    assert!(misses > 0);
}
