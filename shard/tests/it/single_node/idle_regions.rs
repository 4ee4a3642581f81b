//! Ten thousand idle regions and one hot region: the Raft log stays small, replay after a restart stays within its cap,
//! no idle peer loses its hard state, and periodic work skips the idle peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, RegionId, ShardId, StoreId};
use bytes::Bytes;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use executor::LogSync;
use executor::sim::{Sim, SimConfig, SimDisk, SimNode};
use futures_util::future::join_all;
use mvcc::{Cf, Modify};
use proto::{kvrpcpb, metapb, raft_cmdpb};
use raftlog::{HardState, LogConfig};
use shard::{Opened, Shard, ShardConfig, open};

const REGIONS: u64 = 10_000;
const CAP: u64 = 4 << 20;
/// Length of a hot value.
const VALUE: usize = 16 << 10;
const LOG: &str = "/data/log";
const LIMIT: Duration = Duration::from_secs(3600);

struct Machine {
    sim: Sim,
    node: SimNode,
    disk: SimEngineDisk,
    engine: Option<SimEngine>,
}

impl Machine {
    /// Opens the shard, and recovers it after a crash.
    fn open(&mut self) -> Opened {
        let engine =
            SimEngine::open(&self.disk, 1, SimEngineFaults::default()).expect("no other engine has the disk open");
        self.engine = Some(engine.clone());
        let config = ShardConfig { replay_cap_bytes: CAP, flush_at_bytes: CAP / 2, ..ShardConfig::default() };
        let log = LogConfig {
            segment_bytes: 256 << 10,
            replay_cap_bytes: CAP,
            sync: Some(LogSync::Fdatasync),
            ..LogConfig::default()
        };
        let opening = async move {
            let (log_dir, snap_dir) = (Path::new(LOG), Path::new("/data/snap"));
            open(ShardId(0), StoreId(1), engine.into(), log_dir, snap_dir, config, log, super::detached(), 1).await
        };
        let opened = self.sim.block_on(self.node, opening, LIMIT).expect("in time").expect("open the shard");
        assert_eq!(opened.corruption, None);
        opened
    }

    fn run<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        self.sim.block_on(self.node, work, LIMIT).expect("in time")
    }

    fn start(&self, opened: Opened) -> Rc<Shard> {
        let shard = self.run(async move { opened.start(&[]).await.expect("start the shard") });
        let serving = shard.clone();
        self.run(async move {
            while regions(&serving).iter().any(|region| !serves(&serving, region)) {
                executor::sleep(Duration::from_millis(20)).await;
            }
        });
        shard
    }

    fn lose_power(&mut self) {
        self.sim.kill(self.node);
        self.engine.take().expect("the engine is open").kill();
    }
}

fn context(region: &metapb::Region) -> kvrpcpb::Context {
    let peer = region.peers.first().copied();
    kvrpcpb::Context { region_id: region.id, region_epoch: region.region_epoch, peer, ..Default::default() }
}

fn serves(shard: &Shard, region: &metapb::Region) -> bool {
    shard.region(&context(region)).is_ok()
}

fn regions(shard: &Shard) -> Vec<metapb::Region> {
    let described = shard::status::describe(shard, CoreId(0)).regions;
    let metas = described.iter().map(|region| shard.region_by_id(RegionId(region.id)).expect("the region exists"));
    metas.map(|meta| (*meta).clone()).collect()
}

fn states(shard: &Shard) -> BTreeMap<u64, HardState> {
    let described = shard::status::describe(shard, CoreId(0)).regions;
    described
        .iter()
        .map(|r| (r.id, shard::status::hard_state(shard, RegionId(r.id)).expect("the region exists")))
        .collect()
}

/// Returns the term and vote of each region.
fn terms_and_votes(states: &BTreeMap<u64, HardState>) -> BTreeMap<u64, (u64, u64)> {
    states.iter().map(|(region, state)| (*region, (state.term, state.vote))).collect()
}

fn first_region() -> metapb::Region {
    metapb::Region {
        id: 1,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![metapb::Peer { id: 1, store_id: 1, ..Default::default() }],
        ..Default::default()
    }
}

/// Splits the last region, which keeps id 1, at a hundred keys at a time until there are [`REGIONS`] regions.
async fn split_all(shard: Rc<Shard>) {
    shard::lifecycle::create_peer(&shard, first_region()).await.expect("created");
    let mut next = 2;
    while next <= REGIONS {
        let last = shard.region_by_id(RegionId(1)).expect("the region exists");
        let ids = next..(next + 100).min(REGIONS + 1);
        let requests = ids.clone().map(|id| raft_cmdpb::SplitRequest {
            split_key: format!("{id:08}").into_bytes().into(),
            new_region_id: id,
            new_peer_ids: vec![id],
            ..Default::default()
        });
        match shard::admin::propose_split(&shard, &last, requests.collect()).await {
            Ok(_) => next = ids.end,
            // The peer is not the leader yet.
            Err(_) => executor::sleep(Duration::from_millis(1)).await,
        }
    }
}

fn put(region: &metapb::Region, key: &[u8], value: Vec<u8>) -> Modify {
    let key = [region.start_key.as_ref(), b"\0", key].concat();
    Modify::Put { cf: Cf::Default, key: key.into(), value: value.into() }
}

async fn write_each_once(shard: Rc<Shard>) {
    for chunk in regions(&shard).chunks(500) {
        let writes = chunk.iter().map(|region| {
            let (shard, context, change) = (shard.clone(), context(region), put(region, b"k", vec![7; 20]));
            async move { shard.write(&context, vec![change], true, None).await }
        });
        for written in join_all(writes).await {
            written.expect("written");
        }
    }
}

