//! PD members as separate processes that can be killed, added and removed individually.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::certificates::{scheme, shared};
use crate::http;
use crate::process::{self, Process, log_of, wait_for};

/// A group of PD members named `m0`, `m1` and so on. Prints their logs if the test fails.
pub struct PdCluster {
    /// The address of each member, running or not.
    pub addresses: Vec<String>,
    /// The process of each member, if running.
    pub running: Vec<Option<Process>>,
    /// The wrapper command of each member.
    prefixes: Vec<Vec<String>>,
    dir: PathBuf,
}

impl PdCluster {
    /// Picks addresses for `count` members. Starts none of them.
    ///
    /// # Panics
    /// If no port is free.
    pub fn new(dir: &Path, count: usize) -> PdCluster {
        PdCluster::with_prefixes(dir, (0..count).map(|_| (Vec::new(), test_support::reserve_address().to_string())))
    }

    /// Takes a wrapper command and an address for each member. Starts none of them.
    pub fn with_prefixes(dir: &Path, members: impl Iterator<Item = (Vec<String>, String)>) -> PdCluster {
        let (prefixes, addresses): (Vec<_>, Vec<_>) = members.unzip();
        let running = addresses.iter().map(|_| None).collect();
        PdCluster { addresses, running, prefixes, dir: dir.to_owned() }
    }

    /// Bootstraps a new group from the first three members.
    ///
    /// # Panics
    /// If a member fails to start.
    pub fn start_initial_members(&mut self) {
        (0..3).for_each(|index| self.start_initial_member(index));
    }

    /// Returns a member's data directory.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.join(format!("m{index}"))
    }

    /// Starts a member with extra arguments.
    ///
    /// # Panics
    /// If the member fails to start.
    pub fn start_member(&mut self, index: usize, more: &[&str]) {
        let name = format!("m{index}");
        let arguments = [&["pd", "--addr", &self.addresses[index], "--name", &name][..], more].concat();
        self.running[index] = Some(Process::start(&self.prefixes[index], &arguments, &self.data_dir(index)));
    }

    /// Starts one of the three initial members.
    ///
    /// # Panics
    /// If the member fails to start.
    pub fn start_initial_member(&mut self, index: usize) {
        let member = |(index, address): (usize, &String)| format!("m{index}={}://{address}", scheme());
        let cluster = self.addresses.iter().take(3).enumerate().map(member).collect::<Vec<_>>().join(",");
        self.start_member(index, &["--initial-cluster", &cluster]);
    }

    /// Starts a new member that joins via the member `through`.
    ///
    /// # Panics
    /// If the member fails to start.
    pub fn join(&mut self, index: usize, through: usize) {
        let url = format!("{}://{}", scheme(), self.addresses[through]);
        self.start_member(index, &["--join", &url]);
    }

    /// Sends a GET to a member. Returns `None` if it is unreachable.
    fn get(&self, index: usize, path: &str) -> Option<Value> {
        let response = http::try_send(&self.addresses[index], shared(), &http::get(path)).ok()?;
        serde_json::from_str(&response.body).ok()
    }

    /// Returns the index of the member that reports itself as the leader.
    ///
    /// # Panics
    /// If there is no leader for a minute.
    pub fn leader(&self) -> usize {
        let mut leader = None;
        wait_for("a leader", || {
            let claims_leadership = |index: &usize| {
                let members = self.get(*index, "/pd/api/v1/members");
                members.is_some_and(|members| members["leader"]["name"] == format!("m{index}").as_str())
            };
            leader = (0..self.running.len()).filter(|index| self.running[*index].is_some()).find(claims_leadership);
            leader.is_some()
        });
        leader.expect("a leader")
    }

    /// Waits until a member lists exactly `count` members, all of them healthy voters.
    ///
    /// # Panics
    /// If it takes more than a minute.
    pub fn wait_for_healthy_voters(&self, index: usize, count: usize) {
        wait_for(&format!("{count} members"), || {
            let list = |path: &str, key: &str| -> Vec<Value> {
                let response = self.get(index, path).unwrap_or_default();
                let list = if key.is_empty() { &response } else { &response[key] };
                list.as_array().cloned().unwrap_or_default()
            };
            let members = list("/pd/api/v1/members", "members");
            let health = list("/pd/api/v1/health", "");
            let voters = members.iter().filter(|member| member["is_learner"] == false).count();
            let healthy = health.iter().filter(|member| member["health"] == true).count();
            (members.len(), voters, healthy) == (count, count, count)
        });
    }

    /// Runs `ctl member` against a member. Returns whether it succeeded, and its output or error.
    ///
    /// # Panics
    /// If the process cannot be spawned.
    pub fn ctl(&self, index: usize, args: &[&str]) -> (bool, String) {
        let output = process::command().args(["ctl", "--pd", &self.addresses[index], "member"]).args(args).output();
        let output = output.expect("ctl runs");
        let text = if output.status.success() { output.stdout } else { output.stderr };
        (output.status.success(), String::from_utf8(text).expect("text"))
    }
}

impl Drop for PdCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (0..self.addresses.len()).for_each(|index| eprintln!("== m{index}\n{}", log_of(&self.data_dir(index))));
        }
    }
}
