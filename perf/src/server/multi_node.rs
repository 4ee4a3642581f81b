//! A placement driver and several nodes, each a process of its own that can be killed and started again.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use serde_json::Value;

use crate::client::tikv::{Tikv, address};
use crate::server::child::{self, Child};
use crate::server::cluster::ClusterConfig;
use crate::server::cpus::Cpus;
use crate::server::monitor::Watched;

/// How long replicas may take to be placed, or to catch up.
const PLACING_TIME: Duration = Duration::from_secs(60);
/// Between two looks at them.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// How long the placement driver may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(5);
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// Flags of a node whose disk can be made slow.
pub(crate) const MAY_BE_SLOW: &[&str] = &["--plant", "slow"];

/// See the module. All processes share the server's CPU, and end with this value.
pub(crate) struct Fleet<'a> {
    config: ClusterConfig<'a>,
    cpus: Cpus,
    /// It runs the placement driver, and no node.
    dev: Child,
    pd: String,
    members: Vec<Member>,
}

/// A node over all its lives: each has the same folder and addresses.
struct Member {
    folder: PathBuf,
    flags: &'static [&'static str],
    address: SocketAddr,
    status: SocketAddr,
    store_id: u64,
    /// `None` between two lives.
    child: Option<Child>,
}

impl<'a> Fleet<'a> {
    /// Starts it. The calling thread is on the generator's CPU afterwards.
    ///
    /// # Errors
    /// Which process does not start.
    pub(crate) async fn start(config: ClusterConfig<'a>, cpus: Cpus, nodes: usize) -> Result<Fleet<'a>, String> {
        cpus.pin_to_server();
        let dev = config.dev(0).await;
        cpus.pin_to_generator();
        let dev = dev?;
        let pd = dev.ready["pd"].as_str().unwrap_or_default().to_owned();
        let mut fleet = Fleet { config, cpus, dev, pd, members: Vec::new() };
        for _ in 0..nodes {
            fleet.add(&[]).await?;
        }
        Ok(fleet)
    }

    /// Starts one more node, which has `flags` besides the usual ones.
    ///
    /// # Errors
    /// Why it does not serve.
    pub(crate) async fn add(&mut self, flags: &'static [&'static str]) -> Result<(), String> {
        let folder = self.config.folder.join(format!("node-{}", self.members.len() + 1));
        self.members.push(Member { folder, flags, address: ANY_PORT, status: ANY_PORT, store_id: 0, child: None });
        self.launch(self.members.len() - 1).await
    }

    /// Starts a node that does not run, and waits until it serves.
    ///
    /// # Errors
    /// Why it does not.
    pub(crate) async fn launch(&mut self, number: usize) -> Result<(), String> {
        let member = &mut self.members[number];
        let (address_text, status) = (member.address.to_string(), member.status.to_string());
        let folder = member.folder.display().to_string();
        let mut arguments = vec!["serve", "--die-with-parent", "--no-pin", "--idle-spin-us", "0", "--pd", &self.pd];
        arguments.extend(["--addr", &address_text, "--status-addr", &status, "--data-dir", &folder]);
        arguments.extend(member.flags);
        let of_nodes = self.config.of_nodes()?;
        arguments.extend(of_nodes.iter().map(String::as_str));
        // The generator may be at work meanwhile, so it leaves its CPU for no longer than this takes.
        self.cpus.pin_to_server();
        let starting = Child::launch(self.config.build, &arguments, &member.folder.with_extension("log"));
        self.cpus.pin_to_generator();
        let child = starting?.ready().await?;
        member.address = address(child.ready["address"].as_str().unwrap_or_default())?;
        member.status = address(child.ready["status"].as_str().unwrap_or_default())?;
        member.store_id = child.ready["store_id"].as_u64().ok_or("a node without a store id")?;
        member.child = Some(child);
        Ok(())
    }

    /// Kills a node (SIGKILL) and waits for its end. One that does not run stays so.
    pub(crate) async fn kill(&mut self, number: usize) {
        if let Some(child) = self.members[number].child.take() {
            child.kill().await;
        }
    }

    /// Lets a node stand still for `time`.
    pub(crate) async fn pause(&self, number: usize, time: Duration) {
        if let Some(child) = &self.members[number].child {
            child.pause(time).await;
        }
    }

    /// For `time`, each log write of a node that [`MAY_BE_SLOW`] takes `millis` longer.
    ///
    /// # Errors
    /// If the node cannot be told.
    pub(crate) async fn slow_down(&self, number: usize, millis: u64, time: Duration) -> Result<(), String> {
        let switch = child::switch(&self.members[number].folder);
        let text = |error| format!("{}: {error}", switch.display());
        std::fs::write(&switch, millis.to_string()).map_err(text)?;
        executor::sleep(time).await;
        std::fs::remove_file(&switch).map_err(text)
    }

    /// How many regions each node leads.
    ///
    /// # Errors
    /// If the placement driver does not say.
    pub(crate) async fn leaders(&self) -> Result<Vec<usize>, String> {
        let list = self.ask("GET", "/pd/api/v1/regions", "").await?;
        let regions = list["regions"].as_array().map_or(&[][..], Vec::as_slice);
        let led = |store: u64| regions.iter().filter(|region| region["leader"]["store_id"] == store).count();
        Ok(self.stores().into_iter().map(led).collect())
    }

