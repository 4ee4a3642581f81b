//! A single-node cluster in child processes, with a client.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context as _, Result, ensure};

use crate::client::tikv::{RpcMode, Tikv, address};
use crate::server::child::Child;
use crate::server::monitor::Monitor;
use crate::workload::data::{RAW, key};
use crate::workload::raw;

/// PD and one node.
pub(crate) struct Cluster {
    child: Child,
    /// The monitor of the node's process.
    pub(crate) monitor: Monitor,
    /// The monitor of PD's process.
    pub(crate) pd_monitor: Monitor,
    pub(crate) client: Rc<Tikv>,
}

pub(crate) struct ClusterConfig<'a> {
    /// The binary to run; `None` for this one.
    pub(crate) build: Option<&'a Path>,
    pub(crate) io: &'a str,
    pub(crate) cores: usize,
    pub(crate) dir: PathBuf,
    pub(crate) allow_buffered: bool,
    /// Client connections per node.
    pub(crate) connections: usize,
    /// TLS certificates of the cluster and its clients.
    pub(crate) security: &'a net::TlsConfig,
    /// Extra TOML for the nodes' configuration file.
    pub(crate) settings: String,
}

impl ClusterConfig<'_> {
    /// Runs `basalt dev` with PD and `nodes` nodes, which exit with it.
    pub(super) async fn dev(&self, nodes: usize) -> Result<Child> {
        let (nodes, dir) = (nodes.to_string(), self.dir.display().to_string());
        let mut arguments = vec!["dev", "--die-with-parent", "--nodes", &nodes, "--pd-port", "0", "--data-dir", &dir];
        let node_flags = self.node_flags()?;
        arguments.extend(node_flags.iter().map(String::as_str));
        Child::launch(self.build, &arguments, &self.dir.with_extension("log"))?.ready().await
    }

    /// Returns the node flags common to `dev` and `serve`. Writes the configuration file if one is needed.
    pub(super) fn node_flags(&self) -> Result<Vec<String>> {
        let mut arguments = vec!["--cores".into(), self.cores.to_string(), "--io".into(), self.io.to_owned()];
        if self.allow_buffered {
            arguments.push("--allow-buffered".into());
        }
        if self.security.is_enabled() || !self.settings.is_empty() {
            let file = self.dir.with_extension("toml");
            let security = if self.security.is_enabled() { security_table(self.security) } else { String::new() };
            let written = std::fs::write(&file, format!("{}\n{security}", self.settings));
            written.with_context(|| format!("failed to write {}", file.display()))?;
            arguments.extend(["--config".into(), file.display().to_string()]);
        }
        Ok(arguments)
    }

    /// Connects a client through the PD endpoint `pd` and waits for one request to succeed.
    pub(super) async fn client(&self, pd: &str) -> Result<Rc<Tikv>> {
        let client = Rc::new(Tikv::connect(&[pd.to_owned()], self.tls()?, self.connections).await?);
        let response = raw::get(&client, (0, RpcMode::Unary), key(RAW, 0)).await?;
        ensure!(response.error.is_empty(), "the first request failed: {}", response.error);
        Ok(client)
    }

    pub(super) fn tls(&self) -> Result<Option<net::Tls>> {
        Ok(self.security.clone().load()?)
    }
}

impl Cluster {
    /// Starts the cluster and waits for the first request to succeed.
    pub(crate) async fn start(config: &ClusterConfig<'_>) -> Result<Cluster> {
        let child = config.dev(1).await?;
        let node = &child.ready["nodes"][0];
        let pid = |value: &serde_json::Value| {
            let pid = value.as_u64().and_then(|pid| u32::try_from(pid).ok());
            pid.map(|pid| vec![pid]).context("the ready line lacks a process ID")
        };
        let monitor = Monitor {
            status: vec![address(node["status"].as_str().unwrap_or_default())?],
            pids: pid(&node["pid"])?,
            tls: config.tls()?,
        };
        let pd_monitor = Monitor { pids: pid(&child.ready["pd_pid"])?, ..Monitor::default() };
        let client = config.client(child.ready["pd"].as_str().unwrap_or_default()).await?;
        Ok(Cluster { child, monitor, pd_monitor, client })
    }

    pub(crate) async fn stop(self) {
        self.child.stop().await;
    }
}

/// Renders the `[security]` table of a node's configuration file.
fn security_table(security: &net::TlsConfig) -> String {
    let quoted = |path: &Path| serde_json::Value::from(path.display().to_string());
    format!(
        "[security]\nca-path = {}\ncert-path = {}\nkey-path = {}\ncert-allowed-cn = {}\n",
        quoted(&security.ca_path),
        quoted(&security.cert_path),
        quoted(&security.key_path),
        serde_json::Value::from(security.cert_allowed_cn.clone()),
    )
}
