//! `basalt serve`: one node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use basalt::config::{Config, Error, FAULT_LABEL, Machine, NodeLine, Sizing};
use basalt::engine::RocksSource;
use server::{DEFAULT_MAILBOX_CAPACITY, Node, NodeConfig, NodeIdent, NodeReady, run_core};

#[derive(clap::Args)]
pub(crate) struct ServeArgs {
    /// Addresses of the placement driver, `host:port`, separated by commas.
    #[arg(long, value_delimiter = ',', required_unless_present = "join", env = "BASALT_PD")]
    pd: Vec<String>,
    /// The same, for a node that joins a cluster that is there: it never makes a new one, and refuses to start where it
    /// would have to.
    #[arg(long, value_delimiter = ',', value_name = "PD")]
    join: Vec<String>,
    /// Folder that holds everything of this node.
    #[arg(long, env = "BASALT_DATA_DIR")]
    data_dir: PathBuf,
    /// Where clients connect; port 0 picks a free one.
    #[arg(long, default_value = "127.0.0.1:20160")]
    addr: SocketAddr,
    /// The address that clients are told; default: the one that was bound.
    #[arg(long, default_value = "")]
    advertise_addr: String,
    /// Where the status page is; port 0 picks a free one.
    #[arg(long, default_value = "127.0.0.1:20180")]
    status_addr: SocketAddr,
    /// Number of cores; 0 takes every CPU that this process may use, within its cgroup's quota and its memory budget.
    #[arg(long, default_value_t = 0)]
    cores: usize,
    /// How cores do I/O: auto, uring, uring-basic, glommio or epoll.
    #[arg(long, default_value = "auto")]
    io: executor::IoChoice,
    /// Do not pin cores to CPUs. They are pinned only if they take half to all of the allowed CPUs and no quota applies.
    #[arg(long)]
    no_pin: bool,
    /// Spin for a moment before a core sleeps: lower latency, more CPU when idle.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(..=u64::from(u32::MAX)))]
    idle_spin_us: u64,
    /// Allow a filesystem without O_DIRECT (tmpfs): every write goes through the page cache. For tests.
    #[arg(long)]
    allow_buffered: bool,
    /// A fault to plant, for tests that must notice it: no-sync, late-sync, hang, fail or slow.
    #[arg(long, default_value = "none", hide = true)]
    plant: executor::LogFault,
    /// End when the process that started this one ends.
    #[arg(long, hide = true)]
    die_with_parent: bool,
    /// Configuration file (TOML, TiKV's names).
    #[arg(long)]
    config: Option<PathBuf>,
}

pub(crate) fn run(args: ServeArgs) -> Result<(), Error> {
    if args.die_with_parent {
        executor::die_with_parent()?;
    }
    let config = Config::load(args.config.as_deref())?;
    let machine = Machine::detect();
    let sizing = Sizing::new(&config, &machine, args.cores, NodeIdent::stored_shards(&args.data_dir))?;
    tracing::info!(?machine, budget = ?sizing.budget, "limits of the process");
    for warning in &sizing.warnings {
        tracing::warn!("{warning}");
    }
    std::fs::create_dir_all(&args.data_dir).map_err(|error| format!("{}: {error}", args.data_dir.display()))?;
    executor::LogFile::allow_buffered(args.allow_buffered);
    args.plant.plant();
    let io = executor::preflight(args.io, Some(&args.data_dir))?;
    tracing::info!(kind = ?io.kind, reason = io.reason, "I/O backend");
    let cores = sizing.cores;
    let fault_label = executor::LogFault::injected().map(|fault| (FAULT_LABEL.to_owned(), fault.to_owned()));
    let node_config = NodeConfig {
        listen: args.addr,
        advertise: args.advertise_addr,
        status_listen: args.status_addr,
        join_only: !args.join.is_empty(),
        pd: if args.join.is_empty() { args.pd } else { args.join },
        pd_options: config.pd(),
        data_dir: args.data_dir,
        disk: config.disk(),
        cores,
        mailbox_capacity: DEFAULT_MAILBOX_CAPACITY,
        api: config.api(),
        labels: config.labels.clone().into_iter().chain(fault_label).collect(),
        shard: sizing.shard.clone(),
        snapshots: config.snapshots(),
        log: sizing.log.clone(),
        server: net::ServerConfig { tls: config.tls().load()?, ..sizing.server.clone() },
        region_heartbeat: config.pd_heartbeat,
        store_heartbeat: config.pd_store_heartbeat,
        config_json: config.to_json(&sizing),
        memory_budget: sizing.budget.clone(),
        balance: Default::default(),
        seed: 0,
    };
    let source = Arc::new(RocksSource::new(&config, &sizing));
    let node = Node::new(node_config, source, io, print_ready);
    let main_node = node.clone();
    executor::run_cores(
        executor::CoresConfig {
            cores,
            io: args.io,
            pin: !args.no_pin && machine.has_exclusive_cpus(cores),
            idle_spin: std::time::Duration::from_micros(args.idle_spin_us),
            name: "basalt".into(),
            ..Default::default()
        },
        move |core| {
            if core == base::CoreId(0) {
                executor::spawn_local(executor::Class::Background, crate::allocator::purge());
            }
            run_core(main_node.clone(), core)
        },
    )?;
    match node.failure() {
        Some(why) => Err(why.into()),
        None => Ok(()),
    }
}

fn print_ready(ready: NodeReady) {
    let line = NodeLine {
        store_id: ready.store_id,
        address: ready.address,
        status: ready.status,
        pid: std::process::id(),
        cores: ready.cores,
        io: ready.io,
        injected_fault: executor::LogFault::injected().map(str::to_owned),
    };
    println!("{}", serde_json::json!({ "ready": line }));
}
