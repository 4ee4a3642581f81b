//! A cluster whose nodes run in separate processes and can be killed and restarted individually.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use serde_json::Value;

use crate::client::tikv::Tikv;
use crate::server::child::{self, Child};
use crate::server::cluster::ClusterConfig;
use crate::server::cpus::Cpus;
use crate::server::monitor::Monitor;

/// Time limit for replicas to be placed or to catch up.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PD_TIMEOUT: Duration = Duration::from_secs(5);
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// Node flags that enable slow-disk fault injection.
pub(crate) const SLOW_DISK_FLAGS: &[&str] = &["--inject-fault", "slow"];

/// PD and several nodes. All processes share the server's CPU and exit when this value is dropped.
pub(crate) struct MultiNode<'a> {
    config: ClusterConfig<'a>,
    cpus: Cpus,
    /// A `basalt dev` process that runs only PD.
    dev: Child,
    pd: String,
    nodes: Vec<Node>,
}

/// A node. It keeps its data directory and addresses across restarts.
struct Node {
    dir: PathBuf,
    flags: &'static [&'static str],
    address: SocketAddr,
    status: SocketAddr,
    store_id: u64,
    /// `None` while the node is down.
    child: Option<Child>,
}

impl<'a> MultiNode<'a> {
    /// Starts PD and `nodes` nodes. Leaves the calling thread pinned to the generator's CPU.
    pub(crate) async fn start(config: ClusterConfig<'a>, cpus: Cpus, nodes: usize) -> Result<MultiNode<'a>> {
        cpus.pin_to_server();
        let dev = config.dev(0).await;
        cpus.pin_to_generator();
        let dev = dev?;
        let pd = dev.ready["pd"].as_str().unwrap_or_default().to_owned();
        let mut cluster = MultiNode { config, cpus, dev, pd, nodes: Vec::new() };
        for _ in 0..nodes {
            cluster.add(&[]).await?;
        }
        Ok(cluster)
    }

    /// Adds and starts a node with the extra `flags`.
    pub(crate) async fn add(&mut self, flags: &'static [&'static str]) -> Result<()> {
        let dir = self.config.dir.join(format!("node-{}", self.nodes.len() + 1));
        self.nodes.push(Node { dir, flags, address: ANY_PORT, status: ANY_PORT, store_id: 0, child: None });
        self.launch(self.nodes.len() - 1).await
    }

    /// Starts a stopped node and waits until it is ready.
    pub(crate) async fn launch(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        let (address_text, status) = (node.address.to_string(), node.status.to_string());
        let dir = node.dir.display().to_string();
        let mut arguments = vec!["serve", "--die-with-parent", "--no-pin", "--idle-spin-us", "0", "--pd", &self.pd];
        arguments.extend(["--addr", &address_text, "--status-addr", &status, "--data-dir", &dir]);
        arguments.extend(node.flags);
        let node_flags = self.config.node_flags()?;
        arguments.extend(node_flags.iter().map(String::as_str));
        // A load may be running, so stay on the server's CPU only to spawn the process.
        self.cpus.pin_to_server();
        let starting = Child::launch(self.config.build, &arguments, &node.dir.with_extension("log"));
        self.cpus.pin_to_generator();
        let child = starting?.ready().await?;
        node.address = child.address("address")?;
        node.status = child.address("status")?;
        node.store_id = child.ready["store_id"].as_u64().context("the node's ready line lacks a store ID")?;
        node.child = Some(child);
        Ok(())
    }

    /// Kills a node with SIGKILL and waits for it to exit. Does nothing if the node is down.
    pub(crate) async fn kill(&mut self, number: usize) {
        if let Some(child) = self.nodes[number].child.take() {
            child.kill().await;
        }
    }

    pub(crate) async fn pause(&self, number: usize, time: Duration) {
        if let Some(child) = &self.nodes[number].child {
            child.set_suspended(true);
            executor::sleep(time).await;
            child.set_suspended(false);
        }
    }

