//! Renders `/metrics` in the Prometheus text format.

use std::cell::Cell;
use std::fmt::Write as _;

use base::CoreId;
use engine::rocks::with_call_counts;
use executor::LogFault;
use net::NetMetrics;
use service::TikvService;
use shard::{Control, CoreHost, Shard, reply};

use super::Status;

impl Status {
    pub(super) async fn metrics(&self) -> String {
        let mut out = String::new();
        for core in 0..self.host.node.mailboxes.len() {
            let (place, answer) = reply();
            self.host.control(CoreId(core as u16), Control::Metrics { reply: place });
            out.push_str(&answer.wait().await.unwrap_or_default());
        }
        out.push_str(&self.tls_text());
        out.push_str(&self.process_text());
        out
    }

    /// Renders the memory usage of the process and its injected fault.
    fn process_text(&self) -> String {
        let budget = &self.node.config.memory_budget;
        let fault = LogFault::injected();
        let mut out = format!(
            "basalt_injected_fault{{fault=\"{}\"}} {}\nbasalt_memory_resident_bytes {}\nbasalt_memory_budget_bytes {}\n",
            fault.unwrap_or("none"),
            u8::from(fault.is_some()),
            executor::resident_bytes(),
            budget.total_bytes,
        );
        for (part, bytes) in &budget.parts {
            // Writing to a string cannot fail.
            let _ = writeln!(out, "basalt_memory_part_bytes{{part=\"{part}\"}} {bytes}");
        }
        out
    }

    /// Renders the TLS counters of the status port and the node's certificate reloads.
    fn tls_text(&self) -> String {
        let mut out = String::new();
        let mut line = |name: &str, labels: &str, value: u64| {
            // Writing to a string cannot fail.
            let _ = writeln!(out, "{name}{labels} {value}");
        };
        for (name, cell) in tls_cells(&self.port) {
            line(name, "{core=\"0\",port=\"status\"}", cell.get());
        }
        if let Some(tls) = &self.node.config.server.tls {
            line("basalt_net_tls_reloads_total", "", tls.reloads().swapped);
            line("basalt_net_tls_reloads_refused_total", "", tls.reloads().refused);
        }
        out
    }
}

