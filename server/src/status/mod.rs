//! The status port: metrics, configuration and an HTML overview, served on core 0.

mod compact;
mod config;
mod inputs;
mod metrics;
mod page;
mod usage;

use std::rc::Rc;
use std::sync::Arc;

use base::{CoreId, RegionId};
use executor::{Class, LogFault};
use net::input::Query;
use net::{HttpHandler, HttpRequest, HttpResponse, NetMetrics};
use proto::rpc::LocalFuture;
use shard::{CoreHost, ShardDescription, ShardMessage, reply};

use crate::config::ANNOUNCED_VERSION;
use crate::coordinator::balance::{FailedMigration, drain_failures};
use crate::coordinator::{Coordinator, Readiness};
use crate::settings::Configurator;
use crate::{Node, NodeIdent};
use page::page;

pub(crate) use metrics::core_metrics;
pub use metrics::metric_families;

/// The node's state, as shown by `/status` and the HTML page.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct StatusReport {
    /// The Basalt version.
    pub version: String,
    /// The TiKV version reported to PD and clients.
    pub announced_version: String,
    /// The cluster id.
    pub cluster_id: u64,
    /// The store id.
    pub store_id: u64,
    /// The I/O backend, and why it was chosen.
    pub io: String,
    /// Always `raft-kv`, PD's name for an engine whose regions share a database.
    pub engine_type: String,
    /// The fault that `--inject-fault` injects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub injected_fault: Option<&'static str>,
    /// The state of encryption at rest.
    pub encryption: crate::EncryptionReport,
    /// The shards, in order of id.
    pub shards: Vec<ShardDescription>,
    /// The regions that keep a surplus shard from being removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drain_failures: Vec<FailedMigration>,
}

#[derive(Clone)]
struct Status {
    node: Arc<Node>,
    host: Rc<CoreHost>,
    coordinator: Rc<Coordinator>,
    configurator: Option<Rc<Configurator>>,
    ident: NodeIdent,
    /// The network metrics of the status port itself.
    port: Rc<NetMetrics>,
}

/// Serves the status port until the node stops.
pub(crate) async fn serve(
    node: Arc<Node>,
    coordinator: Rc<Coordinator>,
    ident: NodeIdent,
    listener: executor::net::TcpListener,
) {
    let Ok(host) = coordinator.host() else { return };
    let metrics = Rc::new(NetMetrics::default());
    let configurator = Configurator::start(&node, &coordinator).await;
    let status = Rc::new(Status { node: node.clone(), host, coordinator, configurator, ident, port: metrics.clone() });
    let status = net::guarded_http(auth::table::Port::Status, status);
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
    fn handle(&self, mut request: HttpRequest) -> LocalFuture<HttpResponse> {
        let status = self.clone();
        Box::pin(async move {
            match inputs::admit(&mut request) {
                Ok(warnings) => HttpResponse { warnings, ..route(&status, request).await },
                Err(reason) => HttpResponse::text(400, reason + "\n"),
            }
        })
    }
}

async fn route(status: &Status, request: HttpRequest) -> HttpResponse {
    if let Some(configurator) = &status.configurator
        && let Some(response) = config::route(configurator, &request).await
    {
        return response;
    }
    if let Some(name) = diagnostics::profile::name(&request.path) {
        return diagnostics::profile::handle(diagnostics::profile::Process::Node, name, request.clone()).await;
    }
    if (request.method.as_str(), request.path.as_str()) == ("POST", "/compact") {
        return compact::post(&status.host, &request).await;
    }
    if request.method != "GET" {
        return HttpResponse::text(405, "only GET is supported\n");
    }
    match request.path.as_str() {
        "/metrics" => HttpResponse::text(200, status.metrics().await),
        "/region" => status.region(&request.query).await,
        "/status" => HttpResponse::json(200, to_json(&status.report().await)),
        "/survey" => HttpResponse::json(200, to_json(&status.survey().await)),
        "/usage" => HttpResponse::json(200, usage::report(&status.node.services.metering, status.ident.store_id).await),
        "/ready" => status.ready(),
        "/engine_type" => HttpResponse::text(200, "raft-kv"),
        "/" => HttpResponse::html(page(&status.report().await)),
        _ => HttpResponse::text(404, "unknown path; try /, /metrics, /status, /ready, /config or /region?region=ID\n"),
    }
}

fn fault_notice() -> Option<String> {
    LogFault::injected().map(|fault| format!("injected fault: {fault}; this node is for tests only\n"))
}

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string_pretty(value).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"))
}

fn query_region(query: &str) -> Option<RegionId> {
    Query::parse(query).unsigned("region").map(RegionId)
}

fn missing_region() -> HttpResponse {
    HttpResponse::text(400, "missing or invalid region parameter; use ?region=ID\n")
}

impl Status {
    /// Handles `/ready`. TiKV also responds with 500 until it has caught up.
    fn ready(&self) -> HttpResponse {
        let (code, text) = match self.coordinator.readiness.get() {
            Readiness::Ready => (200, String::new()),
            Readiness::CatchingUp(peers) => (500, format!("peers that are catching up: {peers}\n")),
            Readiness::Blocked(peers) => (500, format!("peers that have no leader or must be replaced: {peers}\n")),
        };
        HttpResponse::text(code, text + &fault_notice().unwrap_or_default())
    }

    async fn report(&self) -> StatusReport {
        let mut shards = Vec::new();
        for core in 0..self.host.node.mailboxes.len() {
            let (sender, response) = reply();
            self.host.control(CoreId(core as u16), ShardMessage::Describe { reply: sender });
            shards.extend(response.wait().await.unwrap_or_default());
        }
        shards.sort_by_key(|shard: &ShardDescription| shard.shard);
        StatusReport {
            version: env!("CARGO_PKG_VERSION").into(),
            announced_version: ANNOUNCED_VERSION.into(),
            cluster_id: self.ident.cluster_id,
            store_id: self.ident.store_id,
            io: executor::describe_io(),
            engine_type: "raft-kv".into(),
            injected_fault: LogFault::injected(),
            encryption: crate::encryption::report(&self.node, &self.host),
            shards,
            drain_failures: drain_failures(&self.coordinator),
        }
    }

    /// Handles `/survey`, for `basalt ctl recover-pd`.
    async fn survey(&self) -> crate::StoreSurvey {
        let shards = self.report().await.shards;
        let regions = shards.iter().flat_map(|shard| &shard.regions).map(|found| &found.region);
        crate::StoreSurvey::of_running(&self.node.config.data_dir, &self.ident, regions).await
    }

    /// Handles `/region?region=ID`: describes one local region.
    async fn region(&self, query: &str) -> HttpResponse {
        let Some(region) = query_region(query) else { return missing_region() };
        let (sender, response) = reply();
        self.host.control(self.host.route(region), ShardMessage::Describe { reply: sender });
        let shards = response.wait().await.unwrap_or_default();
        let found = shards.into_iter().flat_map(|shard| shard.regions).find(|found| found.id == region.0);
        match found {
            Some(found) => HttpResponse::json(200, to_json(&found)),
            None => HttpResponse::text(404, format!("region {region} is not on this node\n")),
        }
    }
}
