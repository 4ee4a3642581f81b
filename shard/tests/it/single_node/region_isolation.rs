//! Isolation within a shard: an ingest blocks only its own region, and each keyspace has its own safe point.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use engine::{EncodedBatch, Engine, EngineError, EngineHook, SafePoints, WriteError, WriteMode};
use executor::Class;
use executor::sim::{Sim, SimConfig};
use mvcc::raw::RawMode;
use mvcc::txn::key;
use mvcc::{Cf, Modify};
use proto::{kvrpcpb, metapb};
use shard::{ApplyingRecord, PeerRecord};
use shard::{Shard, ShardConfig, stored_data};

use super::gc::{context, region, start};

const SECOND: Duration = Duration::from_secs(1);

fn sim_engine() -> Engine {
    SimEngine::open(&SimEngineDisk::new(), 1, SimEngineFaults::default())
        .expect("no other engine has the disk open")
        .into()
}

fn run(test: impl Future<Output = ()> + 'static) {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    assert_eq!(sim.block_on(node, test, 120 * SECOND), Some(()), "the test timed out");
}

async fn create(shard: &Shard, id: u64, start_key: Bytes, end_key: Bytes) {
    shard::lifecycle::create_peer(shard, metapb::Region { id, start_key, end_key, ..region() })
        .await
        .expect("create the region");
    executor::sleep(SECOND).await;
}

async fn put(shard: &Shard, region_id: u64, key: Bytes, value: Bytes) {
    let changes = vec![Modify::Put { cf: Cf::Default, key, value }];
    shard
        .write(&kvrpcpb::Context { region_id, ..context() }, changes, true, None)
        .await
        .expect("the peer is the leader");
}

/// An engine that runs out of space after a number of flushes and ingests.
struct Limited {
    engine: Engine,
    left: AtomicU32,
}

impl EngineHook for Limited {
    fn engine(&self) -> Engine {
        self.engine.clone()
    }

    fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError> {
        self.engine.write(batch, mode)
    }

    fn before_durable_change(&self) -> Result<(), EngineError> {
        let taken = self.left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        taken.map(drop).map_err(|_| EngineError::NoSpace("injected by the test".into()))
    }
}

#[test]
fn other_regions_are_written_while_a_snapshot_is_ingested() {
    run(async {
        let limited = Arc::new(Limited { engine: sim_engine(), left: AtomicU32::new(u32::MAX) });
        let engine = Engine::Hooked(limited.clone());
        let shard = start(engine.clone(), ShardConfig::default(), 1).await;
        create(&shard, 10, "a".into(), "b".into()).await;
        let entries = [(Bytes::from("zc"), Bytes::from("ingested"))];
        engine.build_sst(Cf::Default, Path::new("/snap/1.default"), entries).expect("built");
        let arriving = metapb::Region { id: 11, start_key: "b".into(), ..region() };
        let peer_record = PeerRecord {
            region: Some(arriving),
            peer_id: 3,
            term: 6,
            applied_index: 9,
            applied_term: 6,
            ..Default::default()
        };
        let record = ApplyingRecord { peer: Some(peer_record), files: vec!["1.default".into()], pairs: Vec::new() };
        // The flush before the record succeeds, and the ingest then waits.
        limited.left.store(1, Ordering::Relaxed);
        let ingesting = shard.clone();
        let ingest = executor::spawn_local(Class::Background, async move {
            shard::snapshot::install_snapshot(&ingesting, record).await
        });
        executor::sleep(SECOND).await;
        put(&shard, 10, "a".into(), "written".into()).await;
        assert!(!ingest.is_done());
        limited.left.store(u32::MAX, Ordering::Relaxed);
        assert_eq!(ingest.await, Ok(()));
        let values: Vec<Bytes> =
            stored_data(&engine, b"z", b"{").expect("readable").into_iter().map(|pair| pair.2).collect();
        assert_eq!(values, ["written", "ingested"]);
    });
}

#[test]
fn raw_versions_are_collected_at_their_keyspace_safe_point() {
    run(async {
        let engine = sim_engine();
        let shard = start(engine.clone(), ShardConfig { versioned_raw_keys: true, ..ShardConfig::default() }, 1).await;
        for id in 0..3_u8 {
            let (region, name) = (10 + u64::from(id), [b'r', 0, 0, id, b'k']);
            create(&shard, region, key::encode(&name[..4]), key::encode(&[b'r', 0, 0, id + 1])).await;
            let value = RawMode::V2.encode_value(&"v".into(), 0);
            for (ts, value) in [(10, value.clone()), (20, value), (30, RawMode::tombstone())] {
                put(&shard, region, RawMode::V2.encode_key(&name, ts), value).await;
            }
        }
        let left = || {
            [0, 1, 2].map(|id| {
                stored_data(&engine, &[b'z', b'r', 0, 0, id], &[b'z', b'r', 0, 0, id + 1]).expect("readable").len()
            })
        };
        shard::gc::raise_safe_point(&shard, SafePoints { cluster: 25, keyspaces: [(1, 0), (2, 30)].into() });
        executor::sleep(10 * SECOND).await;
        assert_eq!(left(), [2, 3, 0]);
        shard::gc::raise_safe_point(&shard, SafePoints { cluster: 30, keyspaces: [(1, 19), (2, 30)].into() });
        executor::sleep(10 * SECOND).await;
        assert_eq!(left(), [0, 3, 0]);
    });
}
