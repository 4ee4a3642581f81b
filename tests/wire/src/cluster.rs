//! A cluster of separate processes: PD and several nodes. Each has a log file, and nodes can be stopped, killed and
//! restarted individually.

mod status;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};

use serde_json::Value;

use crate::certificates::{self, Certificates};
use crate::process::{Log, binary, config_file, signal, start, text};

pub use status::{all_replicated, low_space_settings};

/// Options for [`Cluster::start`].
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of nodes.
    pub nodes: usize,
    /// Cores per node.
    pub cores: usize,
    /// Configuration of the nodes (TOML).
    pub config: String,
    /// If set, all ports use TLS. Defaults to the shared certificates under `BASALT_TLS=1`.
    pub certificates: Option<Certificates>,
    /// The host that PD listens on.
    pub host: String,
    /// Address (`host:port`) of an external PD with the same certificates. If unset, the cluster starts its own.
    pub external_pd: Option<String>,
}

/// Returns the cores of a node whose test names no number.
///
/// # Panics
/// If `BASALT_TEST_CORES` is no number.
pub fn default_cores() -> usize {
    std::env::var("BASALT_TEST_CORES").map_or(1, |cores| cores.parse().expect("BASALT_TEST_CORES is a number"))
}

impl Default for ClusterOptions {
    fn default() -> Self {
        ClusterOptions {
            nodes: 3,
            cores: default_cores(),
            config: String::new(),
            certificates: certificates::shared().cloned(),
            host: "127.0.0.1".to_string(),
            external_pd: None,
        }
    }
}

/// One node of the cluster. It outlives restarts of its process.
pub struct ClusterNode {
    /// Store id.
    pub store_id: u64,
    /// Client address, stable across restarts.
    pub address: String,
    /// Status address (`host:port`), stable across restarts.
    pub status: String,
    /// Data directory.
    pub data_dir: PathBuf,
    /// Extra flags of `basalt serve` for later starts.
    pub flags: Vec<String>,
    /// Extra environment variables for later starts.
    pub environment: Vec<(String, String)>,
    prefix: Vec<String>,
    child: Option<Child>,
}

/// A running cluster. Dropping it kills all of its processes.
pub struct Cluster {
    /// PD's address.
    pub pd: String,
    /// The nodes.
    pub nodes: Vec<ClusterNode>,
    /// `None` with an external PD.
    pd_child: Option<Child>,
    options: ClusterOptions,
    config: PathBuf,
    // Dropped last, after the processes have exited.
    dir: tempfile::TempDir,
}

/// Replaces port 0 with a reserved one. While a node is down, any other test could get its ephemeral port.
fn for_restarts(address: &str) -> String {
    address
        .strip_suffix(":0")
        .map_or_else(|| address.to_owned(), |host| format!("{host}:{}", test_support::reserve_address().port()))
}

fn start_pd(options: &ClusterOptions, dir: &Path) -> (String, Child) {
    let mut command = Command::new(binary());
    let address = format!("{}:0", options.host);
    command.args(["pd", "--die-with-parent", "--addr", &address, "--allow-buffered", "--data-dir"]);
    command.arg(dir.join("pd"));
    command.args(options.certificates.iter().flat_map(Certificates::flags));
    let (child, ready) = start(command, Log::File(dir.join("pd.log"))).expect("PD starts");
    (text(&ready["address"]), child)
}