    /// Suspends or resumes all nodes.
    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        self.nodes.iter().filter_map(|node| node.child.as_ref()).for_each(|child| child.set_suspended(is_suspended));
    }

    /// Stops each node, which flushes its memtables, and starts it with `settings` as its configuration file.
    pub(crate) async fn restart(&mut self, settings: String) -> Result<()> {
        self.config.settings = settings;
        for number in 0..self.nodes.len() {
            if let Some(child) = self.nodes[number].child.take() {
                child.stop().await;
            }
            self.launch(number).await?;
        }
        Ok(())
    }

    /// Returns the directory that holds the data of all nodes.
    pub(crate) fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// Returns PD's endpoint.
    pub(crate) fn pd(&self) -> &str {
        &self.pd
    }

    /// Delays each log write of a node by `millis` for `time`. The node must have [`SLOW_DISK_FLAGS`].
    pub(crate) async fn slow_down(&self, number: usize, millis: u64, time: Duration) -> Result<()> {
        let trigger_file = child::trigger_file(&self.nodes[number].dir);
        let context = || format!("failed to update {}", trigger_file.display());
        std::fs::write(&trigger_file, millis.to_string()).with_context(context)?;
        executor::sleep(time).await;
        std::fs::remove_file(&trigger_file).with_context(context)
    }

    /// Returns the number of leaders on each node.
    pub(crate) async fn leaders(&self) -> Result<Vec<usize>> {
        let list = self.pd_request("GET", "/pd/api/v1/regions", "").await?;
        let led =
            |store: u64| items(&list["regions"]).iter().filter(|region| region["leader"]["store_id"] == store).count();
        Ok(self.stores().into_iter().map(led).collect())
    }

    /// Raises PD's add-peer store limit, which defaults to a few peers per minute.
    pub(crate) async fn lift_store_limits(&self) -> Result<()> {
        self.pd_request("POST", "/pd/api/v1/stores/limit", "{\"rate\": 2000, \"type\": \"add-peer\"}").await.map(drop)
    }

    /// Returns the store ID of each node.
    pub(crate) fn stores(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.store_id).collect()
    }

    /// Returns a monitor of the running nodes.
    pub(crate) fn monitor(&self) -> Result<Monitor> {
        let running = self.nodes.iter().filter_map(|node| Some((node.status, node.child.as_ref()?.id())));
        let (status, pids) = running.unzip();
        Ok(Monitor { status, pids, tls: self.config.tls()? })
    }

    /// Connects a new client and waits for one request to succeed.
    pub(crate) async fn client(&self) -> Result<Rc<Tikv>> {
        self.config.client(&self.pd).await
    }

    /// Lets PD place replicas even on a nearly full disk, and waits until every node has a replica of every region.
    ///
    /// # Errors
    /// Fails if it takes more than a minute.
    pub(crate) async fn replicate(&self) -> Result<()> {
        self.pd_request("POST", "/pd/api/v1/config", "{\"low-space-ratio\": 0.999}").await?;
        self.wait_for_replicas().await
    }

    /// Waits until every region has a voter on each node and no pending peer.
    ///
    /// # Errors
    /// Fails if it takes more than a minute.
    pub(crate) async fn wait_for_replicas(&self) -> Result<()> {
        let started = executor::now();
        while executor::now().since(started) < PLACEMENT_TIMEOUT {
            if all_replicated(&self.pd_request("GET", "/pd/api/v1/regions", "").await?, self.nodes.len()) {
                return Ok(());
            }
            executor::sleep(POLL_INTERVAL).await;
        }
        let (count, seconds) = (self.nodes.len(), PLACEMENT_TIMEOUT.as_secs());
        Err(anyhow!("some regions still lack {count} up-to-date replicas after {seconds} s"))
    }

    /// Runs `basalt ctl consistency --all` and returns the number of regions checked.
    pub(crate) async fn compare(&self) -> Result<usize> {
        let mut arguments: Vec<OsString> = ["ctl", "--pd", &self.pd].map(OsString::from).to_vec();
        arguments.extend(self.config.security.flags());
        arguments.extend(["consistency", "--all"].map(OsString::from));
        let compared = Child::output(arguments).await?;
        // Other lines describe regions that were merged during the check.
        Ok(compared.lines().filter(|line| line.contains(": the same at entry ")).count())
    }

    async fn pd_request(&self, method: &str, path: &str, body: &str) -> Result<Value> {
        let tls = self.config.tls()?;
        let response = net::fetch(&self.pd, tls.as_ref(), (method, path), body.as_bytes(), PD_TIMEOUT).await;
        let response = response.with_context(|| format!("PD request {path} failed"))?;
        match response.status {
            200 => serde_json::from_slice(&response.body).with_context(|| format!("invalid PD response to {path}")),
            status => Err(anyhow!("PD request {path} returned status {status}")),
        }
    }

    /// Stops the nodes and then PD, and waits for them to exit.
    pub(crate) async fn stop(self) {
        for child in self.nodes.into_iter().filter_map(|node| node.child) {
            child.stop().await;
        }
        self.dev.stop().await;
    }
}

/// Returns whether every region in PD's `list` has exactly `voters` peers, all of them voters and none pending.
fn all_replicated(list: &Value, voters: usize) -> bool {
    let is_replicated = |region: &Value| {
        let (peers, pending) = (items(&region["peers"]), items(&region["pending_peers"]));
        peers.len() == voters && peers.iter().all(|peer| peer["role_name"] == "Voter") && pending.is_empty()
    };
    let regions = items(&list["regions"]);
    !regions.is_empty() && regions.iter().all(is_replicated)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_region_is_replicated_when_all_voters_have_caught_up() {
        let voter = json!({ "role_name": "Voter" });
        let one = |peers: Vec<&Value>, pending: Vec<&Value>| json!({ "peers": peers, "pending_peers": pending });
        let check = |regions: &[Value]| all_replicated(&json!({ "regions": regions }), 2);
        let replicated = one(vec![&voter, &voter], vec![]);
        assert!(check(&[replicated.clone(), json!({ "peers": [voter, voter] })]));
        assert!(!check(&[]), "PD has no regions yet");
        assert!(!check(&[replicated.clone(), one(vec![&voter], vec![])]));
        assert!(!check(&[replicated.clone(), one(vec![&voter, &voter], vec![&voter])]));
        assert!(!check(&[one(vec![&voter, &json!({ "role_name": "Learner" })], vec![])]));
    }
}
