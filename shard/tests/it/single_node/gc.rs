//! GC across random crashes: after each restart, all reads at or above the safe point return the correct value.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use base::{Prng, RegionId, ShardId, StoreId};
use bytes::Bytes;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use engine::{Engine, RegionView, Tier};
use executor::sim::{Sim, SimConfig, SimNode};
use mvcc::txn::{ReadOptions, Reader, TimeStamp, WriteKind, WriteRecord, get, key};
use mvcc::{Cf, Modify};
use proto::{kvrpcpb, metapb};
use raftlog::LogConfig;
use shard::{GcConfig, InjectedBug, Shard, ShardConfig, live_data, open, stored_data};

const STORE: StoreId = StoreId(1);
const REGION: RegionId = RegionId(2);
const KEYS: u64 = 12;
const LIMIT: Duration = Duration::from_secs(60);

pub(super) fn region() -> metapb::Region {
    metapb::Region {
        id: REGION.0,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![metapb::Peer { id: 3, store_id: STORE.0, ..Default::default() }],
        ..Default::default()
    }
}

pub(super) fn context() -> kvrpcpb::Context {
    let region = region();
    kvrpcpb::Context { region_id: region.id, region_epoch: region.region_epoch, ..Default::default() }
}

pub(super) async fn start(engine: Engine, config: ShardConfig, seed: u64) -> Rc<Shard> {
    let log = LogConfig { segment_bytes: 64 << 10, ..LogConfig::default() };
    let (log_dir, snap_dir) = (Path::new("/log"), Path::new("/snap"));
    let opened = open(ShardId(0), STORE, engine, log_dir, snap_dir, config, log, super::detached(), seed).await;
    opened.expect("open the shard").start(&[]).await.expect("start the shard")
}

/// The expected state, which is kept across restarts.
#[derive(Default)]
struct Model {
    // Committed values by key and commit timestamp. `None` is a delete.
    versions: BTreeMap<Bytes, BTreeMap<u64, Option<Bytes>>>,
    /// A write that was not acknowledged.
    pending: Option<(Bytes, u64, Option<Bytes>)>,
    now: u64,
    safe_point: u64,
    runs: u64,
    /// Versions that the GC worker has deleted.
    deleted: u64,
    /// Versions that the compaction filter has dropped.
    dropped: u64,
}

struct Harness {
    seed: u64,
    sim: Sim,
    node: SimNode,
    disk: SimEngineDisk,
    engine: Option<SimEngine>,
    prng: Prng,
    bug: Option<InjectedBug>,
    model: Rc<RefCell<Model>>,
}

impl Harness {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Harness {
        let mut prng = Prng::new(seed);
        let sim = Sim::new(prng.next_u64(), SimConfig::arbitrary(&mut prng));
        let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        let model = Rc::new(RefCell::new(Model { now: 10, ..Model::default() }));
        Harness { seed, sim, node, disk: SimEngineDisk::new(), engine: None, prng, bug, model }
    }

    /// Starts the shard, runs a workload and kills the node. Only the `last` run is guaranteed to finish.
    fn run_once(&mut self, last: bool) {
        let faults = SimEngineFaults::arbitrary(&mut self.prng);
        let engine =
            SimEngine::open(&self.disk, self.prng.next_u64(), faults).expect("no other engine has the disk open");
        self.engine = Some(engine.clone());
        let finished = Rc::new(RefCell::new(false));
        let run = ShardRun {
            label: format!("seed {}", self.seed),
            engine: engine.into(),
            prng: self.prng.fork(),
            bug: self.bug,
            model: self.model.clone(),
            shard: None,
        };
        let done = finished.clone();
        self.sim.spawn_on(self.node, async move {
            run.run(last).await;
            *done.borrow_mut() = true;
        });
        // All other runs crash at a random time.
        let duration = if last { LIMIT } else { Duration::from_millis(self.prng.range(20, 3000)) };
        self.sim.run_until(duration, || *finished.borrow());
        assert!(!last || *finished.borrow(), "seed {}: the last run hangs", self.seed);
        let engine_handle = self.engine.take().expect("just opened");
        self.model.borrow_mut().dropped += Engine::Sim(engine_handle.clone()).gc_context().dropped_total();
        self.sim.kill(self.node);
        engine_handle.kill();
        self.sim.run_for(Duration::from_millis(100));
    }
}

/// One run of the shard, from its start to a crash.
struct ShardRun {
    label: String,
    engine: Engine,
    prng: Prng,
    bug: Option<InjectedBug>,
    model: Rc<RefCell<Model>>,
    shard: Option<Rc<Shard>>,
}

