//! `basalt dev`: runs a local cluster. It starts `basalt pd` and `basalt serve` as child processes, which exit when it
//! exits, even if it is killed.

mod leftovers;
mod messages;
mod ports;
mod replicas;
mod size;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use basalt::cert::{self, Directory};
use basalt::cli::DevArgs;
use basalt::config::{Config, MEMORY_LIMIT_VARIABLE, Machine, Role, refuse_foreign_data};
use futures_util::FutureExt as _;
use serde_json::Value;

use messages::Messages;
use size::{Size, member_name, node_name};

/// Time for a child to become ready. Replaying a large Raft log takes seconds.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for a child to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The cores of a small node. Each preallocates three log segments and 8 MiB of reserve files.
const SMALL_CORES_MAX: usize = 2;
/// The settings of a new cluster. Its nodes share one disk with other programs, so by default PD would place no replica
/// while those fill four fifths of it.
const PD_SETTINGS: &str = "schedule.low-space-ratio = 0.999\n";

struct Process {
    name: String,
    child: Child,
    /// Whether the child is one of several nodes or PD members, so that the cluster survives its exit.
    is_redundant: bool,
}

impl Process {
    fn is_pd(&self) -> bool {
        self.name.starts_with("pd")
    }
}

pub(crate) fn run(args: DevArgs) -> Result<()> {
    if args.die_with_parent {
        executor::die_with_parent()?;
    }
    let mut config = Config::load(args.config.as_deref())?;
    if let Some(dir) = &args.certs {
        use_certificates(dir, &mut config)?;
    }
    let size = Size::of(&args)?;
    if args.pd_port.checked_add(size.pds.saturating_sub(1)).is_none() {
        bail!("--pd-port {} leaves too few ports for --pds {}; use a lower port", args.pd_port, size.pds);
    }
    if !Role::Pd.has_data_in(&args.data_dir.join("pd")) {
        refuse_foreign_data(&args.data_dir)?;
    }
    std::fs::create_dir_all(&args.data_dir)
        .with_context(|| format!("failed to create the data directory {}", args.data_dir.display()))?;
    let _lock = leftovers::lock(&args.data_dir)?;
    executor::run_one(executor::IoChoice::Epoll, move || async move {
        let (mut children, messages) = (Vec::new(), Messages::start());
        let started = futures_util::select_biased! {
            () = executor::shutdown_signal().fuse() => None,
            ready = Box::pin(start(&args, &size, &config, &mut children)).fuse() => Some(ready),
        };
        let result = match started {
            Some(Ok(ready)) => {
                basalt::launch::print_ready(&ready);
                messages.print(&messages::hints(&ready, &size.nodes, &args, &config));
                supervise(&mut children, &messages).await
            }
            Some(Err(error)) => Err(error),
            None => Ok(()),
        };
        stop(&mut children, &messages).await;
        result
    })
}

fn use_certificates(dir: &Path, config: &mut Config) -> Result<()> {
    let paths = [&config.ca_path, &config.cert_path, &config.key_path];
    ensure!(
        paths.iter().all(|path| path.as_os_str().is_empty()),
        "both --certs and the configuration name certificates; remove one of them"
    );
    let tls = Directory(dir.into()).tls(cert::NODE);
    tls.clone().load().context("--certs needs a directory of `basalt cert init`")?;
    (config.ca_path, config.cert_path, config.key_path) = (tls.ca_path, tls.cert_path, tls.key_path);
    Ok(())
}

