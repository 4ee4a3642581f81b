//! Starting and waiting for processes, and a single-node `basalt dev` cluster with its own directory and ports.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::certificates::{self, Certificates};
use crate::http;

/// Destination of a process's log.
#[derive(Clone, Debug)]
pub enum Log {
    /// The test's standard error.
    Inherited,
    /// A file, opened for appending.
    File(PathBuf),
}

/// Starts a process and reads its `{"ready":…}` line. Returns `None` if it exits without one.
///
/// # Panics
/// If the process cannot be spawned.
pub fn start(mut command: Command, log: Log) -> Option<(Child, Value)> {
    let log = match log {
        Log::Inherited => Stdio::inherit(),
        Log::File(path) => File::options().create(true).append(true).open(path).expect("a log file").into(),
    };
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn().expect("basalt starts");
    let mut line = String::new();
    let stdout = child.stdout.take().expect("standard output is piped");
    BufReader::new(stdout).read_line(&mut line).expect("the ready line");
    match serde_json::from_str::<Value>(&line) {
        Ok(value) => Some((child, value["ready"].clone())),
        Err(_) => {
            child.wait().expect("the process exits");
            None
        }
    }
}

/// Returns a JSON value that must be a string.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().expect("text").to_string()
}

/// Sends a signal to a process. `name` has no `SIG` prefix.
///
/// # Panics
/// If the process is not running.
pub fn signal(name: &str, pid: u32) {
    let sent = Command::new("kill").args([&format!("-{name}"), &pid.to_string()]).status();
    assert!(sent.is_ok_and(|status| status.success()), "failed to signal process {pid}");
}

/// Returns the resident memory of a process in bytes.
///
/// # Panics
/// If the process is not running.
pub fn resident_bytes(pid: u32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
    let kib = line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number");
    kib << 10
}

/// A running `basalt dev` cluster with one node. Dropping it kills its processes.
pub struct DevCluster {
    dev: Child,
    /// PD's address.
    pub pd: String,
    /// Process id of PD.
    pub pd_pid: u32,
    /// Process id of the node.
    pub node_pid: u32,
    /// The node's store id.
    pub store_id: u64,
    /// The node's client address.
    pub address: SocketAddr,
    /// URL of the node's status port.
    pub status: String,
    /// The node's I/O backend, and why it was chosen.
    pub io: String,
}

/// Options for [`DevCluster::start`].
#[derive(Clone, Debug, Default)]
pub struct DevOptions {
    /// Data directory.
    pub data_dir: PathBuf,
    /// Cores of the node.
    pub cores: usize,
    /// `auto`, `uring` or `epoll`.
    pub io: String,
    /// Configuration file, if any.
    pub config: Option<PathBuf>,
    /// Extra flags of `basalt dev`.
    pub flags: Vec<String>,
}

/// Returns the path of the `basalt` binary: `BASALT_BIN`, or else that of `make build`, under `BASALT_TARGET_DIR`.
///
/// # Panics
/// If the binary is missing.
pub fn binary() -> PathBuf {
    if let Some(chosen) = std::env::var_os("BASALT_BIN").filter(|path| !path.is_empty()) {
        return std::fs::canonicalize(chosen).expect("BASALT_BIN names a file");
    }
    let target = std::env::var_os("BASALT_TARGET_DIR").unwrap_or_else(|| "../../target".into());
    let binary = std::path::absolute(Path::new(&target).join("release/basalt")).expect("the current directory");
    assert!(binary.exists(), "{} is missing: run `make build` first", binary.display());
    binary
}

/// Returns a command for the binary. Under `BASALT_TLS=1`, its environment names the shared certificates.
pub fn command() -> Command {
    command_with_prefix(&[])
}

/// Like [`command`], but runs the binary through the wrapper command `prefix`, which must exec it.
fn command_with_prefix(prefix: &[String]) -> Command {
    let mut args = prefix.iter().map(OsString::from).chain([binary().into()]);
    let mut command = Command::new(args.next().expect("at least the binary"));
    command.args(args).envs(certificates::shared().into_iter().flat_map(Certificates::environment));
    command
}

/// A process that is killed on drop.
pub struct Process(Child);

impl Process {
    /// Starts the binary through the wrapper command `prefix`, with a log file next to `data_dir`, and waits for its
    /// ready line. Returns `None` if it exits without one.
    ///
    /// # Panics
    /// If the process cannot be spawned.
    pub fn try_start(prefix: &[String], arguments: &[&str], data_dir: &Path) -> Option<Process> {
        let mut command = command_with_prefix(prefix);
        command.args(arguments).args(["--die-with-parent", "--allow-buffered", "--data-dir"]).arg(data_dir);
        start(command, Log::File(data_dir.with_extension("log"))).map(|(child, _)| Process(child))
    }

