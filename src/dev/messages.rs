//! What `basalt dev` tells its user.

use std::io::Write as _;

use basalt::cert::{self, Directory};
use basalt::cli::DevArgs;
use basalt::config::Config;
use serde_json::Value;
use tracing_appender::non_blocking::{NonBlocking, WorkerGuard};

/// A queue before standard error, so that a closed or full pipe neither ends the cluster nor delays its shutdown.
pub(super) struct Messages {
    queue: NonBlocking,
    _worker: WorkerGuard,
}

impl Messages {
    pub(super) fn start() -> Messages {
        let (queue, _worker) = tracing_appender::non_blocking(std::io::stderr());
        Messages { queue, _worker }
    }

    /// Prints lines with one write, so that the log lines of the children do not tear them.
    pub(super) fn print(&self, text: &str) {
        drop(self.queue.clone().write_all(format!("{text}\n").as_bytes()));
    }
}

/// Returns the addresses of a cluster whose nodes have these `numbers`, and a first command.
pub(super) fn hints(ready: &Value, numbers: &[usize], args: &DevArgs, config: &Config) -> String {
    let pd = ready["pd"].as_str().unwrap_or_default();
    let scheme = if config.tls().flags().is_empty() { "http" } else { "https" };
    let mut lines = vec![
        format!("placement driver  {pd}"),
        format!("console           {scheme}://{}/console", pd.split(',').next().unwrap_or(pd)),
    ];
    for (node, number) in ready["nodes"].as_array().into_iter().flatten().zip(numbers) {
        let [address, status] = ["address", "status"].map(|key| node[key].as_str().unwrap_or_default());
        lines.push(format!("node {number:<13}{address}   store {}   status page {status}", node["store_id"]));
    }
    let size = if args.cores.is_none() { " (small nodes; for benchmarks, set --cores)" } else { "" };
    lines.push(format!("data              {}{size}", args.data_dir.display()));
    let binary = std::env::current_exe().map_or_else(|_| "basalt".into(), |path| path.display().to_string());
    let flags = args.certs.clone().map_or_else(|| config.tls(), |dir| Directory(dir).tls(cert::ADMIN)).flags();
    let flags: String = flags.iter().map(|flag| format!(" {}", flag.to_string_lossy())).collect();
    let ctl = format!("{binary} ctl --pd {pd}{flags}");
    lines.push(format!("try               {ctl} put hello world && {ctl} get hello"));
    lines.join("\n")
}