async fn start(args: &DevArgs, size: &Size, config: &Config, children: &mut Vec<Process>) -> Result<Value> {
    let binary = std::env::current_exe()?;
    let data_dir = std::path::absolute(&args.data_dir)?;
    leftovers::wait_for_exits(&data_dir, size, STOP_TIMEOUT).await;
    let pds = start_pds(args, size, config, &binary, &data_dir, children).await?;
    let address = |pd: &Value| pd["address"].as_str().map(str::to_owned);
    let addresses: Option<Vec<String>> = pds.iter().map(address).collect();
    let pd_address = addresses.context("the ready line of PD has no address")?.join(",");
    // The file makes the next start wait too, if this one is interrupted.
    let unreplicated = data_dir.join("unreplicated");
    if size.stored_nodes < replicas::VOTERS && size.nodes.len() >= replicas::VOTERS {
        std::fs::write(&unreplicated, "").with_context(|| format!("failed to create {}", unreplicated.display()))?;
    }
    let mut nodes = Vec::new();
    let count = size.nodes.len();
    let reserved = if count > 0 { ports::reserve_registered(&pd_address, config).await } else { Vec::new() };
    for &number in &size.nodes {
        let mut command = node_command(args, size, &binary, &data_dir, number, &pd_address);
        if args.cores.is_none() {
            command.envs(small_disk_variables(config));
        }
        if args.certs.is_some() {
            let paths = [("CA", &config.ca_path), ("CERT", &config.cert_path), ("KEY", &config.key_path)];
            command.envs(paths.map(|(name, path)| (format!("BASALT_SECURITY__{name}_PATH"), path)));
        }
        if let Some(name) = config.log_filename.file_name().filter(|_| count > 1) {
            // Each node rotates its own file.
            command
                .arg("--log-file")
                .arg(config.log_filename.with_file_name(format!("node-{number}-{}", name.display())));
        }
        if !config.raft_log_dir.as_os_str().is_empty() {
            // Two nodes cannot share a log directory.
            let dir = config.raft_log_dir.join(node_name(number));
            // A node would take an empty parent for a mount point without its disk.
            executor::mounts::refuse_unmounted(&dir)?;
            executor::mounts::refuse_empty_parent(&config.raft_log_dir)?;
            std::fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
            command.env("BASALT_RAFT_ENGINE__DIR", dir);
        }
        if count > 1 && config.memory_limit.is_none() {
            // The nodes share one machine's memory.
            let mib = (Machine::detect().default_budget_bytes() / count as u64) >> 20;
            command.env(MEMORY_LIMIT_VARIABLE, format!("{}MiB", mib.max(1)));
        }
        nodes.push(launch(format!("node {number}"), command, count > 1, children).await?);
    }
    drop(reserved);
    if count > 0 {
        replicas::warn_of_lost_stores(&pd_address, config, &nodes, &size.stored_stores).await;
    }
    if unreplicated.exists() && count >= replicas::VOTERS {
        replicas::wait(&pd_address, config).await;
        drop(std::fs::remove_file(unreplicated));
    }
    let first = &pds[0];
    Ok(serde_json::json!({ "pd": first["address"], "pd_pid": first["pid"], "pds": pds, "nodes": nodes }))
}

/// Starts the PD members and returns their ready lines.
async fn start_pds(
    args: &DevArgs,
    size: &Size,
    config: &Config,
    binary: &Path,
    data_dir: &Path,
    children: &mut Vec<Process>,
) -> Result<Vec<Value>> {
    let mut ports = vec![args.pd_port];
    while ports.len() < usize::from(size.pds) {
        ports.push(if args.pd_port == 0 { 0 } else { args.pd_port + ports.len() as u16 });
    }
    for port in ports.iter().filter(|port| **port != 0) {
        let listener = executor::net::TcpListener::bind(([127, 0, 0, 1], *port).into()).await;
        let is_in_use = listener.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse);
        ensure!(!is_in_use, "port {port} is in use; stop the other cluster, or set --pd-port (PD_PORT of `make run`)");
    }
    if ports.len() > 1 && args.pd_port == 0 {
        // The members must know each other's ports before they start.
        let mut listeners = Vec::new();
        for port in &mut ports {
            let listener = executor::net::TcpListener::bind(([127, 0, 0, 1], 0).into()).await?;
            *port = listener.local_addr()?.port();
            listeners.push(listener);
        }
    }
    let members = ports.iter().enumerate().map(|(index, port)| format!("{}=127.0.0.1:{port}", member_name(index)));
    let cluster = members.collect::<Vec<_>>().join(",");
    let (settings, is_new) = (data_dir.join("initial-pd-settings.toml"), size.stored_nodes == 0);
    if is_new {
        std::fs::write(&settings, PD_SETTINGS).with_context(|| format!("failed to create {}", settings.display()))?;
    }
    let mut pds = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let mut command = Command::new(binary);
        command
            .args(["pd", "--die-with-parent", "--addr", &format!("127.0.0.1:{port}"), "--name", &member_name(index)])
            .arg("--data-dir")
            .arg(data_dir.join(member_name(index)));
        if ports.len() > 1 {
            command.args(["--initial-cluster", &cluster]);
        }
        if is_new {
            command.arg("--config").arg(&settings);
        }
        if args.allow_buffered {
            command.arg("--allow-buffered");
        }
        command.args(config.tls().flags()).envs(config.security_variables()?);
        pds.push(launch(member_name(index), command, ports.len() > 1, children).await?);
    }
    // The members have read the file, and would ignore an edit.
    drop(std::fs::remove_file(settings));
    Ok(pds)
}