fn tls_cells(net: &NetMetrics) -> [(&'static str, &Cell<u64>); 2] {
    [
        ("basalt_net_tls_handshakes_total", &net.tls_handshakes_total),
        ("basalt_net_tls_refused_total", &net.tls_refused_total),
    ]
}

/// Renders the metrics of one core.
pub(crate) fn metrics_text(host: &CoreHost, net: &NetMetrics, service: &TikvService) -> String {
    let core = host.core.0;
    let mut out = String::new();
    let mut line = |name: &str, labels: &str, value: u64| {
        // Writing to a string cannot fail.
        let _ = writeln!(out, "{name}{{core=\"{core}\"{labels}}} {value}");
    };
    for shard in host.shards() {
        let label = format!(",shard=\"{}\"", shard.ctx.id.0);
        let metrics = &shard.ctx.metrics;
        let counters: [(&str, &Cell<u64>); 30] = [
            ("basalt_shard_turns_total", &metrics.turns_total),
            ("basalt_shard_proposals_total", &metrics.proposals_total),
            ("basalt_shard_applied_total", &metrics.applied_total),
            ("basalt_shard_log_commits_total", &metrics.log_commits_total),
            ("basalt_shard_engine_refusals_total", &metrics.engine_refusals_total),
            ("basalt_shard_flushes_total", &metrics.flushes_total),
            ("basalt_shard_flushes_refused_total", &metrics.flushes_refused_total),
            ("basalt_shard_splits_total", &metrics.splits_total),
            ("basalt_shard_moves_in_total", &metrics.moves_in_total),
            ("basalt_shard_merges_total", &metrics.merges_total),
            ("basalt_shard_merge_rollbacks_total", &metrics.merge_rollbacks_total),
            ("basalt_shard_row_hits_total", &metrics.row_hits_total),
            ("basalt_shard_row_misses_total", &metrics.row_misses_total),
            ("basalt_shard_read_index_total", &metrics.read_index_total),
            ("basalt_shard_leave_granted_total", &metrics.leave_granted_total),
            ("basalt_shard_leave_refused_total", &metrics.leave_refused_total),
            ("basalt_shard_ingests_total", &metrics.ingests_total),
            ("basalt_shard_snapshots_sent_total", &metrics.snapshots_sent_total),
            ("basalt_shard_snapshot_read_bytes_total", &metrics.snapshot_read_bytes_total),
            ("basalt_shard_divergence_total", &metrics.divergence_total),
            ("basalt_shard_gc_scanned_total", &metrics.gc_scanned_total),
            ("basalt_shard_gc_deleted_total", &metrics.gc_deleted_total),
            ("basalt_shard_gc_regions_total", &metrics.gc_regions_total),
            ("basalt_shard_disk_refused_total", &metrics.disk_refused_total),
            ("basalt_shard_log_stalls_total", &metrics.log_stalls_total),
            ("basalt_shard_raft_sent_total", &metrics.raft_sent_total),
            ("basalt_shard_raft_received_total", &metrics.raft_received_total),
            ("basalt_shard_log_bytes", &metrics.log_bytes),
            ("basalt_shard_log_unflushed_bytes", &metrics.log_unflushed_bytes),
            ("basalt_shard_inbox_bytes", &metrics.inbox_bytes),
        ];
        for (name, cell) in counters {
            line(name, &label, cell.get());
        }
        line("basalt_shard_regions", &label, shard.regions() as u64);
        line("basalt_shard_lock_memory_bytes", &label, shard::locks::lock_memory_bytes(&shard) as u64);
        line("basalt_shard_row_bytes", &label, shard.row_bytes());
        line("basalt_shard_entry_cache_bytes", &label, shard::raft::entry_cache_bytes(&shard) as u64);
        line("basalt_shard_memtable_bytes", &label, shard.ctx.engine.memtable_bytes());
        for (name, value) in storage_metrics(&shard) {
            line(name, &label, value);
        }
        let garbage = shard.ctx.engine.gc_context();
        line("basalt_shard_gc_safe_point", &label, garbage.safe_point());
        line("basalt_shard_gc_filtered_total", &label, garbage.dropped_total());
        line("basalt_shard_gc_handed_over_total", &label, garbage.deferred_keys_total());
    }
    core_lines(&mut line);
    with_call_counts(|calls| {
        line("basalt_core_engine_gets_total", "", calls.gets_total.get());
        line("basalt_core_engine_iterators_total", "", calls.iterators_total.get());
        line("basalt_core_engine_seeks_total", "", calls.seeks_total.get());
        line("basalt_core_engine_steps_total", "", calls.steps_total.get());
        line("basalt_core_engine_writes_total", "", calls.writes_total.get());
    });
    net_lines(net, &mut line);
    service.metrics_text(core, &mut out);
    out
}

fn core_lines(line: &mut impl FnMut(&str, &str, u64)) {
    line("basalt_core_allocations_total", "", executor::allocations());
    let metrics = executor::metrics();
    for class in executor::Class::ALL {
        let label = format!(",class=\"{}\"", class.name());
        let tables = [
            ("basalt_core_polls_total", &metrics.polls_total),
            ("basalt_core_busy_nanoseconds_total", &metrics.busy_nanos_total),
            ("basalt_core_stalls_total", &metrics.stalls_total),
            ("basalt_core_stall_nanoseconds_max", &metrics.stall_nanos_max),
            ("basalt_core_blocking_queued", &metrics.blocking_queued),
            ("basalt_core_blocking_total", &metrics.blocking_total),
        ];
        for (name, table) in tables {
            line(name, &label, table[class.index()].get());
        }
    }
    let cells = [
        ("basalt_core_tasks", &metrics.tasks),
        ("basalt_core_tasks_spawned_total", &metrics.tasks_spawned_total),
        ("basalt_core_remote_wakes_total", &metrics.remote_wakes_total),
        ("basalt_core_log_writes_total", &metrics.log_writes_total),
        ("basalt_core_log_bytes_total", &metrics.log_bytes_total),
        ("basalt_core_log_durable_total", &metrics.log_durable_total),
        ("basalt_core_log_queued", &metrics.log_queued),
        ("basalt_core_read_batches_total", &metrics.read_batches_total),
        ("basalt_core_ring_enters_total", &metrics.ring_enters_total),
        ("basalt_core_ring_overflows_total", &metrics.ring_overflows_total),
        ("basalt_core_ring_buffer_shortages_total", &metrics.ring_buffer_shortages_total),
    ];
    for (name, cell) in cells {
        line(name, "", cell.get());
    }
}

fn net_lines(net: &NetMetrics, line: &mut impl FnMut(&str, &str, u64)) {
    let cells = [
        ("basalt_net_connections_total", &net.connections_total),
        ("basalt_net_connections", &net.connections),
        ("basalt_net_connections_refused_total", &net.connections_refused_total),
        ("basalt_net_streams", &net.streams),
        ("basalt_net_requests_total", &net.requests_total),
        ("basalt_net_errors_total", &net.errors_total),
        ("basalt_net_cancelled_total", &net.cancelled_total),
        ("basalt_net_deadlines_total", &net.deadlines_total),
        ("basalt_net_refused_total", &net.refused_total),
        ("basalt_net_received_bytes_total", &net.received_bytes_total),
        ("basalt_net_sent_bytes_total", &net.sent_bytes_total),
        ("basalt_net_socket_reads_total", &net.socket_reads_total),
        ("basalt_net_socket_writes_total", &net.socket_writes_total),
        ("basalt_net_floods_total", &net.floods_total),
        ("basalt_net_stalled_total", &net.stalled_total),
        ("basalt_net_inbound_bytes", &net.inbound_bytes),
        ("basalt_net_outbound_bytes", &net.outbound_bytes),
    ];
    for (name, cell) in cells.into_iter().chain(tls_cells(net)) {
        line(name, "", cell.get());
    }
}

/// Returns the name and value of each metric of a shard's SSTs, compactions and repairs.
fn storage_metrics(shard: &Shard) -> [(&'static str, u64); 14] {
    let (metrics, engine) = (&shard.ctx.metrics, shard::status::engine_stats(shard));
    [
        ("basalt_shard_sst_bytes", engine.disk_bytes),
        ("basalt_shard_l0_files", engine.l0_files),
        ("basalt_shard_pending_compaction_bytes", engine.pending_compaction_bytes),
        ("basalt_shard_block_cache_bytes", engine.block_cache_bytes),
        ("basalt_shard_memtable_tombstones", engine.memtable_tombstones),
        ("basalt_shard_write_pressure_permille", shard::status::write_pressure(shard)),
        ("basalt_shard_throttled_writes_total", metrics.throttled_writes_total.get()),
        ("basalt_shard_measured_bytes_total", metrics.measured_bytes_total.get()),
        ("basalt_shard_compactions_total", metrics.compactions_total.get()),
        ("basalt_shard_scrubbed_bytes_total", metrics.scrubbed_bytes_total.get()),
        ("basalt_shard_scrub_passes_total", metrics.scrub_passes_total.get()),
        ("basalt_shard_corruptions_total", metrics.corruptions_total.get()),
        ("basalt_shard_repairs_total", metrics.repairs_total.get()),
        ("basalt_shard_corrupt_ranges", shard::status::corrupt_files(shard) as u64),
    ]
}
