//! Members of a placement driver as processes of their own, which are killed, come and go one by one.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::certificates::{scheme, shared};
use crate::http;
use crate::process::{self, Process, log_of, wait_for};

/// See the module. When a test fails it says what they have logged. Member `at` is called `m{at}`.
pub struct Members {
    /// Where each of them answers, whether it runs or not.
    pub addresses: Vec<String>,
    /// Those that run.
    pub running: Vec<Option<Process>>,
    /// What the command of each begins with.
    prefixes: Vec<Vec<String>>,
    folder: PathBuf,
}

impl Members {
    /// Places for so many members, none of which runs.
    ///
    /// # Panics
    /// If there are no ports.
    pub fn new(folder: &Path, count: usize) -> Members {
        let held: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port")).collect();
        let address = |listener: &TcpListener| listener.local_addr().expect("bound").to_string();
        Members::behind(folder, held.iter().map(|listener| (Vec::new(), address(listener))))
    }

    /// Places for members at these addresses, each behind what its command begins with. None of them runs.
    pub fn behind(folder: &Path, places: impl Iterator<Item = (Vec<String>, String)>) -> Members {
        let (prefixes, addresses): (Vec<_>, Vec<_>) = places.unzip();
        let running = addresses.iter().map(|_| None).collect();
        Members { addresses, running, prefixes, folder: folder.to_owned() }
    }

    /// Starts the first three as a new group.
    ///
    /// # Panics
    /// If one does not start.
    pub fn begin_all_three(&mut self) {
        (0..3).for_each(|at| self.begin_of_three(at));
    }

    /// The folder of a member.
    pub fn data_dir(&self, at: usize) -> PathBuf {
        self.folder.join(format!("m{at}"))
    }

    /// Starts a member with more arguments than it always has.
    ///
    /// # Panics
    /// If it does not start.
    pub fn begin(&mut self, at: usize, more: &[&str]) {
        let name = format!("m{at}");
        let arguments = [&["pd", "--addr", &self.addresses[at], "--name", &name][..], more].concat();
        self.running[at] = Some(Process::start(&self.prefixes[at], &arguments, &self.data_dir(at)));
    }

    /// Starts one of the three that were a group from the beginning.
    ///
    /// # Panics
    /// If it does not start.
    pub fn begin_of_three(&mut self, at: usize) {
        let member = |(at, address): (usize, &String)| format!("m{at}={}://{address}", scheme());
        let cluster = self.addresses.iter().take(3).enumerate().map(member).collect::<Vec<_>>().join(",");
        self.begin(at, &["--initial-cluster", &cluster]);
    }

    /// Starts a new member, which another one lets in.
    ///
    /// # Panics
    /// If it does not start.
    pub fn join(&mut self, at: usize, through: usize) {
        let url = format!("{}://{}", scheme(), self.addresses[through]);
        self.begin(at, &["--join", &url]);
    }

    /// What a member answers to a GET; nothing if it cannot be asked.
    fn get(&self, at: usize, path: &str) -> Option<Value> {
        let answer = http::try_ask(&self.addresses[at], shared(), &http::get(path)).ok()?;
        serde_json::from_str(&answer.body).ok()
    }

    /// The member that says of itself that it leads.
    ///
    /// # Panics
    /// If there is none for a minute.
    pub fn leader(&self) -> usize {
        let mut leader = None;
        wait_for("a leader", || {
            let says = |at: &usize| {
                let members = self.get(*at, "/pd/api/v1/members");
                members.is_some_and(|members| members["leader"]["name"] == format!("m{at}").as_str())
            };
            leader = (0..self.running.len()).filter(|at| self.running[*at].is_some()).find(says);
            leader.is_some()
        });
        leader.expect("just found")
    }

    /// Waits until a member lists so many, all of which vote and are healthy.
    ///
    /// # Panics
    /// If it does not within a minute.
    pub fn until_whole(&self, at: usize, count: usize) {
        wait_for(&format!("{count} members"), || {
            let list = |path: &str, key: &str| -> Vec<Value> {
                let answer = self.get(at, path).unwrap_or_default();
                let list = if key.is_empty() { &answer } else { &answer[key] };
                list.as_array().cloned().unwrap_or_default()
            };
            let members = list("/pd/api/v1/members", "members");
            let health = list("/pd/api/v1/health", "");
            let vote = members.iter().filter(|member| member["is_learner"] == false).count();
            let healthy = health.iter().filter(|member| member["health"] == true).count();
            (members.len(), vote, healthy) == (count, count, count)
        });
    }

    /// Runs `ctl member` at a member: whether it agrees, and what it says.
    ///
    /// # Panics
    /// If it cannot be run.
    pub fn ctl(&self, at: usize, words: &[&str]) -> (bool, String) {
        let output = process::command().args(["ctl", "--pd", &self.addresses[at], "member"]).args(words).output();
        let output = output.expect("ctl runs");
        let text = if output.status.success() { output.stdout } else { output.stderr };
        (output.status.success(), String::from_utf8(text).expect("text"))
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (0..self.addresses.len()).for_each(|at| eprintln!("== m{at}\n{}", log_of(&self.data_dir(at))));
        }
    }
}