impl ShardRun {
    async fn run(mut self, last: bool) {
        let config = ShardConfig {
            testing: shard::TestConfig { injected_bug: self.bug, ..Default::default() },
            flush_at_bytes: 64 << 10,
            gc: GcConfig { bytes_per_second: 0, ..GcConfig::default() },
            ..ShardConfig::default()
        };
        let shard = start(self.engine.clone(), config, self.prng.next_u64()).await;
        self.shard = Some(shard.clone());
        if shard.region_by_id(REGION).is_none() {
            shard::lifecycle::create_peer(&shard, region()).await.expect("create the region");
        }
        while shard.region(&context()).is_err() {
            executor::sleep(Duration::from_millis(5)).await;
        }
        self.model.borrow_mut().runs += 1;
        self.resolve_pending_write();
        self.check_all();
        shard::gc::raise_safe_point(&shard, self.model.borrow().safe_point);
        for _ in 0..if last { 20 } else { 400 } {
            match self.prng.below(8) {
                0..=4 => self.write(&shard).await,
                5 if self.prng.one_in(4) => {
                    let ts = {
                        let mut model = self.model.borrow_mut();
                        model.safe_point = self.prng.range(model.safe_point, model.now + 1);
                        model.safe_point
                    };
                    shard::gc::raise_safe_point(&shard, ts);
                }
                6 => executor::sleep(Duration::from_millis(self.prng.below(40))).await,
                _ => self.check_random_read(),
            }
        }
        self.model.borrow_mut().deleted += shard.ctx.metrics.gc_deleted_total.get();
        if last {
            self.wait_until_clean(&shard).await;
        }
        self.check_all();
    }

    /// Writes the result of a single-key transaction, committed or rolled back, in one Raft entry.
    async fn write(&mut self, shard: &Rc<Shard>) {
        let name = Bytes::from(format!("key-{:02}", self.prng.below(KEYS)));
        let encoded = key::encode(&name);
        let (start_ts, commit_ts) = {
            let mut model = self.model.borrow_mut();
            model.now += 2;
            (model.now - 1, model.now)
        };
        let kind = [WriteKind::Put, WriteKind::Put, WriteKind::Delete, WriteKind::Rollback, WriteKind::Lock]
            [self.prng.below(5) as usize];
        let long = self.prng.one_in(3);
        let value = Bytes::from(format!("{start_ts} ").repeat(if long { 100 } else { 1 }));
        let short = (kind == WriteKind::Put && !long).then(|| value.clone());
        let record = WriteRecord::new(kind, TimeStamp(start_ts), short);
        let record_ts = if kind == WriteKind::Rollback { start_ts } else { commit_ts };
        let put = |cf, ts, value| Modify::Put { cf, key: key::versioned(&encoded, TimeStamp(ts)), value };
        let mut changes = vec![put(Cf::Write, record_ts, record.encode())];
        if record.has_long_value() {
            changes.push(put(Cf::Default, start_ts, value.clone()));
        }
        if kind.is_data() {
            let new_value = (kind == WriteKind::Put).then_some(value);
            self.model.borrow_mut().pending = Some((name, commit_ts, new_value));
        }
        shard.write(&context(), changes, true, None).await.expect("the peer is the leader");
        let mut model = self.model.borrow_mut();
        if let Some((name, commit_ts, new_value)) = model.pending.take() {
            model.versions.entry(name).or_default().insert(commit_ts, new_value);
        }
    }

    /// Determines whether the previous run's unacknowledged write took effect, and updates the model.
    fn resolve_pending_write(&self) {
        let mut model = self.model.borrow_mut();
        let Some((name, commit_ts, new_value)) = model.pending.take() else { return };
        let write_key = base::keys::data_key(&key::versioned(&key::encode(&name), TimeStamp(commit_ts)));
        if self.engine.get(Cf::Write, &write_key, Tier::Disk).expect("readable").is_some() {
            model.versions.entry(name).or_default().insert(commit_ts, new_value);
        }
    }

    fn check_random_read(&mut self) {
        let name = Bytes::from(format!("key-{:02}", self.prng.below(KEYS)));
        let ts = {
            let model = self.model.borrow();
            self.prng.range(model.safe_point, model.now + 2)
        };
        self.check(&name, ts);
    }

    fn check_all(&self) {
        let (safe_point, now) = (self.model.borrow().safe_point, self.model.borrow().now);
        for number in 0..KEYS {
            let name = Bytes::from(format!("key-{number:02}"));
            (safe_point..=now + 1).step_by(7).chain([safe_point, now, u64::MAX]).for_each(|ts| self.check(&name, ts));
        }
    }

