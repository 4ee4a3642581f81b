//! Collects `/metrics` from all cores, and declares the metrics that are computed at scrape time.

mod tikv;

use base::CoreId;
use base::metrics::{Family, Samples};
use engine::rocks::{CallCounts, with_call_counts};
use executor::{CoreMetrics, LogFault};
use net::{NetMetrics, TLS_RELOAD_METRICS};
use service::TikvService;
use shard::status::{corrupt_files, engine_stats, write_pressure};
use shard::{Control, CoreHost, Shard, ShardMetrics, reply};

use super::Status;
use crate::coordinator::Coordinator;
use crate::coordinator::balance::BALANCER_METRICS;
use crate::coordinator::metrics::{CompareMetrics, DISK_METRICS, LOG_DISK_METRICS, LogBackupMetrics};
use crate::coordinator::pd_stream::PdStreamMetrics;
use crate::encryption::ENCRYPTION_METRICS;
use crate::{MemoryBudget, NodeIdent};

base::metrics! {
    const SHARD("basalt_shard_", ["core", "shard"]) = |shard: Shard| {
        Gauge regions "Regions on the shard." = shard.regions() as u64;
        Gauge lock_memory_bytes "Bytes of in-memory locks." = shard::locks::lock_memory_bytes(shard) as u64;
        Gauge range_cache_bytes "Bytes in the range cache, which count against the block cache." = shard.range_cache_bytes();
        Gauge row_bytes "Bytes in the row cache." = shard.row_bytes();
        Gauge entry_cache_bytes "Bytes in the Raft entry cache." = shard::raft::entry_cache_bytes(shard) as u64;
        Gauge memtable_bytes "Bytes in memtables." = shard.ctx.engine.memtable_bytes();
        Gauge memtable_tombstones "Point tombstones in the active memtables." = engine_stats(shard).memtable_tombstones;
        Gauge sst_bytes "Bytes of SSTs." = engine_stats(shard).disk_bytes;
        Gauge l0_files "Level-0 files of the CF that has the most." = engine_stats(shard).l0_files;
        Gauge pending_compaction_bytes "Estimated compaction debt." = engine_stats(shard).pending_compaction_bytes;
        Gauge block_cache_bytes "Bytes in the block cache. All shards share the cache and report the same value."
            = engine_stats(shard).block_cache_bytes;
        Counter background_errors_total "Failed flushes and compactions since the engine was opened."
            = engine_stats(shard).background_errors;
        Counter slow_scans_total "Cache-tier iterators that gave up after skipping too many dead entries."
            = engine_stats(shard).slow_scans;
        Gauge write_pressure_permille "From 0 (not throttled) to 1000 (writes are refused)." = write_pressure(shard);
        Gauge corrupt_ranges "Corrupt SSTs that are not repaired yet." = corrupt_files(shard) as u64;
        Gauge gc_safe_point "The GC safe point, as a TSO timestamp." = shard.ctx.engine.gc_context().safe_point();
        Gauge gc_cleared_point "The GC safe point, or the lower timestamp up to which locks are resolved." = shard.ctx.engine.gc_context().collectable().map_or(0, |points| points.cluster);
        Counter gc_filtered_total "Records that compactions dropped." = shard.ctx.engine.gc_context().dropped_total();
        Counter gc_handed_over_total "Keys that compactions deferred to the GC worker."
            = shard.ctx.engine.gc_context().deferred_keys_total();
        Histogram log_sync_duration_seconds "Durable writes of the Raft log, as leader or follower."
            = Samples(vec![(Vec::new(), shard.ctx.metrics.log_syncs().read())]);
    }
}

base::metrics! {
    const THREAD("basalt_core_", ["core"]) = |_: ()| {
        Counter allocations_total "Allocations and reallocations by Rust code." = executor::allocations();
    }
}

base::metrics! {
    const MEMORY("basalt_memory_", []) = |budget: MemoryBudget| {
        Gauge budget_bytes "The node's memory budget." = budget.total_bytes;
        Gauge part_bytes["part"] "The parts of the memory budget, for all cores together."
            = Samples::labelled(budget.parts.iter().map(|(part, bytes)| ([part], *bytes)));
    }
}

base::metrics! {
    const PROCESS("basalt_", []) = |_: ()| {
        Gauge memory_resident_bytes "Resident memory of the process." = executor::resident_bytes();
        Gauge injected_fault["fault"] "1 if `--inject-fault` is set, else 0 with the fault `none`."
            = Samples::labelled([LogFault::injected().map_or((["none"], 0), |fault| ([fault], 1))]);
    }
}

base::metrics! {
    const IDENTITY("basalt_", []) = |ident: NodeIdent| {
        Gauge node_info["store", "version"] "Always 1. The labels are the store id and the Basalt version."
            = Samples::labelled([([ident.store_id.to_string(), env!("CARGO_PKG_VERSION").to_owned()], 1)]);
    }
}

base::metrics! {
    const BACKGROUND_IO("basalt_background_io_", []) = |budget: engine::DiskBudget| {
        Counter bytes_total "Bytes that background work has taken from the disk budget." = budget.bytes_total();
        Gauge limit_bytes "The disk budget per second; 0 while it is unlimited." = budget.limit().unwrap_or(0);
    }
}