/// Returns the settings that shrink a node's preallocated files, except those that the user has made.
fn small_disk_variables(config: &Config) -> impl Iterator<Item = (&'static str, &'static str)> {
    let reserve = config.reserve_space.is_none().then_some(("BASALT_STORAGE__RESERVE_SPACE", "256MiB"));
    let segment = config.log_segment_size.is_none().then_some(("BASALT_BASALT__LOG_SEGMENT_SIZE", "4MiB"));
    // Each retained segment is an open file, so their number stays as in a full-size node.
    let retention = config.log_retention.is_none().then_some(("BASALT_BASALT__LOG_RETENTION", "256MiB"));
    [reserve, segment, retention].into_iter().flatten()
}

fn node_command(args: &DevArgs, size: &Size, binary: &Path, data_dir: &Path, number: usize, pd: &str) -> Command {
    let cores = args.cores.unwrap_or_else(|| executor::usable_cpus().min(SMALL_CORES_MAX));
    let mut command = Command::new(binary);
    command
        .args(["serve", "--die-with-parent", "--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0"])
        .args(["--advertise-addr", "", "--advertise-status-addr", ""])
        .args(["--idle-spin-us", "0", "--pd", pd, "--io", &args.io, "--cores", &cores.to_string()])
        .args(["--inject-fault", &args.inject_fault])
        .arg("--data-dir")
        .arg(data_dir.join(node_name(number)));
    if let Some(config) = &args.config {
        command.arg("--config").arg(config);
    }
    if args.allow_buffered {
        command.arg("--allow-buffered");
    }
    if size.nodes.len() > 1 {
        // Pinned nodes on one machine would all choose the same CPUs.
        command.arg("--no-pin");
    }
    command
}

/// Starts a child, waits for its `{"ready":…}` line and returns the inner object.
async fn launch(name: String, mut command: Command, is_redundant: bool, children: &mut Vec<Process>) -> Result<Value> {
    command.args(["--log-process", &name.replace(' ', "-")]).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("failed to start {name}"))?;
    let stdout = child.stdout.take().context("the child process has no standard output")?;
    children.push(Process { name: name.clone(), child, is_redundant });
    let read = executor::blocking(executor::Class::Background, move || {
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line).map(|_| line)
    });
    let line = executor::timeout(START_TIMEOUT, read)
        .await
        .map_err(|_| anyhow!("{name} was not ready within {} s", START_TIMEOUT.as_secs()))??;
    let value: Value = serde_json::from_str(&line).map_err(|_| anyhow!("{name} failed to start; see its log above"))?;
    value.get("ready").cloned().with_context(|| format!("{name} printed an unexpected first line: {line}"))
}

/// Waits for a shutdown signal. Returns an error if the last node or the last PD member exits.
async fn supervise(children: &mut Vec<Process>, messages: &Messages) -> Result<()> {
    loop {
        futures_util::select_biased! {
            () = executor::shutdown_signal().fuse() => return Ok(()),
            () = executor::sleep(Duration::from_millis(100)).fuse() => {}
        }
        let mut index = 0;
        while let Some(process) = children.get_mut(index) {
            let Some(status) = process.child.try_wait()? else {
                index += 1;
                continue;
            };
            let exited = children.remove(index);
            let has_same_role = |other: &&Process| other.is_redundant && other.is_pd() == exited.is_pd();
            let remaining = children.iter().filter(has_same_role).count();
            if !exited.is_redundant || remaining == 0 {
                bail!("{} exited: {status}", exited.name);
            }
            messages.print(&format!("{} exited: {status}; continuing with the remaining {remaining}", exited.name));
        }
    }
}

/// Stops the nodes before PD, because a stopping node still sends requests to PD.
async fn stop(children: &mut [Process], messages: &Messages) {
    for process in children.iter_mut().rev() {
        executor::terminate(process.child.id());
        let mut waited = Duration::ZERO;
        while matches!(process.child.try_wait(), Ok(None)) {
            if waited >= STOP_TIMEOUT {
                messages.print(&format!("killing {}, which did not stop in time", process.name));
                // The child may have just exited.
                drop(process.child.kill());
                drop(process.child.wait());
                break;
            }
            executor::sleep(Duration::from_millis(10)).await;
            waited += Duration::from_millis(10);
        }
    }
}