    fn check(&self, name: &Bytes, ts: u64) {
        let view = RegionView::new(self.engine.snapshot(), Tier::Disk, Bytes::new(), Bytes::new());
        let options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
        let found = get(&Reader::new(&view), name, &options).expect("readable");
        let model = self.model.borrow();
        let versions = model.versions.get(name);
        let newest = versions.and_then(|versions| versions.range(..=ts).next_back());
        let expected = newest.and_then(|(_, value)| value.clone());
        assert_eq!(found, expected, "{}: {name:?} at {ts}, safe point {}", self.label, model.safe_point);
    }

    /// Raises the safe point to the present and waits until all garbage is collected.
    async fn wait_until_clean(&self, shard: &Rc<Shard>) {
        let safe_point = {
            let mut model = self.model.borrow_mut();
            model.safe_point = model.now;
            model.now
        };
        shard::gc::raise_safe_point(shard, safe_point);
        let started = executor::now();
        loop {
            let all = stored_data(&self.engine, b"z", b"{").expect("readable");
            if all == live_data(&self.engine, b"z", b"{", safe_point).expect("readable") {
                return;
            }
            assert!(executor::now().since(started) < LIMIT / 2, "{}: garbage was not collected", self.label);
            executor::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Runs the shard six times. Returns the numbers of versions removed by the GC worker and by the compaction filter.
fn run_scenario(seed: u64, bug: Option<InjectedBug>) -> (u64, u64) {
    let mut harness = Harness::new(seed, bug);
    for _ in 0..5 {
        harness.run_once(false);
    }
    harness.run_once(true);
    let model = harness.model.borrow();
    assert!(model.runs > 1, "seed {seed}: only {} runs", model.runs);
    (model.deleted, model.dropped)
}

#[test]
fn gc_keeps_visible_versions_and_eventually_removes_garbage() {
    let (mut deleted, mut dropped) = (0, 0);
    for seed in 0..60 {
        let (by_shard, by_engine) = run_scenario(seed, None);
        deleted += by_shard;
        dropped += by_engine;
    }
    println!("{deleted} removed, {dropped} dropped");
    assert!(deleted > 1000 && dropped > 100);
}

#[test]
fn injected_bug_that_drops_live_versions_is_caught() {
    let found = (0..10).filter(|seed| {
        let scenario = std::panic::AssertUnwindSafe(|| run_scenario(*seed, Some(InjectedBug::GcIgnoresSafePoint)));
        std::panic::catch_unwind(scenario).is_err()
    });
    let found = found.count();
    assert!(found >= 8, "only {found} of 10");
}

#[test]
fn region_whose_reads_skip_the_most_versions_is_collected_first() {
    const NAMES: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
    let scenario = async |read_region: usize| {
        let engine = SimEngine::open(&SimEngineDisk::new(), 1, SimEngineFaults::default())
            .map(Engine::Sim)
            .expect("no other engine has the disk open");
        let shard = start(engine.clone(), ShardConfig::default(), 1).await;
        let write_key = |index: usize, ts| key::versioned(&key::encode(NAMES[index]), TimeStamp(ts));
        for index in 0..3 {
            let (id, start_key, end_key) =
                (10 + index as u64, key::encode(NAMES[index]), key::encode(NAMES[index + 1]));
            shard::lifecycle::create_peer(&shard, metapb::Region { id, start_key, end_key, ..region() })
                .await
                .expect("create the region");
            executor::sleep(Duration::from_secs(1)).await;
            let record = |ts| WriteRecord::new(WriteKind::Put, TimeStamp(ts - 1), Some("v".into())).encode();
            let versions =
                [10, 20].map(|ts| Modify::Put { cf: Cf::Write, key: write_key(index, ts), value: record(ts) });
            let context = kvrpcpb::Context { region_id: id, ..context() };
            shard.write(&context, versions.into(), true, None).await.expect("the peer is the leader");
        }
        shard::gc::record_scan(&shard, RegionId(10 + read_region as u64), 100, 1);
        shard::gc::raise_safe_point(&shard, 30);
        while shard.ctx.metrics.gc_deleted_total.get() == 0 {
            executor::sleep(Duration::from_micros(1)).await;
        }
        let is_gone = |index: &usize| {
            engine.get(Cf::Write, &base::keys::data_key(&write_key(*index, 10)), Tier::Disk) == Ok(None)
        };
        (0..3).filter(is_gone).collect::<Vec<_>>()
    };
    for read_region in 0..3 {
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        assert_eq!(sim.block_on(node, async move { scenario(read_region).await }, LIMIT), Some(vec![read_region]));
    }
}
