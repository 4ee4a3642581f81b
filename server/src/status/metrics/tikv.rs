//! The node's metrics that have TiKV's names.
//!
//! TiKV's alerts and deployment tools expect one series per node, so the shares of the cores and shards are added up.

use std::collections::BTreeMap;

use base::metrics::{Family, Samples, Value};
use diagnostics::process::memory_quota_bytes;
use shard::status::{TIKV_METRICS, engine_stats};
use shard::{CoreHost, Load, Shard};

use crate::coordinator::Coordinator;

base::metrics! {
    const QUOTA("tikv_server_", []) = |_: ()| {
        Gauge cpu_cores_quota "The number of cores, from which TiDB's `CALIBRATE RESOURCE` estimates capacity."
            = executor::cores() as u64;
        Gauge memory_quota_bytes "The machine's memory, or the cgroup's limit if that is lower." = memory_quota_bytes();
    }
}

base::metrics! {
    const STORE("tikv_", []) = |coordinator: Coordinator| {
        Gauge store_size_bytes["type"] "The store's `capacity`, and its `available` and `used` bytes." = store_sizes(coordinator);
        Gauge raftstore_snapshot_traffic_total["type"] "Snapshots that the node is `receiving` or installing."
            = Samples::labelled([(["receiving"], coordinator.regions.receiving_snapshot_count().into())]);
        Counter pd_heartbeat_message_total["type"] "PD's responses to region heartbeats."
            = Samples::labelled(coordinator.pd_metrics.tikv_responses());
    }
}

base::metrics! {
    /// What all shards share, so that only one may report it.
    const SHARED("tikv_", []) = |shard: Shard| {
        Gauge engine_block_cache_size_bytes["db", "cf"] "Bytes in the block cache, which `all` CFs share."
            = Samples::labelled([(["kv", "all"], engine_stats(shard).block_cache_bytes)]);
        Gauge gcworker_autogc_safe_point "The GC safe point, as a TSO timestamp." = shard.ctx.engine.gc_context().safe_point();
    }
}

base::metrics! {
    const FLOW("tikv_engine_", []) = |load: Load| {
        Counter flow_bytes["db", "type"]
            "Bytes and keys that requests have read and written. `wal_file_bytes` is the Raft log, the engine's only WAL."
            = Samples::labelled([
                (["kv", "bytes_read"], load.read_bytes),
                (["kv", "keys_read"], load.read_keys),
                (["kv", "bytes_written"], load.written_bytes),
                (["kv", "keys_written"], load.written_keys),
                (["kv", "wal_file_bytes"], executor::metrics().log_bytes_total.get()),
            ]);
    }
}

fn store_sizes(coordinator: &Coordinator) -> Samples {
    let (Some(disk), Ok(host)) = (coordinator.disk.get(), coordinator.host()) else { return Samples::default() };
    let used = host.node.resources.storage.file_bytes();
    Samples::labelled([(["capacity"], disk.space.capacity), (["available"], disk.space.available), (["used"], used)])
}

pub(super) fn describe() -> Vec<Family> {
    [TIKV_METRICS.describe(), QUOTA.describe(), STORE.describe(), SHARED.describe(), FLOW.describe()].concat()
}

/// Reads the share of the calling core. `coordinator` is set only on core 0, which knows the load of all cores.
pub(super) fn read(host: &CoreHost, coordinator: Option<&Coordinator>) -> Vec<Family> {
    let shards = host.shards();
    let mut families = FLOW.read(&coordinator.map(|coordinator| coordinator.flow.total()).unwrap_or_default(), &[]);
    families.extend(shards.iter().flat_map(|shard| TIKV_METRICS.read(shard, &[])));
    if let Some(coordinator) = coordinator {
        families.extend(QUOTA.read(&(), &[]));
        families.extend(STORE.read(coordinator, &[]));
        families.extend(shards.iter().take(1).flat_map(|shard| SHARED.read(shard, &[])));
    }
    families
}

/// The sums of the cores' shares, by name.
#[derive(Default)]
pub(super) struct Totals(BTreeMap<String, Family>);

impl Totals {
    /// Adds `family` if it is a share of a total. Returns any other family.
    pub(super) fn absorb(&mut self, family: Family) -> Option<Family> {
        if !family.name.starts_with("tikv_") || family.labels.contains(&"core") {
            return Some(family);
        }
        let Some(Family { samples: Samples(totals), .. }) = self.0.get_mut(&family.name) else {
            self.0.insert(family.name.clone(), family);
            return None;
        };
        for (labels, share) in family.samples.0 {
            match totals.iter_mut().find(|(known, _)| *known == labels) {
                Some((_, total)) => add(total, share),
                None => totals.push((labels, share)),
            }
        }
        None
    }

    pub(super) fn into_families(self) -> impl Iterator<Item = Family> {
        self.0.into_values()
    }
}

fn add(total: &mut Value, share: Value) {
    match (total, share) {
        (Value::Integer(total), Value::Integer(share)) => *total = total.wrapping_add(share),
        (Value::Float(total), Value::Float(share)) => *total += share,
        (Value::Histogram(buckets, count, sum), Value::Histogram(share_buckets, share_count, share_sum)) => {
            buckets.iter_mut().zip(share_buckets).for_each(|((_, total), (_, share))| *total += share);
            *count += share_count;
            *sum += share_sum;
        }
        _ => unreachable!("the shares of a metric come from one declaration"),
    }
}
