//! What a report asks of PD's leader, of each member and of each node. Regions, operators and region labels are left
//! out, because little of them remains without their keys.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::join_all;
use serde_json::Value;

use super::archive::Part;
use super::{logs, scrub};

const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
enum Kind {
    Settings,
    State,
    /// No label holds a key.
    Metrics,
}

/// The name of a file, the path that serves it, and how it is scrubbed.
type Page = (&'static str, &'static str, Kind);

const LEADER: &[Page] = &[
    ("config.json", "/pd/api/v1/config", Kind::Settings),
    ("stores.json", "/pd/api/v1/stores", Kind::State),
    ("schedulers.json", "/pd/api/v1/schedulers", Kind::State),
    ("rules.json", "/pd/api/v1/config/rules", Kind::Settings),
    ("gc.json", "/pd/api/v1/gc/safepoint", Kind::State),
];
const MEMBER: &[Page] = &[
    ("status.json", "/pd/api/v1/status", Kind::State),
    ("members.json", "/pd/api/v1/members", Kind::State),
    ("metrics.txt", "/metrics", Kind::Metrics),
];
const NODE: &[Page] = &[
    ("config.json", "/config", Kind::Settings),
    ("status.json", "/status", Kind::State),
    ("metrics.txt", "/metrics", Kind::Metrics),
];

/// A process, and the directory of its files.
pub(super) struct Source {
    directory: String,
    pages: &'static [Page],
    http_address: String,
    log: Log,
}

enum Log {
    None,
    /// Its gRPC address.
    At(String),
    /// The process's configuration has the port.
    Configured,
}

impl Source {
    pub(super) fn leader(url: &str) -> Source {
        Source { directory: "cluster".to_owned(), pages: LEADER, http_address: url.to_owned(), log: Log::None }
    }

    pub(super) fn member(name: &str, url: &str) -> Source {
        let directory = format!("pd-{}", file_name(name));
        Source { directory, pages: MEMBER, http_address: url.to_owned(), log: Log::At(url.to_owned()) }
    }

    /// `address` is the node's gRPC address, if PD has told it.
    pub(super) fn node(name: &str, status_address: &str, address: Option<String>) -> Source {
        let (directory, log) = (format!("store-{}", file_name(name)), address.map_or(Log::Configured, Log::At));
        Source { directory, pages: NODE, http_address: status_address.to_owned(), log }
    }

    pub(super) fn is_at(&self, address: &str) -> bool {
        self.http_address == address.split_once("://").map_or(address, |(_, rest)| rest)
    }

    /// Collects all files, with the log since `start_time` in Unix milliseconds.
    pub(super) async fn collect(&self, channels: &net::ChannelConfig, start_time: i64) -> Vec<Part> {
        let page = async |(file, path, kind): &Page| {
            (format!("{}/{file}", self.directory), self.page(channels, path, *kind).await)
        };
        let mut parts = join_all(self.pages.iter().map(page)).await;
        let address = match &self.log {
            Log::None => return parts,
            // Spares the long timeout of a search.
            _ if parts.iter().all(|(_, contents)| contents.is_err()) => Err(anyhow!("the process does not respond")),
            Log::At(address) => Ok(address.clone()),
            Log::Configured => self.configured_address(channels).await,
        };
        let log = async { logs::search(&address?, channels, start_time).await };
        let log = Box::pin(log).await.map_err(|error| anyhow!("{}; --log adds a file", crate::error_chain(&error)));
        parts.push((format!("{}/log.txt", self.directory), log));
        parts
    }

    async fn fetch(&self, channels: &net::ChannelConfig, path: &str) -> Result<String> {
        let response = net::fetch(&self.http_address, channels.tls.as_ref(), ("GET", path), b"", HTTP_TIMEOUT).await?;
        let body = String::from_utf8_lossy(&response.body).into_owned();
        // PD's errors are JSON strings.
        ensure!(response.status == 200, "HTTP status {}: {}", response.status, body.trim().trim_matches('"'));
        Ok(body)
    }

    async fn page(&self, channels: &net::ChannelConfig, path: &str, kind: Kind) -> Result<String> {
        let body = self.fetch(channels, path).await?;
        let scrub = match kind {
            Kind::Metrics => return Ok(body),
            Kind::Settings => scrub::settings,
            Kind::State => scrub::state,
        };
        let mut document: Value = serde_json::from_str(&body).context("the response is not JSON")?;
        scrub(&mut document);
        Ok(format!("{document:#}\n"))
    }

    /// Returns the host of the status address with the node's gRPC port.
    async fn configured_address(&self, channels: &net::ChannelConfig) -> Result<String> {
        let config: Value = serde_json::from_str(&self.fetch(channels, "/config").await?)?;
        let port = |name: &str| config["server"][name].as_str()?.rsplit_once(':')?.1.parse::<u16>().ok();
        let port = port("advertise-addr").or_else(|| port("addr")).filter(|port| *port != 0);
        let (host, _) = self.http_address.rsplit_once(':').context("the status address has no port")?;
        Ok(format!("{host}:{}", port.context("only PD knows the node's port")?))
    }
}

/// Replaces whatever could lead out of a directory.
pub(super) fn file_name(name: &str) -> String {
    name.replace(|character: char| !character.is_ascii_alphanumeric() && !"-_.".contains(character), "_")
}
