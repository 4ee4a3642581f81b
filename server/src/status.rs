//! The status port: metrics, configuration, and a page for people. HTTP/1.1 on core 0.

use std::cell::Cell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::sync::Arc;

use base::{CoreId, RegionId};
use executor::{Class, LogFault};
use net::{HttpHandler, HttpRequest, HttpResponse, NetMetrics};
use proto::rpc::LocalFuture;

use super::{Node, NodeIdent};
use engine::rocks::with_calls;
use service::TikvService;
use shard::{Control, CoreHost, ShardDescription, reply};

/// The node as `/status` and the page show it.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct StatusReport {
    /// The program's version.
    pub version: String,
    /// The version that the protocol is told.
    pub announced_version: String,
    /// The cluster.
    pub cluster_id: u64,
    /// The node.
    pub store_id: u64,
    /// The I/O backend, and why.
    pub io: String,
    /// `raft-kv`: what PD calls an engine whose regions share a database.
    pub engine_type: String,
    /// The fault that `--plant` injects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub injected_fault: Option<&'static str>,
    /// Shards, by core.
    pub shards: Vec<ShardDescription>,
}

/// The memory that a node may use, and how it is divided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The whole budget.
    pub total_bytes: u64,
    /// Name and bytes of each part, for all cores together.
    pub parts: Vec<(&'static str, u64)>,
}

#[derive(Clone)]
struct Status {
    node: Arc<Node>,
    host: Rc<CoreHost>,
    ident: NodeIdent,
    /// Of the status port itself.
    port: Rc<NetMetrics>,
}

/// Serves the status port until the node stops.
pub(super) async fn serve(node: Arc<Node>, host: Rc<CoreHost>, ident: NodeIdent, listener: executor::net::TcpListener) {
    let metrics = Rc::new(NetMetrics::default());
    let status = Rc::new(Status { node: node.clone(), host, ident, port: metrics.clone() });
    let router = Rc::new(net::Router::new());
    let server = Rc::new(net::Server::new(router, Some(status), node.config.server.clone(), metrics));
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let server = server.clone();
                executor::spawn_local(Class::Background, async move { server.serve(stream).await });
            }
            Err(error) => {
                tracing::warn!(%error, "status port: accept failed");
                executor::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
    }
}

impl HttpHandler for Status {
    fn handle(&self, request: HttpRequest) -> LocalFuture<HttpResponse> {
        let status = self.clone();
        Box::pin(async move {
            if request.method != "GET" {
                return HttpResponse::text(405, "only GET is answered here\n");
            }
            match request.path.as_str() {
                "/metrics" => HttpResponse::text(200, status.metrics().await),
                "/consistency" => status.compare(&request.query).await,
                "/region" => status.region(&request.query).await,
                "/status" => HttpResponse::json(200, to_json(&status.report().await)),
                "/ready" => HttpResponse::text(200, fault_notice().unwrap_or_default()),
                "/config" => HttpResponse::json(200, status.node.config.config_json.clone()),
                "/engine_type" => HttpResponse::text(200, "raft-kv"),
                "/" => HttpResponse::html(page(&status.report().await)),
                _ => HttpResponse::text(
                    404,
                    "unknown path; try /, /metrics, /status, /ready, /config, /region?region=ID or /consistency?region=ID\n",
                ),
            }
        })
    }
}

fn fault_notice() -> Option<String> {
    LogFault::injected().map(|fault| format!("injected fault: {fault}; this node is for tests only\n"))
}

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string_pretty(value).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"))
}