impl Cluster {
    /// Starts PD, unless it is external, and then each node. Does not wait for replication.
    ///
    /// # Panics
    /// If a process fails to start.
    pub fn start(options: ClusterOptions) -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        let section = options.certificates.as_ref().map_or_else(String::new, Certificates::section);
        let config = config_file(dir.path(), &format!("{}\n{section}", options.config));
        let (pd, pd_child) = match &options.external_pd {
            Some(address) => (address.clone(), None),
            None => {
                let (address, child) = start_pd(&options, dir.path());
                (address, Some(child))
            }
        };
        let mut cluster = Cluster { pd, nodes: Vec::new(), pd_child, options, config, dir };
        for number in 0..cluster.options.nodes {
            cluster.add(cluster.dir.path().join(format!("node-{number}")), "127.0.0.1:0");
        }
        cluster
    }

    /// Starts `nodes` nodes with `cores` cores each and waits until every region has a voter on each node.
    /// `BASALT_TEST_CORES` replaces a single core.
    ///
    /// # Panics
    /// If a process fails to start.
    pub fn replicated(nodes: usize, cores: usize, config: &str) -> Cluster {
        let cores = if cores == 1 { default_cores() } else { cores };
        let cluster =
            Cluster::start(ClusterOptions { nodes, cores, config: config.into(), ..ClusterOptions::default() });
        cluster.replicate(nodes);
        cluster
    }

    /// Starts another node on `data_dir` and returns its index.
    ///
    /// # Panics
    /// If the node fails to start.
    pub fn add(&mut self, data_dir: PathBuf, address: &str) -> usize {
        self.add_with_prefix(Vec::new(), data_dir, address)
    }

    /// Like [`Cluster::add`], but runs the node through the wrapper command `prefix`, which must exec it.
    ///
    /// # Panics
    /// If the node fails to start.
    pub fn add_with_prefix(&mut self, prefix: Vec<String>, data_dir: PathBuf, address: &str) -> usize {
        let host = address.rsplit_once(':').expect("host and port").0;
        let number = self.nodes.len();
        self.nodes.push(ClusterNode {
            store_id: 0,
            address: for_restarts(address),
            status: for_restarts(&format!("{host}:0")),
            prefix,
            data_dir,
            flags: Vec::new(),
            environment: Vec::new(),
            child: None,
        });
        self.launch(number);
        number
    }

    /// Starts a stopped node.
    ///
    /// # Panics
    /// If the node is running or fails to start.
    pub fn launch(&mut self, number: usize) {
        assert!(self.try_launch(number), "node {number} failed to start:\n{}", self.node_log(number));
    }

    /// Starts a stopped node. Returns false if it fails to start; its log has the reason.
    ///
    /// # Panics
    /// If the node is running.
    #[must_use]
    pub fn try_launch(&mut self, number: usize) -> bool {
        let log = self.log_path(number);
        let node = &mut self.nodes[number];
        assert!(node.child.is_none(), "node {number} is already running");
        let mut args = node.prefix.iter().cloned().chain([binary().display().to_string()]);
        let mut command = Command::new(args.next().expect("at least the binary"));
        command
            .args(args)
            .args(["serve", "--die-with-parent", "--allow-buffered", "--no-pin", "--idle-spin-us", "0"])
            .args(["--addr", &node.address, "--status-addr", &node.status])
            .args(["--pd", &self.pd, "--cores", &self.options.cores.to_string()])
            .arg("--config")
            .arg(&self.config)
            .arg("--data-dir")
            .arg(&node.data_dir)
            .args(&node.flags)
            .envs(node.environment.iter().map(|(name, value)| (name, value)));
        let Some((child, ready)) = start(command, Log::File(log)) else { return false };
        node.store_id = ready["store_id"].as_u64().expect("a store id");
        node.address = text(&ready["address"]);
        node.status = text(&ready["status"]).split_once("://").expect("a URL").1.to_string();
        node.child = Some(child);
        true
    }

    /// Kills a node (SIGKILL) and waits for it to exit.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn kill(&mut self, number: usize) {
        let mut child = self.nodes[number].child.take().expect("the node runs");
        child.kill().expect("the node runs");
        child.wait().expect("the process exits");
    }

    /// Kills a node, and restarts it a second after all its regions have other leaders.
    pub fn kill_until_failover(&mut self, number: usize) {
        self.kill(number);
        let is_led_by_it = |region: &Value| region["leader"]["store_id"] == self.nodes[number].store_id;
        crate::process::wait_for("new leaders", || !self.regions().iter().any(is_led_by_it));
        // The node misses some writes.
        std::thread::sleep(std::time::Duration::from_secs(1));
        self.launch(number);
    }

    /// Stops a node gracefully (SIGTERM) and waits for it to exit.
    ///
    /// # Panics
    /// If the node is not running or exits with an error.
    pub fn stop(&mut self, number: usize) {
        let mut child = self.nodes[number].child.take().expect("the node runs");
        executor::terminate(child.id());
        let ended = child.wait().expect("the process exits");
        assert!(ended.success(), "node {number} did not stop cleanly: {ended}\n{}", self.node_log(number));
    }

    /// Sends a signal to a node. `name` has no `SIG` prefix.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn signal(&self, name: &str, number: usize) {
        signal(name, self.pid(number));
    }

    /// Returns the process id of a node.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn pid(&self, number: usize) -> u32 {
        self.nodes[number].child.as_ref().expect("the node runs").id()
    }

    /// Returns whether the test has started the node and not stopped it.
    pub fn is_running(&self, number: usize) -> bool {
        self.nodes[number].child.is_some()
    }

    /// Returns whether a started node has exited on its own. If so, it can be started again.
    ///
    /// # Panics
    /// If the test stopped the node.
    pub fn has_exited(&mut self, number: usize) -> bool {
        let child = self.nodes[number].child.as_mut().expect("the node was started");
        let ended = child.try_wait().expect("a process").is_some();
        if ended {
            self.nodes[number].child = None;
        }
        ended
    }

    fn log_path(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("node-{number}.log"))
    }

    /// Returns a node's log across all restarts.
    pub fn node_log(&self, number: usize) -> String {
        std::fs::read_to_string(self.log_path(number)).unwrap_or_default()
    }

    /// Returns the log of the cluster's own PD.
    pub fn pd_log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("pd.log")).unwrap_or_default()
    }

    /// Returns the directory that holds all data and logs.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs `basalt ctl` with the cluster's certificates.
    ///
    /// # Panics
    /// If the process cannot be spawned.
    pub fn ctl_output(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(binary());
        command.args(["ctl", "--pd", &self.pd]);
        command.args(self.options.certificates.iter().flat_map(Certificates::flags));
        command.args(arguments).output().expect("ctl runs")
    }

    /// Runs `basalt ctl` and returns its standard output.
    ///
    /// # Panics
    /// If the command fails.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        let output = self.ctl_output(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Returns the index of the running node with the most leaders.
    ///
    /// # Panics
    /// If no node is running.
    pub fn with_most_leaders(&self) -> usize {
        let leaders: Vec<u64> =
            self.regions().iter().filter_map(|region: &Value| region["leader"]["store_id"].as_u64()).collect();
        let count = |number: &usize| leaders.iter().filter(|store| **store == self.nodes[*number].store_id).count();
        (0..self.nodes.len()).filter(|number| self.is_running(*number)).max_by_key(count).expect("a node runs")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let children = self.nodes.iter_mut().filter_map(|node| node.child.as_mut());
        for child in children.chain(&mut self.pd_child) {
            // The process may have exited already.
            drop(child.kill());
            drop(child.wait());
        }
        if let Some(target_root) = std::env::var_os("BASALT_KEEP_LOGS") {
            keep_logs(self.dir(), Path::new(&target_root));
        }
        if std::thread::panicking() {
            eprintln!("== pd\n{}", self.pd_log());
            (0..self.nodes.len()).for_each(|number| eprintln!("== node {number}\n{}", self.node_log(number)));
        }
    }
}

/// Copies a cluster's logs to a new directory under `target_root`, ignoring errors.
fn keep_logs(dir: &Path, target_root: &Path) {
    let target = target_root.join(dir.file_name().unwrap_or_default());
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    drop(std::fs::create_dir_all(&target));
    for log in files.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
        drop(std::fs::copy(&log, target.join(log.file_name().unwrap_or_default())));
    }
}
