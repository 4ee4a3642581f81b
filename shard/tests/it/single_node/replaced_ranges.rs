//! Background tasks whose range is replaced while they wait.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{CoreId, RegionId, ShardId, StoreId, TokenBucket};
use bytes::Bytes;
use engine::SafePoints;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use executor::Class;
use executor::sim::{Sim, SimConfig};
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Horizon, Modify};
use proto::raft_serverpb::KeyValue;
use raftlog::LogConfig;
use shard::{
    ApplyingRecord, Control, CoreHost, CoreMessage, Environment, InjectedBug, MigrationTicket, NodeResources,
    PeerRecord, RangeChange, RangePlan, Shard, ShardConfig, ShardMessage, admin, migration, stored_data,
};

use super::gc::{context, region};

const STORE: StoreId = StoreId(1);
const REGION: RegionId = RegionId(2);
const KEY: &[u8] = b"r\0\0\0key";
const SAFE_POINT: u64 = 100;
/// Long enough for several rounds of GC and of size scans.
const SETTLE: Duration = Duration::from_secs(60);

type Entry = (Cf, Bytes, Bytes);

/// One core with two shards. The first has the region.
pub(super) struct Node {
    pub(super) host: Rc<CoreHost>,
    pub(super) resources: Arc<NodeResources>,
    shard: Rc<Shard>,
}

impl Node {
    /// GC and migrations handle one entry at a time, and GC pauses after each.
    async fn start(mut config: ShardConfig) -> Node {
        (config.gc.slice_records, config.migration_chunk_bytes) = (1, 1);
        let (sender, receiver) = executor::mailbox(1024);
        let resources = NodeResources::new(TokenBucket::new(100, 1), TokenBucket::new(100, 1), Default::default());
        let mut node = super::node_shared(STORE, vec![sender]);
        Arc::get_mut(&mut node).expect("not shared yet").resources = resources.clone();
        let host = CoreHost::new(CoreId(0), node);
        for id in [ShardId(0), ShardId(1)] {
            let engine = SimEngine::open(&SimEngineDisk::new(), 1, SimEngineFaults::default()).expect("an engine");
            let [log_dir, snap_dir] = ["log", "snap"].map(|name| PathBuf::from(format!("/{name}-{id}")));
            let log = LogConfig { segment_bytes: 64 << 10, ..LogConfig::default() };
            let environment = Environment { resources: resources.clone(), ..super::detached() };
            let opened =
                shard::open(id, STORE, engine.into(), &log_dir, &snap_dir, config.clone(), log, environment, 1);
            host.add_shard(opened.await.expect("open the shard").start(&[]).await.expect("start the shard"));
        }
        let core = host.clone();
        let mailbox = host.clone().run_mailbox(receiver, move |message| dispatch(&core, message));
        executor::spawn_local(Class::Foreground, mailbox);
        let shard = host.shard(ShardId(0)).expect("just added");
        shard::lifecycle::create_peer(&shard, region()).await.expect("create the peer");
        executor::sleep(Duration::from_secs(1)).await;
        Node { host, resources, shard }
    }

    async fn write(&self, entries: &[Entry]) {
        let puts = entries.iter().cloned().map(|(cf, key, value)| Modify::Put { cf, key, value }).collect();
        self.shard.write(&context(), puts, true, None).await.expect("write");
    }

