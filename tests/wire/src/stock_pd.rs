//! The stock PD (tikv/pd) as a process that can be killed and restarted. `make interop` builds it and sets
//! `BASALT_STOCK_PD` to its path.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::http;

/// High operator limits, and no automatic merges because tests add merge operators themselves.
const CONFIG: &str = "[schedule]\nmerge-schedule-limit = 0\nreplica-schedule-limit = 256\nregion-schedule-limit = 256\n\
                      low-space-ratio = 0.999\n[replication]\nmax-replicas = 3\n";

/// Time limit for PD to become leader. It elects itself after a three-second lease.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running PD server, killed on drop.
pub struct StockPd {
    /// Client address (`host:port`), stable across restarts.
    pub address: String,
    peer_address: String,
    child: Option<Child>,
    // Dropped last, after the process has exited.
    dir: tempfile::TempDir,
}

impl StockPd {
    /// Starts PD for a new cluster and waits until it is the leader.
    ///
    /// # Panics
    /// If PD is not built or fails to start.
    pub fn start() -> StockPd {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("pd.toml"), CONFIG).expect("a configuration file");
        let mut pd = StockPd {
            address: test_support::reserve_address().to_string(),
            peer_address: test_support::reserve_address().to_string(),
            child: None,
            dir,
        };
        pd.launch();
        pd
    }

    /// Starts PD on its existing data and waits until it is the leader.
    ///
    /// # Panics
    /// If PD is running or fails to start.
    pub fn launch(&mut self) {
        assert!(self.child.is_none(), "PD is already running");
        let binary = std::env::var("BASALT_STOCK_PD").expect("BASALT_STOCK_PD must be set; run `make interop`");
        let path = |name: &str| self.dir.path().join(name);
        // The parent-death signal kills PD however the test exits.
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", &binary, "--name", "stock"])
            .arg("--data-dir")
            .arg(path("data"))
            .arg("--config")
            .arg(path("pd.toml"))
            .arg("--log-file")
            .arg(path("pd.log"))
            .args(["--client-urls", &format!("http://{}", self.address)])
            .args(["--peer-urls", &format!("http://{}", self.peer_address)])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("setpriv (util-linux) is installed");
        self.child = Some(child);
        let limit = Instant::now() + TIMEOUT;
        while !self.is_leader() {
            let exit_status = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
            assert!(exit_status.is_none() && Instant::now() < limit, "PD did not become leader:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn is_leader(&self) -> bool {
        let result = http::try_send(&self.address, None, &http::get("/pd/api/v1/leader"));
        result.is_ok_and(|response| response.is_ok() && response.body.contains("client_urls"))
    }

    /// Kills PD (SIGKILL) and waits for it to exit.
    ///
    /// # Panics
    /// If PD is not running.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the process runs");
        child.kill().expect("the process runs");
        child.wait().expect("the process exits");
    }

    /// Returns PD's log across all restarts.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("pd.log")).unwrap_or_default()
    }
}

impl Drop for StockPd {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may have exited already.
            drop(child.kill());
            drop(child.wait());
        }
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("== end of the stock PD's log\n{}", lines[lines.len().saturating_sub(200)..].join("\n"));
        }
    }
}
