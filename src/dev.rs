//! `basalt dev`: a whole cluster on this machine. It starts `basalt pd` and `basalt serve` as processes of their own and
//! ends them when it ends, however it ends.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use basalt::cli::DevArgs;
use basalt::config::{Config, MEMORY_LIMIT_VARIABLE, Machine};

/// How long a child may take until it is ready. A large log to replay takes seconds.
const START_LIMIT: Duration = Duration::from_secs(120);
/// How long a child may take to stop before it is killed.
const STOP_LIMIT: Duration = Duration::from_secs(20);

struct Running {
    name: String,
    child: Child,
    /// One of several nodes: the cluster goes on without it.
    is_spare: bool,
}

impl Running {
    /// A member of the placement driver, not a node.
    fn is_member(&self) -> bool {
        self.name.starts_with("pd")
    }
}

pub(crate) fn run(args: DevArgs) -> Result<()> {
    if args.die_with_parent {
        executor::die_with_parent()?;
    }
    let config = Config::load(args.config.as_deref())?;
    if args.pd_port.checked_add(args.pds.saturating_sub(1)).is_none() {
        bail!("--pd-port {} leaves too few ports for --pds {}; use a lower port", args.pd_port, args.pds);
    }
    std::fs::create_dir_all(&args.data_dir)
        .with_context(|| format!("failed to create the data directory {}", args.data_dir.display()))?;
    executor::run_one(executor::IoChoice::Epoll, move || async move {
        let mut children = Vec::new();
        let result = match start(&args, &config, &mut children).await {
            Ok(ready) => {
                println!("{ready}");
                print_hints(&ready, &config);
                watch(&mut children).await
            }
            Err(error) => Err(error),
        };
        stop(&mut children).await;
        result
    })
}

async fn start(args: &DevArgs, config: &Config, children: &mut Vec<Running>) -> Result<serde_json::Value> {
    let binary = std::env::current_exe()?;
    let data_dir = std::path::absolute(&args.data_dir)?;
    let pds = start_pds(args, config, &binary, &data_dir, children).await?;
    let address = |pd: &serde_json::Value| pd["address"].as_str().map(str::to_owned);
    let addresses: Option<Vec<String>> = pds.iter().map(address).collect();
    let pd_address = addresses.context("the ready line of PD has no address")?.join(",");
    let mut nodes = Vec::new();
    for number in 1..=args.nodes {
        let mut command = node_command(args, &binary, &data_dir, number, &pd_address);
        if args.nodes > 1 && config.memory_limit.is_none() {
            // The nodes share one machine's memory.
            let mib = (Machine::detect().default_budget_bytes() / args.nodes as u64) >> 20;
            command.env(MEMORY_LIMIT_VARIABLE, format!("{}MiB", mib.max(1)));
        }
        nodes.push(launch(format!("node {number}"), command, children).await?);
        if let Some(node) = children.last_mut() {
            node.is_spare = args.nodes > 1;
        }
    }
    let first = &pds[0];
    Ok(serde_json::json!({
        "ready": { "pd": first["address"], "pd_pid": first["pid"], "pds": pds, "nodes": nodes },
    }))
}

/// Starts the members of the placement driver.
async fn start_pds(
    args: &DevArgs,
    config: &Config,
    binary: &Path,
    data_dir: &Path,
    children: &mut Vec<Running>,
) -> Result<Vec<serde_json::Value>> {
    let mut ports = vec![args.pd_port];
    while ports.len() < usize::from(args.pds) {
        ports.push(if args.pd_port == 0 { 0 } else { args.pd_port + ports.len() as u16 });
    }
    if ports.len() > 1 && args.pd_port == 0 {
        // The members must know each other's ports before they start.
        let mut held = Vec::new();
        for port in &mut ports {
            let listener = executor::net::TcpListener::bind(([127, 0, 0, 1], 0).into()).await?;
            *port = listener.local_addr()?.port();
            held.push(listener);
        }
    }
    let folder = |at: usize| if at == 0 { "pd".to_owned() } else { format!("pd-{}", at + 1) };
    let members = ports.iter().enumerate().map(|(at, port)| format!("{}=127.0.0.1:{port}", folder(at)));
    let cluster = members.collect::<Vec<_>>().join(",");
    let mut pds = Vec::new();
    for (at, port) in ports.iter().enumerate() {
        let mut command = Command::new(binary);
        command
            .args(["pd", "--die-with-parent", "--addr", &format!("127.0.0.1:{port}"), "--name", &folder(at)])
            .arg("--data-dir")
            .arg(data_dir.join(folder(at)));
        if ports.len() > 1 {
            command.args(["--initial-cluster", &cluster]);
        }
        if args.allow_buffered {
            command.arg("--allow-buffered");
        }
        command.args(config.tls().flags());
        pds.push(launch(folder(at), command, children).await?);
        if let Some(member) = children.last_mut() {
            member.is_spare = ports.len() > 1;
        }
    }
    Ok(pds)
}