/// Writes ten times the replay cap to the last region. Returns the peak size of the log files.
async fn write_hot(shard: Rc<Shard>, disk: SimDisk) -> u64 {
    let hot = shard.region_by_id(RegionId(1)).expect("the region exists");
    let mut largest = 0u64;
    for round in 0..10 * CAP / VALUE as u64 / 8 {
        let writes = (0..8u8).map(|index| {
            let (shard, context) = (shard.clone(), context(&hot));
            let change = put(&hot, &[index], vec![round as u8; VALUE]);
            async move { shard.write(&context, vec![change], true, None).await }
        });
        for written in join_all(writes).await {
            written.expect("written");
        }
        let files = disk.files();
        let bytes: u64 = files.iter().filter(|(path, _)| path.starts_with(LOG)).map(|(_, bytes)| bytes).sum();
        largest = largest.max(bytes);
    }
    largest
}

#[test]
fn idle_regions_keep_their_hard_state_while_the_log_stays_small() {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let mut machine = Machine { sim, node, disk: SimEngineDisk::new(), engine: None };
    let opened = machine.open();
    let shard = machine.start(opened);
    machine.run(split_all(shard.clone()));
    machine.run({
        let shard = shard.clone();
        async move {
            while regions(&shard).iter().any(|region| !serves(&shard, region)) {
                executor::sleep(Duration::from_millis(20)).await;
            }
            write_each_once(shard).await;
            executor::sleep(Duration::from_millis(50)).await;
        }
    });
    let idle_states = states(&shard);
    assert_eq!(idle_states.len() as u64, REGIONS);
    drop(shard);
    machine.lose_power();

    // Restart with only the idle regions, as a baseline.
    let opened = machine.open();
    assert_eq!(states(&opened.shard), idle_states, "a restart changed a hard state");
    let shard = machine.start(opened);
    let disk = machine.sim.disk(machine.node);
    let largest = machine.run(write_hot(shard.clone(), disk));
    println!("the log had {largest} bytes at most");
    assert!(largest < 3 * CAP, "{largest}");
    machine.run(async { executor::sleep(Duration::from_millis(50)).await });
    let before = states(&shard);
    drop(shard);
    machine.lose_power();

    let opened = machine.open();
    println!("{} entries were replayed", opened.replayed);
    assert!(opened.replayed * VALUE as u64 <= CAP + CAP / 4, "{} entries to replay", opened.replayed);
    let after = states(&opened.shard);
    assert_eq!(terms_and_votes(&after), terms_and_votes(&before), "an idle peer lost its term or vote");
    // Recovery treats every entry that the engine has applied as committed.
    assert!(before.iter().all(|(region, state)| after[region].commit >= state.commit));
    let shard = machine.start(opened);
    machine.run(async move {
        let snapshot = shard.ctx.engine.clone();
        for region in regions(&shard) {
            let key = base::keys::data_key(&[region.start_key.as_ref(), b"\0k"].concat());
            let value = snapshot.get(Cf::Default, &key, engine::Tier::Disk);
            assert_eq!(value, Ok(Some(Bytes::from(vec![7; 20]))), "region {}", region.id);
        }
    });
}

/// Ticks the shard for `seconds`, and writes to the last region before each tick.
async fn run_one_hot_region(shard: &Rc<Shard>, seconds: u64) {
    let hot = shard.region_by_id(RegionId(1)).expect("the region exists");
    for _ in 0..seconds {
        shard.write(&context(&hot), vec![put(&hot, b"k", vec![1; 100])], true, None).await.expect("written");
        shard.tick();
        executor::sleep(Duration::from_secs(1)).await;
    }
}

#[test]
fn periodic_work_skips_hibernating_regions() {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let mut machine = Machine { sim, node, disk: SimEngineDisk::new(), engine: None };
    let opened = machine.open();
    let shard = machine.start(opened);
    machine.run(split_all(shard.clone()));
    machine.run(async move {
        run_one_hot_region(&shard, 120).await;
        let before = shard.ctx.metrics.checked_peers_total.get();
        run_one_hot_region(&shard, 60).await;
        let checked = shard.ctx.metrics.checked_peers_total.get() - before;
        assert!((1..200).contains(&checked), "{checked} visits to peers whose splits are not flushed");

        shard::gc::raise_safe_point(&shard, 1);
        for _ in 0..2 {
            run_one_hot_region(&shard, 60).await;
            shard.flush().await.expect("flushed");
            shard::status::regions_to_report(&shard, Duration::from_secs(10)).await;
        }
        let metrics = &shard.ctx.metrics;
        assert_eq!((metrics.awake_peers.get(), metrics.gc_regions_total.get()), (1, REGIONS));

        let (before, mut reported) = (metrics.checked_peers_total.get(), BTreeSet::new());
        for _ in 0..10 {
            run_one_hot_region(&shard, 10).await;
            shard.flush().await.expect("flushed");
            let regions = shard::status::regions_to_report(&shard, Duration::from_secs(10)).await;
            assert!(regions.len() as u64 <= REGIONS / 9 && regions.contains(&RegionId(1)), "{}", regions.len());
            reported.extend(regions);
        }
        assert_eq!(reported.len() as u64, REGIONS, "every region is reported in ten rounds");
        let checked = metrics.checked_peers_total.get() - before;
        assert!((1..200).contains(&checked), "{checked} visits to peers");

        reported.clear();
        for _ in 0..4 {
            reported.extend(shard::status::regions_to_report(&shard, Duration::from_secs(60)).await);
        }
        assert_eq!(reported.len() as u64, REGIONS, "every region is reported before PD counts it as leaderless");
    });
}