base::metrics! {
    const GC("basalt_gc_", []) = |resources: shard::NodeResources| {
        Gauge stopped "1 while `gc.ratio-threshold` is negative." = u64::from(resources.is_gc_stopped());
    }
}

/// Returns the declarations of all metrics of a node.
pub fn metric_families() -> Vec<Family> {
    let shard = [ShardMetrics::TABLE.describe(), SHARD.describe(), TikvService::metric_families()];
    let core = [CoreMetrics::TABLE.describe(), CallCounts::TABLE.describe(), NetMetrics::TABLE.describe()];
    let coordinator = [
        PdStreamMetrics::TABLE.describe(),
        BALANCER_METRICS.describe(),
        DISK_METRICS.describe(),
        LOG_DISK_METRICS.describe(),
        BACKGROUND_IO.describe(),
        GC.describe(),
        net::AUTHORIZATION_METRICS.describe(),
        CompareMetrics::TABLE.describe(),
        LogBackupMetrics::TABLE.describe(),
    ];
    let process = [
        THREAD.describe(),
        MEMORY.describe(),
        PROCESS.describe(),
        diagnostics::process::metric_families(),
        ENCRYPTION_METRICS.describe(),
        TLS_RELOAD_METRICS.describe(),
    ];
    [shard.concat(), core.concat(), coordinator.concat(), process.concat(), IDENTITY.describe(), tikv::describe()]
        .concat()
}

/// Reads the metrics of the calling core. `coordinator` is set only on core 0.
pub(crate) fn core_metrics(
    host: &CoreHost,
    net: &NetMetrics,
    service: &TikvService,
    coordinator: Option<&Coordinator>,
) -> Vec<Family> {
    let core = &*host.core.0.to_string();
    let mut families = THREAD.read(&(), &[core]);
    families.extend(CoreMetrics::TABLE.read(&executor::metrics(), &[core]));
    families.extend(with_call_counts(|calls| CallCounts::TABLE.read(calls, &[core])));
    families.extend(NetMetrics::TABLE.read(net, &[core]));
    families.extend(service.read_metrics(core));
    families.extend(tikv::read(host, coordinator));
    for shard in host.shards() {
        let labels = [core, &shard.ctx.id.0.to_string()];
        families.extend(ShardMetrics::TABLE.read(&shard.ctx.metrics, &labels));
        families.extend(SHARD.read(&shard, &labels));
    }
    if let Some(coordinator) = coordinator {
        families.extend(PdStreamMetrics::TABLE.read(&coordinator.pd_metrics, &[core]));
        families.extend(CompareMetrics::TABLE.read(&coordinator.compare_metrics, &[core]));
        families.extend(LogBackupMetrics::TABLE.read(&coordinator.log_task.metrics, &[]));
        families.extend(GC.read(&host.node.resources, &[]));
        families.extend(BACKGROUND_IO.read(&host.node.resources.disk_budget, &[]));
        families.extend(BALANCER_METRICS.read(&coordinator.balancer, &[core]));
        families.extend(coordinator.disk.get().iter().flat_map(|report| DISK_METRICS.read(report, &[])));
        families.extend(coordinator.log_disk.get().iter().flat_map(|report| LOG_DISK_METRICS.read(report, &[])));
    }
    families
}

impl Status {
    pub(super) async fn metrics(&self) -> String {
        let (mut families, mut totals, mut is_complete) = (Vec::new(), tikv::Totals::default(), true);
        for core in 0..self.host.node.mailboxes.len() {
            let (reply, response) = reply();
            self.host.control(CoreId(core as u16), Control::Metrics { reply });
            let of_core = response.wait().await;
            is_complete &= of_core.is_some();
            families.extend(of_core.into_iter().flatten().filter_map(|family| totals.absorb(family)));
        }
        // A partial sum would look like a counter reset, or like a node that has lost its leaders.
        if is_complete {
            families.extend(totals.into_families());
        }
        // The status port's other counters would mix scrapes into the sums of client traffic.
        let port = NetMetrics::TABLE.with("basalt_net_", &["core", "port"]).read(&self.port, &["0", "status"]);
        families
            .extend(port.into_iter().filter(|family| family.name.contains("_tls_") || family.name.contains("_http")));
        let authorizer = self.node.config.server.authorizer.iter();
        families.extend(authorizer.flat_map(|authorizer| net::AUTHORIZATION_METRICS.read(authorizer, &[])));
        if let Some(tls) = &self.node.config.server.tls {
            tls.refresh().await;
            families.extend(TLS_RELOAD_METRICS.read(&tls.reloads(), &[]));
        }
        families.extend(MEMORY.read(&self.node.settings().memory_budget, &[]));
        families.extend(PROCESS.read(&(), &[]));
        families.extend(ENCRYPTION_METRICS.read(&crate::encryption::report(&self.node, &self.host), &[]));
        families.extend(IDENTITY.read(&self.ident, &[]));
        families.extend(diagnostics::process::read_metrics());
        net::encode_metrics(&families)
    }
}