/// The number that a query names so.
fn named(query: &str, name: &str) -> Option<u64> {
    query.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

fn named_region(query: &str) -> Option<RegionId> {
    named(query, "region").map(RegionId)
}

fn which_region() -> HttpResponse {
    HttpResponse::text(400, "say which region: ?region=ID\n")
}

impl Status {
    async fn report(&self) -> StatusReport {
        let mut shards = Vec::new();
        for core in 0..self.host.node.mail.len() {
            let (place, answer) = reply();
            self.host.control(CoreId(core as u16), Control::Describe { reply: place });
            shards.extend(answer.wait().await.unwrap_or_default());
        }
        shards.sort_by_key(|shard: &ShardDescription| shard.shard);
        StatusReport {
            version: env!("CARGO_PKG_VERSION").into(),
            announced_version: super::core_zero::ANNOUNCED_VERSION.into(),
            cluster_id: self.ident.cluster_id,
            store_id: self.ident.store_id,
            io: format!("{:?}: {}", self.node.io.kind, self.node.io.reason),
            engine_type: "raft-kv".into(),
            injected_fault: LogFault::injected(),
            shards,
        }
    }

    /// Has the replicas of a region that leads here hashed: `region=ID`. The answer names the index at which they are.
    /// With `safe_point=TS` what is garbage there is left out: replicas differ in that.
    async fn compare(&self, query: &str) -> HttpResponse {
        let Some(region) = named_region(query) else { return which_region() };
        let (place, answer) = reply();
        let safe_point = named(query, "safe_point").unwrap_or(0);
        let control = Control::ComputeHash { region, safe_point, reply: place };
        self.host.control(self.host.route(region), control);
        match answer.wait().await.unwrap_or_else(|| Err("the core is closing".into())) {
            Ok(index) => HttpResponse::json(200, format!("{{\"region\": {region}, \"index\": {index}}}")),
            Err(why) => HttpResponse::text(409, format!("{why}\n")),
        }
    }

    /// One region of this node: `region=ID`.
    async fn region(&self, query: &str) -> HttpResponse {
        let Some(region) = named_region(query) else { return which_region() };
        let (place, answer) = reply();
        self.host.control(self.host.route(region), Control::Describe { reply: place });
        let shards = answer.wait().await.unwrap_or_default();
        let found = shards.into_iter().flat_map(|shard| shard.regions).find(|found| found.id == region.0);
        match found {
            Some(found) => HttpResponse::json(200, to_json(&found)),
            None => HttpResponse::text(404, format!("region {region} is not on this node\n")),
        }
    }

    async fn metrics(&self) -> String {
        let mut out = String::new();
        for core in 0..self.host.node.mail.len() {
            let (place, answer) = reply();
            self.host.control(CoreId(core as u16), Control::Metrics { reply: place });
            out.push_str(&answer.wait().await.unwrap_or_default());
        }
        out.push_str(&self.tls_text());
        out.push_str(&self.process_text());
        out
    }

    /// The memory of the whole process, and its injected fault.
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

    /// TLS on the status port, and the certificates of the whole node.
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

/// The counters of one core as lines of the Prometheus text format.
pub(super) fn metrics_text(host: &CoreHost, net: &NetMetrics, service: &TikvService) -> String {
    let core = host.core.0;
    let mut out = String::new();
    let mut line = |name: &str, labels: &str, value: u64| {
        // Writing to a string cannot fail.
        let _ = writeln!(out, "{name}{{core=\"{core}\"{labels}}} {value}");
    };
    for shard in host.shards() {
        let label = format!(",shard=\"{}\"", shard.id.0);
        let metrics = &shard.metrics;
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
        line("basalt_shard_lock_memory_bytes", &label, shard.lock_memory_bytes() as u64);
        line("basalt_shard_row_bytes", &label, shard.row_bytes());
        line("basalt_shard_entry_cache_bytes", &label, shard.entry_cache_bytes() as u64);
        line("basalt_shard_memtable_bytes", &label, shard.engine.memtable_bytes());
        for (name, value) in super::storage_metrics::of(&shard) {
            line(name, &label, value);
        }
        let garbage = shard.engine.garbage();
        line("basalt_shard_gc_safe_point", &label, garbage.safe_point());
        line("basalt_shard_gc_filtered_total", &label, garbage.dropped_total());
        line("basalt_shard_gc_handed_over_total", &label, garbage.handed_over_total());
    }
    core_lines(&mut line);
    with_calls(|calls| {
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

/// The page for people: plain HTML, nothing loaded from elsewhere.
fn page(report: &StatusReport) -> String {
    let mut rows = String::new();
    for shard in &report.shards {
        for region in &shard.regions {
            // Writing to a string cannot fail.
            let _ = writeln!(
                rows,
                "<tr><td>{}</td><td>{}</td><td>{}</td><td><code>{}</code></td><td><code>{}</code></td><td>{}</td>\
                 <td>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
                shard.core,
                shard.shard,
                region.id,
                short(&region.start_key, "first"),
                short(&region.end_key, "last"),
                region.epoch,
                if region.leader { "leads" } else { "follows" },
                region.applied_index,
                region.approximate_bytes,
                region.approximate_keys,
            );
        }
    }
    let cores = report.shards.iter().fold(String::new(), |mut out, shard| {
        let _ = writeln!(
            out,
            "<tr><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
            shard.core,
            shard.shard,
            shard.regions.len(),
            shard.log_bytes,
            shard.log_bytes_unflushed,
            shard.memtable_bytes,
        );
        out
    });
    format!(
        "<!doctype html><meta charset=\"utf-8\"><title>Basalt store {store}</title>\
         <style>body{{font:14px system-ui,sans-serif;margin:2em}}table{{border-collapse:collapse;margin:1em 0}}\
         td,th{{border:1px solid #ccc;padding:.2em .6em;text-align:left}}</style>\
         <h1>Basalt store {store}</h1>{fault}<p>Cluster {cluster}, version {version}, announced as {announced}, I/O {io}.</p>\
         <p><a href=\"/metrics\">metrics</a> <a href=\"/status\">status</a> <a href=\"/config\">config</a></p>\
         <h2>Shards</h2><table><tr><th>core<th>shard<th>regions<th>log bytes<th>of them unflushed<th>memtable bytes</tr>\
         {cores}</table>\
         <h2>Regions</h2><table><tr><th>core<th>shard<th>region<th>start<th>end<th>epoch<th>role<th>applied\
         <th>bytes<th>keys</tr>{rows}</table>",
        store = report.store_id,
        cluster = report.cluster_id,
        version = report.version,
        announced = report.announced_version,
        io = report.io,
        fault = fault_notice().map(|notice| format!("<p><strong>{notice}</strong></p>")).unwrap_or_default(),
    )
}

fn short(key: &str, empty: &str) -> String {
    match key.len() {
        0 => format!("({empty})"),
        1..=40 => key.to_string(),
        _ => format!("{}…", &key[..40]),
    }
}
