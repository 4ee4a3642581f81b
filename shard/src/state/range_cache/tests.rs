use engine::sim::{SimEngine, SimEngineDisk};
use engine::{EncodedBatch, Engine, RegionView, Tier, WriteMode};
use mvcc::raw::{RawMode, RawRange, RawReader, ScanOptions, ScanState, Step};
use mvcc::run_loader::{LoadLimits, load};

use super::*;

const KEYS: u32 = 10_000;
const KIND: RunKind = RunKind::Raw(RawMode::V1);

fn key(number: u32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

fn puts(cf: Cf, numbers: impl IntoIterator<Item = u32>) -> EncodedBatch {
    let mut batch = EncodedBatch::new();
    numbers.into_iter().for_each(|number| batch.put_data(cf, &key(number), &[7; 80]));
    batch
}

/// A cache with runs of ten rows, over raw keys of about 100 bytes.
struct Fixture {
    cache: RangeCache,
    view: RegionView,
    now: u32,
}

impl Fixture {
    fn new(bytes_max: u64) -> Fixture {
        let engine = Engine::Sim(SimEngine::open(&SimEngineDisk::new(), 1, Default::default()).expect("an engine"));
        engine.write(puts(Cf::Default, 0..KEYS), WriteMode::Blocking).expect("written");
        let view = RegionView::new(engine.snapshot(), Tier::Disk, Bytes::new(), Bytes::new());
        Fixture {
            cache: RangeCache::new(RangeCacheConfig { bytes_max, run_bytes: 1000, ..Default::default() }),
            view,
            now: 0,
        }
    }

    fn miss(&mut self, first: u32, end: u32) {
        let entries = u64::from(end - first);
        let miss = Miss { lower: key(first), upper: key(end), entries, bytes: entries * 84 };
        self.cache.record(RegionId(1), KIND, &[miss], self.now);
    }

    /// Carries out the wanted loads, and calls `meanwhile` during each.
    fn load_with(&mut self, mut meanwhile: impl FnMut(&mut RangeCache)) {
        while let Some(next) = self.cache.start_load(self.now) {
            let limits = LoadLimits { run_bytes: 1000, until: &next.until, bytes_min: 0, bytes_max: next.bytes_max };
            let runs = load(&self.view, KIND, (&next.gap.0, &next.gap.1), limits, self.now);
            meanwhile(&mut self.cache);
            self.cache.finish_load(next, runs, b"", false);
        }
    }

    fn miss_twice(&mut self, first: u32, end: u32) {
        self.miss(first, end);
        self.miss(first, end);
        self.load_with(|_| {});
    }

    /// Scans a range, and returns the number of rows from runs.
    fn hits(&self, first: u32, end: u32) -> u64 {
        let view = self.view.clone().with_runs(self.cache.view(KIND, self.now).map(Arc::new));
        let reader = RawReader { mode: RawMode::V1, cf: Cf::Default, now: 0 };
        let options = ScanOptions { reverse: false, key_only: true, limit: usize::MAX };
        let range = RawRange { start: key(first).into(), end: key(end).into() };
        let mut scan = ScanState::new(reader, options, &range, b"", b"");
        while scan.step(&view, 1000).expect("readable") == Step::More {}
        scan.run_usage().rows
    }
}

#[test]
fn range_is_loaded_when_it_is_read_again() {
    let mut f = Fixture::new(1 << 20);
    f.miss(0, 100);
    f.miss(100, 200);
    assert!(!f.cache.wants_loads());
    f.miss(50, 60);
    f.load_with(|_| {});
    assert_eq!((f.hits(0, 100), f.hits(110, 200)), (100, 0));
}

#[test]
fn long_scan_that_meets_a_short_one_loads_only_that() {
    for (first, second) in [((0, KEYS), (500, 600)), ((500, 600), (0, KEYS))] {
        let mut f = Fixture::new(1 << 20);
        f.miss(first.0, first.1);
        f.miss(second.0, second.1);
        f.load_with(|_| {});
        assert_eq!((f.hits(500, 600), f.hits(0, 500), f.hits(610, KEYS)), (100, 0, 0));
    }
}

#[test]
fn write_drops_only_its_run_and_the_next_miss_loads_it_again() {
    let mut f = Fixture::new(1 << 20);
    f.miss_twice(0, 100);
    f.cache.invalidate(puts(Cf::Lock, [55]).ops());
    f.cache.invalidate(puts(Cf::Write, [55]).ops());
    assert_eq!(f.hits(0, 100), 100);
    f.cache.invalidate(puts(Cf::Default, [55]).ops());
    assert_eq!((f.hits(0, 100), f.hits(50, 60)), (90, 0));
    f.miss(58, 59);
    f.load_with(|_| {});
    assert_eq!(f.hits(0, 100), 100);
}

#[test]
fn range_deletion_drops_the_runs_that_it_touches() {
    let (mut f, mut batch) = (Fixture::new(1 << 20), EncodedBatch::new());
    f.miss_twice(0, 100);
    batch.delete_range(Cf::Default, &keys::data_key(&key(25)), &keys::data_key(&key(45)));
    f.cache.invalidate(batch.ops());
    assert_eq!((f.hits(0, 100), f.hits(20, 50)), (70, 0));
    let (start, end) = engine::data_range(b"", b"");
    batch.delete_range(Cf::Default, &start, &end);
    f.cache.invalidate(batch.ops());
    assert_eq!(f.cache.bytes(), 0);
}

#[test]
fn large_range_is_dropped_in_slices_while_no_scan_uses_runs() {
    let mut f = Fixture::new(1 << 20);
    f.miss_twice(0, 3000);
    f.cache.drop_range(&key(100), b"");
    assert!(f.cache.bytes() > 200_000 && f.hits(0, 3000) == 0);
    while f.cache.continue_dropping() {}
    assert_eq!((f.hits(0, 90), f.hits(100, 3000)), (90, 0));
}

#[test]
fn new_bound_drops_only_the_runs_that_touch_it() {
    let mut f = Fixture::new(1 << 20);
    f.miss_twice(0, 100);
    [Vec::new(), key(25), [key(69), vec![0]].concat()].iter().for_each(|bound| f.cache.drop_at_bound(bound));
    assert_eq!((f.hits(0, 100), f.hits(20, 30), f.hits(60, 80)), (70, 0, 0));
}

#[test]
fn run_that_changes_during_its_load_is_discarded() {
    type Change = fn(&mut RangeCache);
    let changes: [(Change, u64); 3] = [
        (|cache| cache.invalidate(puts(Cf::Default, [55]).ops()), 90),
        (|cache| cache.drop_range(&key(55), &key(56)), 90),
        (|cache| cache.invalidate(puts(Cf::Default, (5000..7000).chain([55])).ops()), 0),
    ];
    for (change, hits) in changes {
        let mut f = Fixture::new(1 << 20);
        f.miss(0, 100);
        f.miss(0, 100);
        f.load_with(change);
        assert_eq!((f.hits(0, 100), f.hits(50, 60)), (hits, 0));
    }
}

#[test]
fn pool_write_drops_its_runs_and_defers_loads() {
    let mut f = Fixture::new(1 << 20);
    f.miss_twice(0, 2000);
    f.cache.begin_pool_write();
    assert_eq!(f.hits(0, 2000), 2000);
    f.cache.invalidate(puts(Cf::Default, (500..1000).rev().chain([1500])).ops());
    f.miss_twice(500, 1000);
    assert_eq!((f.hits(0, 500), f.hits(500, 1000), f.hits(1500, 1510), f.hits(1510, 2000)), (500, 0, 0, 490));
    f.cache.end_pool_write();
    f.load_with(|_| {});
    assert_eq!(f.hits(500, 1000), 500);
}

#[test]
fn full_cache_keeps_recent_runs_and_replaces_cold_ones() {
    let mut f = Fixture::new(100_000);
    f.miss_twice(0, 100);
    f.miss_twice(1000, 5000);
    assert!((90_000..=100_000).contains(&f.cache.bytes()), "{}", f.cache.bytes());
    f.now = 20;
    f.miss_twice(6000, 6300);
    assert_eq!((f.hits(0, 100), f.hits(6000, 6300)), (100, 0));
    f.now = 40;
    f.miss_twice(6000, 6300);
    assert_eq!((f.hits(0, 100), f.hits(6000, 6300)), (100, 300));
    assert!(f.cache.bytes() <= 100_000);
}

#[test]
fn idle_runs_are_evicted() {
    let mut f = Fixture::new(1 << 20);
    f.miss_twice(0, 100);
    f.now = 300;
    f.hits(0, 50);
    f.cache.evict_idle(600);
    assert_eq!((f.hits(0, 50), f.hits(60, 100)), (50, 0));
}

#[test]
fn range_that_is_written_before_each_read_is_rarely_loaded() {
    let (mut f, mut loads) = (Fixture::new(1 << 20), 0);
    for _ in 0..300 {
        f.miss(0, 10);
        f.load_with(|_| loads += 1);
        f.cache.invalidate(puts(Cf::Default, [5]).ops());
    }
    assert!((1..=10).contains(&loads), "{loads}");
}
