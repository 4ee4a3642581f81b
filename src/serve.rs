//! `basalt serve`: runs a storage node.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use basalt::config::ServeArgs;
use basalt::config::{Config, FAULT_LABEL, LiveConfig, Machine, Notes, Origin, Role, Sizing, check_overrides};
use basalt::engine::RocksSource;
use basalt::launch::{self, Launch};
use basalt::logging::LogFilter;
use pd_client::Inheritance;
use server::{ConfigSource as _, DEFAULT_MAILBOX_CAPACITY, Node, NodeConfig, NodeIdent, NodeReady, run_core};

pub(crate) fn run(args: ServeArgs) -> Result<()> {
    if args.die_with_parent {
        executor::die_with_parent()?;
    }
    if args.common.version {
        return launch::print_version();
    }
    if args.print_sample_config {
        return launch::print(&Config::sample()?);
    }
    let args = Arc::new(args);
    let (config, notes) = Config::for_node(&args)?;
    let launch = Launch { role: Role::Node, args: &args.common, config: &config, notes: &notes };
    if args.common.config_check {
        Sizing::new(&config, &Machine::detect(), args.cores, NodeIdent::stored_shards(&config.data_dir))?;
        config.listen_addresses()?;
        config.token_recipients()?;
        check_overrides(&config.data_dir)?;
        return launch.check();
    }
    if args.config_info.is_some() {
        return launch::print(&format!("{:#}", config.info()));
    }
    config.check_required()?;
    launch.run(&config.data_dir, |log_filter| {
        let mut inherited = None;
        while let Some(next) = run_node(&args, &config, &notes, log_filter.clone(), inherited.clone())? {
            ensure!(inherited.as_ref() != Some(&next), "failed to inherit the cluster facts {:?}", next.facts);
            tracing::info!(facts = ?next.facts, "starting again to inherit the cluster facts");
            inherited = Some(next);
        }
        Ok(())
    })
}

/// Applies the overrides in the data directory, and logs them.
fn open_live_config(origin: Origin) -> Result<Arc<LiveConfig>> {
    let (live, warnings) = LiveConfig::open(origin)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if live.has_stored() {
        tracing::info!(overrides = live.overrides(), "keeping the settings that were changed at run time");
    }
    live.activate();
    Ok(Arc::new(live))
}

/// Runs the node until it stops. Returns the cluster's values if it must start again with them as `inherited`.
fn run_node(
    args: &Arc<ServeArgs>,
    config: &Config,
    notes: &Notes,
    log: LogFilter,
    inherited: Option<Inheritance>,
) -> Result<Option<Inheritance>> {
    let inherit = move |(mut config, notes): (Config, Notes)| -> Result<(Config, Notes)> {
        inherited.iter().try_for_each(|values| config.inherit(notes.absent_keys(), values))?;
        Ok((config, notes))
    };
    let (config, notes) = &inherit((config.clone(), notes.clone()))?;
    let machine = Machine::detect();
    let mut sizing = Sizing::new(config, &machine, args.cores, NodeIdent::stored_shards(&config.data_dir))?;
    tracing::info!(?machine, budget = ?sizing.budget, "detected resource limits");
    for warning in &sizing.warnings {
        tracing::warn!("{warning}");
    }
    config.token_recipients()?.enforce();
    if let Some(log_dir) = config.log_dir()?.path {
        basalt::file_modes::close_directory(&log_dir);
    }
    executor::LogFile::allow_buffered(args.allow_buffered);
    args.inject_fault.inject();
    let io = executor::preflight(args.io, Some(&config.data_dir))?;
    tracing::info!(kind = ?io.kind, reason = io.reason, "I/O backend");
    let cores = sizing.cores;
    let fault_label = executor::LogFault::injected().map(|fault| (FAULT_LABEL.to_owned(), fault.to_owned()));
    let (listen, status_listen) = config.listen_addresses()?;
    // Epoll's timers count whole milliseconds, which would hold writes for too long.
    if io.kind == executor::IoKind::Epoll {
        sizing.shard.rounds.interval_max = Duration::ZERO;
    }
    let reload = args.common.config.is_some().then(|| {
        let args = args.clone();
        Box::new(move || Config::for_node(&args).and_then(&inherit)) as _
    });
    let live = open_live_config(Origin { config: config.clone(), notes: notes.clone(), sizing, machine, log, reload })?;
    let (config, sizing) = live.effective();
    let own_addresses = [&config.addr, &config.advertise_addr, &config.status_addr, &config.advertise_status_addr];
    let browser_hosts = config.browser_hosts.iter().chain(own_addresses).cloned().collect();
    let node_config = NodeConfig {
        listen,
        advertise: config.advertise_addr.clone(),
        status_listen,
        advertise_status: config.advertise_status_addr.clone(),
        join_only: !args.join.is_empty(),
        pd: config.pd_endpoints.clone(),
        pd_options: config.pd(),
        data_dir: config.data_dir.clone(),
        log_dir: config.log_dir()?,
        disk: config.disk(),
        cores,
        mailbox_capacity: DEFAULT_MAILBOX_CAPACITY,
        api: config.api(),
        absent: notes.absent_keys(),
        labels: config.labels.clone().into_iter().chain(fault_label).collect(),
        shard: sizing.shard.clone(),
        service: sizing.service,
        snapshots: config.snapshots(),
        log: sizing.log.clone(),
        server: net::ServerConfig { tls: config.server_tls()?, browser_hosts, ..sizing.server.clone() },
        region_heartbeat: config.pd_heartbeat,
        store_heartbeat: config.pd_store_heartbeat,
        source: Some(live.clone()),
        memory_budget: sizing.budget.clone(),
        balance: Default::default(),
        seed: 0,
    };
    engine::rocks::limit_open_ssts(sizing.open_ssts);
    let source = Arc::new(RocksSource::new(config, sizing));
    let node = Node::new(node_config, source, print_ready);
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
                executor::spawn_local(executor::Class::Background, allocator::purge());
            }
            run_core(main_node.clone(), core)
        },
    )?;
    node.failure().map_or(Ok(node.inheritance().cloned()), |reason| Err(anyhow!(reason)))
}

fn print_ready(ready: NodeReady) {
    let mut line = serde_json::json!({
        "store_id": ready.store_id,
        "address": ready.address,
        "status": ready.status,
        "pid": std::process::id(),
        "cores": ready.cores,
        "io": ready.io,
    });
    if let Some(fault) = executor::LogFault::injected() {
        line["injected_fault"] = fault.into();
    }
    basalt::launch::print_ready(&line);
}