fn node_command(args: &DevArgs, binary: &Path, data_dir: &Path, number: usize, pd: &str) -> Command {
    let mut command = Command::new(binary);
    command
        .args(["serve", "--die-with-parent", "--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0"])
        .args(["--idle-spin-us", "0", "--pd", pd, "--io", &args.io, "--cores", &args.cores.to_string()])
        .args(["--plant", &args.plant])
        .arg("--data-dir")
        .arg(data_dir.join(format!("node-{number}")));
    if let Some(config) = &args.config {
        command.arg("--config").arg(config);
    }
    if args.allow_buffered {
        command.arg("--allow-buffered");
    }
    if args.nodes > 1 {
        // Pinned nodes of one machine would share their first CPUs.
        command.arg("--no-pin");
    }
    command
}

/// Starts a child and waits for its line `{"ready":…}`.
async fn launch(name: String, mut command: Command, children: &mut Vec<Running>) -> Result<serde_json::Value> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("failed to start {name}"))?;
    let stdout = child.stdout.take().context("the child process has no standard output")?;
    children.push(Running { name: name.clone(), child, is_spare: false });
    let read = executor::blocking(executor::Class::Background, move || {
        let mut line = String::new();
        let read = BufReader::new(stdout).read_line(&mut line);
        read.map(|_| line)
    });
    let line = executor::timeout(START_LIMIT, read)
        .await
        .map_err(|_| anyhow!("{name} was not ready within {} s", START_LIMIT.as_secs()))??;
    let value: serde_json::Value =
        serde_json::from_str(&line).map_err(|_| anyhow!("{name} failed to start; see its log above"))?;
    value.get("ready").cloned().with_context(|| format!("{name} printed an unexpected first line: {line}"))
}

/// Returns when a signal asks to stop, or with an error when a child ends by itself: of several nodes or
/// members of the placement driver, the last one.
async fn watch(children: &mut Vec<Running>) -> Result<()> {
    use futures_util::FutureExt as _;
    loop {
        futures_util::select_biased! {
            () = executor::shutdown_signal().fuse() => return Ok(()),
            () = executor::sleep(Duration::from_millis(100)).fuse() => {}
        }
        let mut at = 0;
        while let Some(running) = children.get_mut(at) {
            let Some(status) = running.child.try_wait()? else {
                at += 1;
                continue;
            };
            let ended = children.remove(at);
            let is_peer = |other: &&Running| other.is_spare && other.is_member() == ended.is_member();
            let others = children.iter().filter(is_peer).count();
            if !ended.is_spare || others == 0 {
                bail!("{} exited: {status}", ended.name);
            }
            eprintln!("{} ended: {status}; others that are left to go on: {others}", ended.name);
        }
    }
}

/// Nodes first, then the placement driver: a node tells it goodbye.
async fn stop(children: &mut [Running]) {
    for running in children.iter_mut().rev() {
        executor::terminate(running.child.id());
        let mut waited = Duration::ZERO;
        while matches!(running.child.try_wait(), Ok(None)) {
            if waited >= STOP_LIMIT {
                tracing::warn!(name = running.name, "did not stop; killed");
                // It may have ended in this moment.
                drop(running.child.kill());
                drop(running.child.wait());
                break;
            }
            executor::sleep(Duration::from_millis(10)).await;
            waited += Duration::from_millis(10);
        }
    }
}

fn print_hints(ready: &serde_json::Value, config: &Config) {
    let ready = &ready["ready"];
    let pd = ready["pd"].as_str().unwrap_or_default();
    eprintln!("placement driver  {pd}");
    for node in ready["nodes"].as_array().into_iter().flatten() {
        let text = |key: &str| node[key].as_str().unwrap_or_default().to_string();
        eprintln!("node {:<13}{}   status page {}", node["store_id"].to_string(), text("address"), text("status"));
    }
    let binary = std::env::current_exe().map_or_else(|_| "basalt".into(), |path| path.display().to_string());
    let flags = config.tls().flags();
    let flags: String = flags.iter().map(|flag| format!(" {}", flag.to_string_lossy())).collect();
    let ctl = format!("{binary} ctl --pd {pd}{flags}");
    eprintln!("try               {ctl} put hello world && {ctl} get hello");
}
