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

#[test]
fn a_large_region_of_unknown_garbage_is_swept_only_if_its_properties_show_some() {
    for versions in [1, 3] {
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        let engine = SimEngine::open(&SimEngineDisk::new(), 1, Default::default()).expect("open the engine");
        let run = async move {
            let shard = start(engine.into(), ShardConfig { sampled_region_bytes: 1000, ..Default::default() }, 1).await;
            shard::lifecycle::create_peer(&shard, region()).await.expect("create the peer");
            executor::sleep(Duration::from_secs(3)).await;
            for ts in (1..=versions).map(TimeStamp) {
                let value = WriteRecord::new(WriteKind::Put, ts, Some(vec![0; 100].into())).encode();
                let put = |row| Modify::Put {
                    cf: Cf::Write,
                    key: key::versioned(&key::encode(&[row]), ts),
                    value: value.clone(),
                };
                shard.write(&context(), (0..100).map(put).collect(), true, None).await.expect("write");
            }
            shard::gc::raise_safe_point(&shard, 10);
            executor::sleep(Duration::from_secs(20)).await;
            (shard.ctx.metrics.gc_regions_total.get(), shard.ctx.metrics.gc_deleted_total.get())
        };
        let swept = sim.block_on(node, run, Duration::from_secs(60)).expect("no timeout");
        assert_eq!(swept, if versions == 1 { (0, 0) } else { (1, 200) });
    }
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
