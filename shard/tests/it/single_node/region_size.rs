//! A region's estimates of its size and garbage.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use base::CoreId;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use executor::sim::{Sim, SimConfig};
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Modify};
use shard::ShardConfig;

use super::gc::{context, region, start};

async fn write_and_check_sizes(engine: SimEngine, seed: u64) {
    let mut config = ShardConfig::default();
    config.maintenance.check_interval = Duration::from_millis(1);
    let shard = start(engine.into(), config, seed).await;
    shard::lifecycle::create_peer(&shard, region()).await.expect("create the peer");
    while shard.region(&context()).is_err() {
        executor::sleep(Duration::from_millis(20)).await;
    }
    let mut written = 0;
    // Each write doubles the size, which makes a scan due.
    for number in 8..16u8 {
        let value = vec![number; 1 << number];
        written += value.len() as u64;
        let put = Modify::Put { cf: Cf::Default, key: vec![number].into(), value: value.into() };
        shard.write(&context(), vec![put], true, None).await.expect("write");
        executor::sleep(Duration::from_millis(100)).await;
        let size = shard::status::describe(&shard, CoreId(0)).regions[0].approximate_bytes;
        assert!(size.abs_diff(written) <= written / 16, "seed {seed}: the size is {size} after writing {written}");
    }
}

#[test]
fn a_scan_during_a_write_stall_loses_no_bytes() {
    for seed in 0..20 {
        let sim = Sim::new(seed, SimConfig::default());
        let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        let faults = SimEngineFaults { incomplete_one_in: 2, ..SimEngineFaults::default() };
        let engine = SimEngine::open(&SimEngineDisk::new(), seed, faults).expect("open the engine");
        sim.block_on(node, write_and_check_sizes(engine, seed), Duration::from_secs(60)).expect("no timeout");
    }
}

/// A region of unknown garbage has 5,000 small rows, and `versions` of one row of `bytes`. Returns its sweeps and the
/// deleted versions soon after the safe point has passed, and after several intervals of the patrol.
fn collect_skewed_region(versions: u64, bytes: usize) -> [(u64, u64); 2] {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let engine = SimEngine::open(&SimEngineDisk::new(), 1, Default::default()).expect("open the engine");
    let version = |row: u16, ts: u64, bytes: usize| {
        let (key, value) = (key::versioned(&key::encode(&row.to_be_bytes()), TimeStamp(ts)), vec![0; bytes]);
        let is_inline = bytes <= 4096;
        let record = WriteRecord::new(WriteKind::Put, TimeStamp(ts), is_inline.then(|| value.clone().into()));
        let long = (!is_inline).then(|| Modify::Put { cf: Cf::Default, key: key.clone(), value: value.into() });
        long.into_iter().chain([Modify::Put { cf: Cf::Write, key, value: record.encode() }])
    };
    let run = async move {
        let mut config = ShardConfig { sampled_region_bytes: 1000, ..Default::default() };
        config.gc.patrol_interval = Duration::from_secs(60);
        let shard = start(engine.into(), config, 1).await;
        shard::lifecycle::create_peer(&shard, region()).await.expect("create the peer");
        executor::sleep(Duration::from_secs(3)).await;
        let small = (1..=5000).flat_map(|row| version(row, 1, 250));
        let changes = small.chain((1..=versions).flat_map(|ts| version(0, ts, bytes))).collect();
        shard.write(&context(), changes, true, None).await.expect("write");
        shard::gc::raise_safe_point(&shard, 1000);
        let counts_after = async |seconds| {
            executor::sleep(Duration::from_secs(seconds)).await;
            (shard.ctx.metrics.gc_regions_total.get(), shard.ctx.metrics.gc_deleted_total.get())
        };
        [counts_after(20).await, counts_after(200).await]
    };
    sim.block_on(node, run, Duration::from_secs(600)).expect("no timeout")
}

#[test]
fn a_few_large_old_records_make_a_region_due() {
    assert_eq!(collect_skewed_region(301, 4000), [(1, 300); 2]);
}

#[test]
fn a_region_whose_estimate_shows_little_garbage_is_swept_once_and_late() {
    assert_eq!(collect_skewed_region(1, 100), [(0, 0), (1, 0)]);
    assert_eq!(collect_skewed_region(21, 100_000), [(0, 0), (1, 20)]);
}

#[test]
fn the_size_falls_after_a_compaction_has_collected_the_garbage() {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let engine = SimEngine::open(&SimEngineDisk::new(), 1, Default::default()).expect("open the engine");
    let run = async move {
        let shard = start(engine.into(), ShardConfig::default(), 1).await;
        shard::lifecycle::create_peer(&shard, region()).await.expect("create the peer");
        executor::sleep(Duration::from_secs(3)).await;
        for ts in (1..=1000).map(TimeStamp) {
            let value = WriteRecord::new(WriteKind::Put, ts, Some(vec![0; 4000].into())).encode();
            let put = Modify::Put { cf: Cf::Write, key: key::versioned(&key::encode(b"k"), ts), value };
            shard.write(&context(), vec![put], true, None).await.expect("write");
        }
        executor::sleep(Duration::from_secs(100)).await;
        shard::gc::raise_safe_point(&shard, 2000);
        shard.ctx.engine.compact(Cf::Write, b"", b"").expect("compact");
        executor::sleep(Duration::from_secs(100)).await;
        assert_eq!(shard.ctx.metrics.gc_deleted_total.get(), 0);
        shard::status::describe(&shard, CoreId(0)).regions[0].approximate_bytes
    };
    let size = sim.block_on(node, run, Duration::from_secs(600)).expect("no timeout");
    assert!(size < 5000, "{size} bytes");
}