    /// Like [`Process::try_start`], for a process that must start.
    ///
    /// # Panics
    /// If the process exits without a ready line.
    pub fn start(prefix: &[String], arguments: &[&str], data_dir: &Path) -> Process {
        Process::try_start(prefix, arguments, data_dir)
            .unwrap_or_else(|| panic!("{arguments:?} failed to start:\n{}", log_of(data_dir)))
    }

    /// Stops the process gracefully (SIGTERM), and waits for it to exit.
    ///
    /// # Panics
    /// If the wait call fails.
    pub fn stop(mut self) {
        executor::terminate(self.0.id());
        self.0.wait().expect("a child");
    }

    /// Returns the exit status if the process has exited.
    ///
    /// # Panics
    /// If the wait call fails.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("a child")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // SIGKILL, so there is no graceful shutdown. The process may have exited already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns the log of the [`Process`] that uses `data_dir`.
pub fn log_of(data_dir: &Path) -> String {
    std::fs::read_to_string(data_dir.with_extension("log")).unwrap_or_default()
}

impl DevOptions {
    /// Returns the command that starts the cluster.
    pub fn command(&self) -> Command {
        let mut command = command();
        command
            .args(["dev", "--die-with-parent", "--nodes", "1", "--pd-port", "0", "--allow-buffered"])
            .args(["--cores", &self.cores.to_string(), "--io", &self.io])
            .args(&self.flags)
            .arg("--data-dir")
            .arg(&self.data_dir);
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }
        command
    }
}

impl DevCluster {
    /// Starts a cluster of one node and waits until clients can connect.
    ///
    /// # Panics
    /// If the cluster fails to start.
    pub fn start(options: &DevOptions) -> DevCluster {
        DevCluster::launch(options.command())
    }

    /// Runs [`DevOptions::command`] and waits until clients can connect.
    ///
    /// # Panics
    /// If the cluster fails to start.
    pub fn launch(command: Command) -> DevCluster {
        let (dev, ready) = start(command, Log::Inherited).expect("one line of JSON when it is ready");
        let pid = |value: &Value| value.as_u64().and_then(|pid| u32::try_from(pid).ok()).expect("a pid");
        let node = &ready["nodes"][0];
        DevCluster {
            pd: text(&ready["pd"]),
            pd_pid: pid(&ready["pd_pid"]),
            node_pid: pid(&node["pid"]),
            store_id: node["store_id"].as_u64().expect("a store id"),
            address: text(&node["address"]).parse().expect("an address"),
            status: text(&node["status"]),
            io: text(&node["io"]),
            dev,
        }
    }

    /// Sends a GET to the node's status port and returns the body.
    ///
    /// # Panics
    /// If the status is not 200.
    pub fn page(&self, path: &str) -> String {
        let (_, address) = self.status.split_once("://").expect("a URL");
        http::send(address, certificates::shared(), &http::get(path)).expect_ok(path)
    }

    /// Returns a metric of the node, summed over all labels.
    pub fn metric(&self, name: &str) -> u64 {
        http::metric(&self.page("/metrics"), name)
    }

    /// Returns the node's resident memory in bytes.
    pub fn resident_bytes(&self) -> u64 {
        resident_bytes(self.node_pid)
    }

    /// Sends a signal to a process of this cluster. `name` has no `SIG` prefix.
    pub fn signal(&self, name: &str, pid: u32) {
        signal(name, pid);
    }

    /// Kills the node (SIGKILL). `basalt dev` then stops PD and exits.
    pub fn kill_node(mut self) {
        self.signal("KILL", self.node_pid);
        let exit_status = self.dev.wait().expect("dev exits");
        assert!(!exit_status.success(), "dev must report that its node was killed");
    }

    /// Stops the cluster gracefully (SIGTERM).
    pub fn stop(mut self) {
        executor::terminate(self.dev.id());
        let exit_status = self.dev.wait().expect("dev exits");
        assert!(exit_status.success(), "dev did not stop cleanly: {exit_status}");
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if matches!(self.dev.try_wait(), Ok(None)) {
            // Its children die with it.
            drop(self.dev.kill());
            drop(self.dev.wait());
        }
    }
}

/// Writes a configuration file in `dir` and returns its path.
///
/// # Panics
/// If the file cannot be written.
pub fn config_file(dir: &Path, text: &str) -> PathBuf {
    let path = dir.join("node.toml");
    std::fs::write(&path, text).expect("a configuration file");
    path
}

/// Time limit of [`wait_for`], generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls until `condition` is true.
///
/// # Panics
/// If it takes more than a minute.
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out after {} s waiting for {what}", TIMEOUT.as_secs());
        std::thread::sleep(Duration::from_millis(20));
    }
}