    /// Lets stores take replicas as fast as they can: by default each gets a few a minute.
    ///
    /// # Errors
    /// If the placement driver refuses.
    pub(crate) async fn lift_store_limits(&self) -> Result<(), String> {
        self.ask("POST", "/pd/api/v1/stores/limit", "{\"rate\": 2000, \"type\": \"add-peer\"}").await.map(drop)
    }

    /// The store of each node.
    pub(crate) fn stores(&self) -> Vec<u64> {
        self.members.iter().map(|member| member.store_id).collect()
    }

    /// The nodes that run.
    ///
    /// # Errors
    /// What is wrong with the certificates.
    pub(crate) fn watched(&self) -> Result<Watched, String> {
        let running = self.members.iter().filter_map(|member| Some((member.status, member.child.as_ref()?.id())));
        let (status, pids) = running.unzip();
        Ok(Watched { status, pids, tls: self.config.tls()? })
    }

    /// A new client, once the first request was answered.
    ///
    /// # Errors
    /// Why it was not.
    pub(crate) async fn client(&self) -> Result<Rc<Tikv>, String> {
        self.config.client(&self.pd).await
    }

    /// Has a replica of every region placed on each node, however full the disk is, and waits for that.
    ///
    /// # Errors
    /// If it takes more than a minute.
    pub(crate) async fn replicate(&self) -> Result<(), String> {
        self.ask("POST", "/pd/api/v1/config", "{\"low-space-ratio\": 0.999}").await?;
        self.wait_for_replicas().await
    }

    /// Waits until every region has a voter on each node, and none of them is behind.
    ///
    /// # Errors
    /// If it takes more than a minute.
    pub(crate) async fn wait_for_replicas(&self) -> Result<(), String> {
        let begin = executor::now();
        while executor::now().since(begin) < PLACING_TIME {
            if are_whole(&self.ask("GET", "/pd/api/v1/regions", "").await?, self.members.len()) {
                return Ok(());
            }
            executor::sleep(LOOK_PAUSE).await;
        }
        Err(format!("regions without {} replicas after {} s", self.members.len(), PLACING_TIME.as_secs()))
    }

    /// Compares the replicas of all regions in full, by `basalt ctl consistency --all`. Returns how many regions that were.
    ///
    /// # Errors
    /// If some differ, or could not be compared.
    pub(crate) async fn compare(&self) -> Result<usize, String> {
        let mut arguments: Vec<OsString> = ["ctl", "--pd", &self.pd].map(OsString::from).to_vec();
        arguments.extend(self.config.security.flags());
        arguments.extend(["consistency", "--all"].map(OsString::from));
        let compared = Child::output(arguments).await?;
        // The other lines are about regions that have merged meanwhile.
        Ok(compared.lines().filter(|line| line.contains(": the same at entry ")).count())
    }

    async fn ask(&self, method: &str, path: &str, body: &str) -> Result<Value, String> {
        let tls = self.config.tls()?;
        let answer = net::fetch(&self.pd, tls.as_ref(), (method, path), body.as_bytes(), ANSWER_TIME).await;
        let answer = answer.map_err(|error| format!("{path}: {error}"))?;
        match answer.status {
            200 => serde_json::from_slice(&answer.body).map_err(|error| format!("{path}: {error}")),
            status => Err(format!("{path} answers {status}")),
        }
    }

    /// Stops all processes, the nodes first, and waits for that.
    pub(crate) async fn stop(self) {
        for child in self.members.into_iter().filter_map(|member| member.child) {
            child.stop().await;
        }
        self.dev.stop().await;
    }
}

/// Whether every region of PD's list has so many voters and nothing else, and none of them is behind.
fn are_whole(list: &Value, voters: usize) -> bool {
    let is_whole = |region: &Value| {
        let peers = region["peers"].as_array().map_or(&[][..], Vec::as_slice);
        let is_behind = region["pending_peers"].as_array().is_some_and(|pending| !pending.is_empty());
        peers.len() == voters && peers.iter().all(|peer| peer["role_name"] == "Voter") && !is_behind
    };
    let regions = list["regions"].as_array().map_or(&[][..], Vec::as_slice);
    !regions.is_empty() && regions.iter().all(is_whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_region_is_whole_when_all_voters_are_there_and_have_caught_up() {
        let voter = json!({ "role_name": "Voter" });
        let one = |peers: Vec<&Value>, pending: Vec<&Value>| json!({ "peers": peers, "pending_peers": pending });
        let are = |regions: &[Value]| are_whole(&json!({ "regions": regions }), 2);
        let whole = one(vec![&voter, &voter], vec![]);
        assert!(are(&[whole.clone(), json!({ "peers": [voter, voter] })]));
        assert!(!are(&[]), "nothing is known yet");
        assert!(!are(&[whole.clone(), one(vec![&voter], vec![])]));
        assert!(!are(&[whole.clone(), one(vec![&voter, &voter], vec![&voter])]));
        assert!(!are(&[one(vec![&voter, &json!({ "role_name": "Learner" })], vec![])]));
    }
}