    /// Writes `entries`, and returns in the pause after GC has deleted one of them.
    async fn start_sweep(&self, entries: &[Entry]) {
        self.write(entries).await;
        shard::gc::raise_safe_point(&self.shard, SAFE_POINT);
        // The deletion mark is counted first, although it is removed last.
        while self.shard.ctx.metrics.gc_deleted_total.get() < 2 {
            executor::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn install_snapshot(&self, entries: &[Entry]) {
        let pair = |(cf, key, value): &Entry| KeyValue {
            key: [&[cf.index() as u8][..], &base::keys::data_key(key)].concat().into(),
            value: value.clone(),
        };
        let peer = PeerRecord {
            region: Some(region()),
            peer_id: 3,
            term: 9,
            applied_index: 99,
            applied_term: 9,
            ..Default::default()
        };
        let record = ApplyingRecord { peer: Some(peer), files: Vec::new(), pairs: entries.iter().map(pair).collect() };
        shard::snapshot::install_snapshot(&self.shard, record).await.expect("install the snapshot");
    }

    async fn destroy(&self) {
        admin::destroy_on_node(&self.host, "a".into(), "z".into(), async { None }).await.expect("destroy the range");
    }

    async fn migrate(&self) -> bool {
        let ticket = MigrationTicket { region: REGION, source: ShardId(0), target: ShardId(1), migration_number: 1 };
        migration::migrate(&self.host, &ticket, true).await.is_ok()
    }

    /// Returns the number of entries in both shards, once the background tasks are done.
    async fn remaining_entries(&self) -> usize {
        executor::sleep(SETTLE).await;
        self.host.shards().iter().map(|shard| stored_data(&shard.ctx.engine, b"z", b"{").expect("readable").len()).sum()
    }
}

pub(super) fn dispatch(host: &Rc<CoreHost>, message: CoreMessage) {
    let CoreMessage::Control(control) = message else { return };
    match *control {
        Control::Call(call) => call(host),
        Control::Migration(message) => migration::handle(host, message),
        Control::Shard(ShardMessage::DestroyRange { start, end, reply, .. }) => {
            admin::start_destroy_range(host, (start, end), 1, reply)
        }
        _ => {}
    }
}

pub(super) fn run<T: 'static>(seed: u64, config: ShardConfig, scenario: impl AsyncFnOnce(Node) -> T + 'static) -> T {
    let sim = Sim::new(seed, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    sim.block_on(node, async move { scenario(Node::start(config).await).await }, 10 * SETTLE).expect("no timeout")
}

/// Returns nine versions of one key, oldest first. The last is a deletion.
fn deleted_key(is_raw: bool) -> Vec<Entry> {
    let version = |number: u64| {
        let (stored, start_ts) =
            (key::versioned(&key::encode(KEY), TimeStamp(10 * number)), TimeStamp(10 * number - 1));
        match (is_raw, number == 9) {
            // A raw value of API V2 ends in its flags.
            (true, false) => (Cf::Default, stored, Bytes::from_static(b"v\0")),
            (true, true) => (Cf::Default, stored, Bytes::from_static(b"\x02")),
            (false, false) => {
                (Cf::Write, stored, WriteRecord::new(WriteKind::Put, start_ts, Some("v".into())).encode())
            }
            (false, true) => (Cf::Write, stored, WriteRecord::new(WriteKind::Delete, start_ts, None).encode()),
        }
    };
    (1..=9).map(version).collect()
}

/// Runs `change` during the sweep of a deleted key, transactional and raw. Returns the entries that remain of each.
fn during_sweep(
    injected_bug: Option<InjectedBug>,
    change: impl AsyncFnOnce(&Node, &[Entry]) + Copy + 'static,
) -> [usize; 2] {
    [false, true].map(|is_raw| {
        let testing = shard::TestConfig { injected_bug, ..Default::default() };
        run(1, ShardConfig { testing, versioned_raw_keys: is_raw, ..ShardConfig::default() }, async move |node| {
            let entries = deleted_key(is_raw);
            node.start_sweep(&entries).await;
            change(&node, &entries).await;
            node.remaining_entries().await
        })
    })
}

#[test]
fn a_snapshot_during_a_sweep_revives_no_key() {
    let remaining = |bug| during_sweep(bug, async |node, entries| node.install_snapshot(entries).await);
    assert_eq!(remaining(None), [0, 0]);
    assert_eq!(remaining(Some(InjectedBug::GcOutlivesSnapshot)), [1, 1]);
}

#[test]
fn old_versions_that_are_written_again_during_a_sweep_revive_no_key() {
    assert_eq!(during_sweep(None, async |node, entries| node.write(entries).await), [0, 0]);
}

#[test]
fn a_restore_after_a_range_deletion_survives_a_sweep() {
    let remaining = during_sweep(None, async |node, entries| {
        let clear = Modify::DeleteRange { cf: entries[0].0, start: "a".into(), end: "z".into() };
        node.shard.write(&context(), vec![clear], true, None).await.expect("delete the range");
        node.write(&entries[..1]).await;
    });
    assert_eq!(remaining, [1, 1]);
}

#[test]
fn a_restore_after_a_destruction_survives_a_sweep() {
    let remaining = during_sweep(None, async |node, entries| {
        node.destroy().await;
        node.write(&entries[..1]).await;
    });
    assert_eq!(remaining, [1, 1]);
}

#[test]
fn a_destruction_during_a_size_scan_leaves_the_size_right() {
    base::rare::start_counting();
    for seed in 0..40 {
        let config = ShardConfig { region_max_bytes: 1, split_check_diff_bytes: 1, ..ShardConfig::default() };
        let size = run(seed, config, async |node| {
            // The write starts a scan.
            node.write(&deleted_key(false)).await;
            node.destroy().await;
            executor::sleep(SETTLE).await;
            shard::status::describe(&node.shard, CoreId(0)).regions[0].approximate_bytes
        });
        assert_eq!(size, 0, "seed {seed}");
    }
    assert!(base::rare::counts().contains_key("destruction during a size scan"));
}

#[test]
fn a_migration_brings_no_destroyed_data_back() {
    base::rare::start_counting();
    for seed in 0..40 {
        let config = ShardConfig { precopy_bytes: if seed % 2 == 0 { 0 } else { u64::MAX }, ..ShardConfig::default() };
        let remaining = run(seed, config, async move |node| {
            node.write(&deleted_key(false)).await;
            let destroy = async {
                executor::sleep(Duration::from_micros(20 * seed * seed)).await;
                node.destroy().await;
            };
            let (has_migrated, ()) = futures_util::future::join(node.migrate(), destroy).await;
            assert!(has_migrated || node.migrate().await, "seed {seed}: the region can no longer migrate");
            node.remaining_entries().await
        });
        assert_eq!(remaining, 0, "seed {seed}");
    }
    assert!(base::rare::counts().contains_key("destruction during a migration"));
}

#[test]
fn the_plan_of_a_backup_survives_only_writes() {
    run(1, ShardConfig::default(), async |node| {
        let begin = || RangePlan::for_backup(&node.shard, REGION).expect("nothing is changing");
        let plan = begin();
        node.write(&deleted_key(false)).await;
        assert_eq!(plan.run(|| ()).await, Ok(()));
        node.destroy().await;
        assert_eq!(plan.run(|| ()).await, Err(RangeChange::Destruction));
        let plan = begin();
        assert!(node.migrate().await);
        assert_eq!(plan.run(|| ()).await, Err(RangeChange::Peer));
    });
}

#[test]
fn an_import_fails_where_no_backup_waits_for_it() {
    run(1, ShardConfig::default(), async |node| {
        let puts = || deleted_key(false).into_iter().map(|(cf, key, value)| Modify::Put { cf, key, value }).collect();
        node.host.update_routes(&[(REGION, Some(ShardId(0)))]);
        let after_a_migration = async {
            assert!(node.migrate().await);
            node.host.update_routes(&[(REGION, Some(ShardId(1)))]);
            executor::sleep(Duration::from_secs(1)).await;
            SAFE_POINT
        };
        let refused = shard::import::write_versions(&node.host, context(), puts(), after_a_migration).await;
        assert_eq!(refused, Err(RangeChange::Peer.into()));
        assert_eq!(node.remaining_entries().await, 0);
        assert_eq!(shard::import::write_versions(&node.host, context(), puts(), async { SAFE_POINT }).await, Ok(()));
    });
}

#[test]
fn a_migration_keeps_the_horizons_of_keyspaces_apart() {
    let horizons = run(1, ShardConfig::default(), async |node| {
        let bound = |id: u8| key::encode(&[b'x', 0, 0, id]);
        shard::gc::raise_safe_point(&node.shard, SafePoints { cluster: 0, keyspaces: [(1, 50), (2, 5)].into() });
        let raised = [(bound(1), bound(2), Horizon { read_ts: 50, write_ts: 50 })];
        node.shard.ctx.engine.gc_context().horizons().raise(&raised).expect("raised");
        assert!(node.migrate().await);
        let target = node.host.shard(ShardId(1)).expect("the target").ctx.engine.gc_context();
        [0, 1, 2].map(|id| target.horizons().max_in_range(&bound(id), &bound(id + 1)).read_ts)
    });
    assert_eq!(horizons, [0, 50, 0]);
}
