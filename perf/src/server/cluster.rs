//! A cluster of one node as a child, and a client of it.

use std::path::Path;
use std::rc::Rc;

use proto::kvrpcpb::RawGetRequest;

use crate::client::tikv::{Carriage, Tikv, address};
use crate::server::child::Child;
use crate::server::monitor::Watched;
use crate::workload::data::{RAW, key};

/// A placement driver and one node.
pub(crate) struct Cluster {
    child: Child,
    /// Its node, and its placement driver.
    pub(crate) watched: Watched,
    pub(crate) driver: Watched,
    pub(crate) client: Rc<Tikv>,
}

/// What a cluster is started with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterConfig<'a> {
    /// The program, if it is not this one.
    pub(crate) build: Option<&'a Path>,
    pub(crate) io: &'a str,
    /// Of each node.
    pub(crate) cores: usize,
    pub(crate) folder: &'a Path,
    pub(crate) allow_buffered: bool,
    /// Connections of the client to each node.
    pub(crate) connections: usize,
    /// The certificates of the cluster, and of whoever talks to it.
    pub(crate) security: &'a net::TlsConfig,
    /// More of the nodes' configuration file (TOML).
    pub(crate) settings: &'a str,
}

impl ClusterConfig<'_> {
    /// Starts a placement driver and so many nodes, which end with it.
    ///
    /// # Errors
    /// Why they do not get ready.
    pub(super) async fn dev(&self, nodes: usize) -> Result<Child, String> {
        let (nodes, folder) = (nodes.to_string(), self.folder.display().to_string());
        let mut arguments =
            vec!["dev", "--die-with-parent", "--nodes", &nodes, "--pd-port", "0", "--data-dir", &folder];
        let of_nodes = self.of_nodes()?;
        arguments.extend(of_nodes.iter().map(String::as_str));
        Child::launch(self.build, &arguments, &self.folder.with_extension("log"))?.ready().await
    }

    /// What nodes are told, by whoever starts them. Writes their configuration file if they need one.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(super) fn of_nodes(&self) -> Result<Vec<String>, String> {
        let mut arguments = vec!["--cores".into(), self.cores.to_string(), "--io".into(), self.io.to_owned()];
        if self.allow_buffered {
            arguments.push("--allow-buffered".into());
        }
        if self.security.is_on() || !self.settings.is_empty() {
            let file = self.folder.with_extension("toml");
            let security = if self.security.is_on() { security_table(self.security) } else { String::new() };
            let written = std::fs::write(&file, format!("{}\n{security}", self.settings));
            written.map_err(|error| format!("{}: {error}", file.display()))?;
            arguments.extend(["--config".into(), file.display().to_string()]);
        }
        Ok(arguments)
    }

    /// A client of the cluster with the placement driver `pd`, once the first request was answered.
    ///
    /// # Errors
    /// Why it was not.
    pub(super) async fn client(&self, pd: &str) -> Result<Rc<Tikv>, String> {
        let client = Rc::new(Tikv::connect(&[pd.to_owned()], self.tls()?, self.connections).await?);
        let (key, request) = (key(RAW, 0), RawGetRequest { key: key(RAW, 0), ..Default::default() });
        let answer = client.ask((0, Carriage::Unary), &key, request).await?;
        if answer.error.is_empty() { Ok(client) } else { Err(format!("the first answer is {}", answer.error)) }
    }

    /// The certificates of whoever talks to the cluster.
    ///
    /// # Errors
    /// What is wrong with them.
    pub(super) fn tls(&self) -> Result<Option<net::Tls>, String> {
        self.security.clone().load().map_err(|error| error.to_string())
    }
}

impl Cluster {
    /// Starts it; returns when the first request was answered.
    ///
    /// # Errors
    /// Why it does not answer.
    pub(crate) async fn start(config: ClusterConfig<'_>) -> Result<Cluster, String> {
        let child = config.dev(1).await?;
        let node = &child.ready["nodes"][0];
        let pid = |value: &serde_json::Value| {
            let pid = value.as_u64().and_then(|pid| u32::try_from(pid).ok());
            pid.map(|pid| vec![pid]).ok_or("a process that does not say which it is")
        };
        let watched = Watched {
            status: vec![address(node["status"].as_str().unwrap_or_default())?],
            pids: pid(&node["pid"])?,
            tls: config.tls()?,
        };
        let driver = Watched { pids: pid(&child.ready["pd_pid"])?, ..Watched::default() };
        let client = config.client(child.ready["pd"].as_str().unwrap_or_default()).await?;
        Ok(Cluster { child, watched, driver, client })
    }

    /// Stops it and waits for that.
    pub(crate) async fn stop(self) {
        self.child.stop().await;
    }
}

/// The certificates as a node's configuration file.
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
