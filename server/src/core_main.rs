//! The main task of each core: opens the core's shards, ticks them, and closes them at shutdown.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use base::{CoreId, RegionId, ShardId};
use executor::{Class, MailboxReceiver};
use futures_util::future::LocalBoxFuture;
use proto::rpc::LocalFuture;
use shard::{
    CoordinatorMessage, CoreHost, DiskUsage, Environment, Opened, RaftClient, Relay, ShardEvent, Tombstones, core_of,
    reply,
};

use crate::coordinator::Coordinator;
use crate::node::{CoreStart, FromCore, ToCore, stop_removed};
use crate::{Node, NodeError, NodeIdent, disk_monitor, dispatch, shard_dir, shutdown};

/// Runs one core of the node. The future completes when the node has stopped.
///
/// The future is boxed so that the node is compiled in this crate, not in each caller.
pub fn run_core(node: Arc<Node>, core: CoreId) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(start) = node.take_start(core) else { return };
        if core != CoreId(0) {
            return serve_core(&node, core, start, None).await;
        }
        let from_cores = node.from_cores.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(from_cores) = from_cores else { return };
        let coordinator = Coordinator::new(&node.config.shard);
        let coordinator_task = executor::spawn_local(
            Class::Foreground,
            crate::startup::run(node.clone(), coordinator.clone(), from_cores),
        );
        serve_core(&node, core, start, Some(coordinator)).await;
        coordinator_task.await;
    })
}

async fn serve_core(node: &Arc<Node>, core: CoreId, start: CoreStart, coordinator: Option<Rc<Coordinator>>) {
    if let Err(error) = run_shards(node, core, start, coordinator).await {
        // The first failure is the one that the process reports, and core 0 fails too when it hears of this one.
        node.fail(error.to_string());
        // Core 0 may have exited already.
        let _ = node.to_coordinator.send(FromCore::Failed).await;
    }
    // This is a duplicate unless the core returned before draining. Core 0 may have exited already.
    let _ = node.to_coordinator.send(FromCore::Drained(core)).await;
}

async fn run_shards(
    node: &Arc<Node>,
    core: CoreId,
    start: CoreStart,
    coordinator: Option<Rc<Coordinator>>,
) -> Result<(), NodeError> {
    let CoreStart { mut commands, mailbox } = start;
    let Some(ToCore::Open { shared, config, logs, ident }) = receive(&mut commands).await else { return Ok(()) };
    let host: Rc<CoreHost> = CoreHost::new(core, shared);
    let observer = node.clone();
    let observe = move |shard, event| match event {
        ShardEvent::Failed(reason) => observer.fail(format!("shard {shard}: {reason}")),
        ShardEvent::BecameLeader { region, peer, term } => observer.source.on_leader(region, peer, term),
        _ => {}
    };
    let transport = Relay::start(core, node.connection_owners.clone(), raft_client(node, &host));
    let environment = shard::core_environment(&host, transport, observe);
    let local_shards = (0..).map(ShardId).zip(logs).filter(|(shard, _)| core_of(*shard, node.mailboxes.len()) == core);
    let mut opened: Vec<Opened> = Vec::new();
    for (shard, log) in local_shards {
        opened.push(open_shard(node, &ident, shard, (*config).clone(), log, environment.clone()).await?);
    }
    let claims = opened.iter().flat_map(|opened| opened.claims.iter().cloned()).collect();
    let mut tombstones = Tombstones::new();
    opened.iter().for_each(|opened| shard::merge_tombstones(&mut tombstones, &opened.tombstones));
    let corrupt =
        opened.iter().filter(|opened| opened.corruption.is_some()).map(|opened| opened.shard.ctx.id).collect();
    let lost = opened.iter().flat_map(|opened| opened.lost.iter().copied()).collect();
    let report = FromCore::Opened { claims, tombstones, corrupt, lost };
    node.to_coordinator.send(report).await.map_err(|_| NodeError::Stopped)?;
    let Some(ToCore::Serve { erase, routes }) = receive(&mut commands).await else { return Ok(()) };
    host.update_routes(&routes);
    for opened in opened {
        let id = opened.shard.ctx.id;
        let to_erase: Vec<RegionId> =
            erase.iter().filter(|(shard, _)| *shard == id).map(|(_, region)| *region).collect();
        host.add_shard(opened.start(&to_erase).await?);
    }
    let counter = executor::spawn_local(Class::Raft, disk_monitor::count_unflushed(node.clone(), host.clone()));
    let ticker = executor::spawn_local(Class::Raft, tick(node.clone(), host.clone()));
    let splitter = executor::spawn_local(Class::Background, shard::admin::split_hot_regions(host.clone()));
    let pd = coordinator.as_ref().and_then(|coordinator| coordinator.pd().ok());
    let clock_votes = pd.map(|pd| crate::pd::time::start(pd, host.node.resources.clone()));
    let dispatcher = dispatch::start(node, &host, coordinator.as_ref(), mailbox);
    if let Some(coordinator) = &coordinator {
        coordinator.attach(host.clone());
    }
    let policy_follower =
        coordinator.clone().zip(node.config.server.authorizer.clone()).map(|(coordinator, authorizer)| {
            executor::spawn_local(Class::Foreground, crate::pd::policy::follow(coordinator, authorizer))
        });
    node.to_coordinator.send(FromCore::Started).await.map_err(|_| NodeError::Stopped)?;
    executor::shutdown_signal().await;
    splitter.cancel();
    // A store without PD would otherwise return the leaders that it gets.
    let _outage = host.node.resources.report_pd_outage();
    // After a failure, elections on the other nodes are faster than leader transfers.
    if node.failure().is_none() {
        shutdown::evict_leaders(&host).await;
    }
    // Core 0 may have exited already.
    let _ = node.to_coordinator.send(FromCore::LeadersEvicted(core)).await;
    if node.failure().is_none() {
        shutdown::wait_for_other_evictions(&host, &mut commands).await;
    }
    shutdown::drain(node, core, &dispatcher, &mut commands).await;
    ticker.cancel();
    counter.cancel();
    clock_votes.into_iter().for_each(executor::Task::cancel);
    policy_follower.into_iter().for_each(executor::Task::cancel);
    dispatcher.max_ts_sync.cancel();
    for shard in host.shards() {
        shard::close(&shard).await;
    }
    dispatcher.reader.cancel();
    for shard in host.shards() {
        let engine = shard.ctx.engine.clone();
        if let Err(error) = executor::blocking(Class::Background, move || engine.close()).await {
            tracing::warn!(shard = shard.ctx.id.0, %error, "failed to close the engine");
        }
    }
    Ok(())
}

/// Creates the core's Raft client, which resolves store addresses through the coordinator.
fn raft_client(node: &Arc<Node>, host: &Rc<CoreHost>) -> RaftClient {
    let (resolve_host, unreachable_host) = (Rc::downgrade(host), Rc::downgrade(host));
    let resolve = move |store, lookup| -> LocalFuture<Option<String>> {
        let host = resolve_host.upgrade();
        Box::pin(async move {
            let (reply, response) = reply();
            host?.control(CoreId(0), CoordinatorMessage::StoreAddress { store, lookup, reply });
            response.wait().await?
        })
    };
    let on_unreachable =
        move |region, peer| unreachable_host.upgrade().iter().for_each(|host| host.report_unreachable(region, peer));
    let (removed_node, removed_host) = (node.clone(), Rc::downgrade(host));
    let on_removed = move || removed_host.upgrade().iter().for_each(|host| stop_removed(&removed_node, host));
    let (channels, config) = (node.config.channel_config(), &node.config.shard);
    RaftClient::new(host.node.cluster, Rc::new(resolve), Rc::new(on_unreachable), Rc::new(on_removed), channels, config)
}

/// Returns the next message from the coordinator, or `None` if shutdown is requested first.
async fn receive(commands: &mut MailboxReceiver<ToCore>) -> Option<ToCore> {
    use futures_util::FutureExt as _;
    futures_util::select_biased! {
        message = commands.recv().fuse() => message,
        () = executor::shutdown_signal().fuse() => None,
    }
}

/// The maximum number of leader transfers that a shard starts per tick while the disk is full or slow.
const TRANSFERS_PER_TICK: usize = 16;
/// For how many latency windows the disk must be slow before leaders leave. If all disks slow down together, the other
/// stores report that up to two windows later.
const SLOW_WINDOWS: u32 = 3;

/// Ticks the shards, bounds their entry caches, and transfers leaders away while the disk is full or slow. If Raft needs no
/// ticks, the interval is one second. That suffices for age-based flushes and TTL expiry, and lets an idle core sleep.
async fn tick(node: Arc<Node>, host: Rc<CoreHost>) {
    const SECOND: Duration = Duration::from_secs(1);
    let mut slow_for = Duration::ZERO;
    loop {
        let trusts_own_clock = node.config.shard.is_injected(shard::InjectedBug::TtlTrustsOwnClock);
        let erasable_until = shard::read::cluster_time(&host.node.resources).erasable_until();
        node.source.tick(if trusts_own_clock { executor::unix_time().seconds() } else { erasable_until });
        let shards = host.shards();
        let raft_tick = shards.iter().filter(|shard| shard.needs_ticks()).map(|shard| shard.ctx.config.tick).min();
        let tick = raft_tick.unwrap_or(SECOND);
        executor::sleep(tick).await;
        let is_full = host.node.resources.disk.usage() > DiskUsage::Normal;
        let is_slow = host.node.resources.is_log_slow.load(Ordering::Relaxed);
        slow_for = if is_slow { slow_for + tick } else { Duration::ZERO };
        for shard in shards {
            shard::raft::watch_log(&shard, tick);
            shard::raft::trim_entry_cache(&shard);
            shard.tick();
            if is_full {
                shard::raft::evict_leaders_for_space(&shard, TRANSFERS_PER_TICK);
            } else if slow_for > shard.ctx.config.log_latency_window * SLOW_WINDOWS {
                shard::raft::evict_leaders_for_speed(&shard, TRANSFERS_PER_TICK);
            }
        }
        shard::import::collect_if_due(&host);
    }
}

/// Opens a shard that the inventory has found complete, or creates one that `node.json` does not count yet.
async fn open_shard(
    node: &Arc<Node>,
    ident: &NodeIdent,
    shard: ShardId,
    config: shard::ShardConfig,
    log_config: raftlog::LogConfig,
    environment: Environment,
) -> Result<Opened, NodeError> {
    let dir = shard_dir(&node.config.data_dir, shard);
    let (log_dir, snap_dir) = (ident.shard_log_dir(&node.config.data_dir, shard), dir.join("snap"));
    for subdir in [dir.join("engine"), log_dir.clone(), snap_dir.clone()] {
        let what = format!("failed to create the directory {}", subdir.display());
        executor::fs::create_dir_all(&subdir).await.map_err(|source| NodeError::Io { what, source })?;
    }
    let (source, engine_dir) = (node.source.clone(), dir.join("engine"));
    let (staging, import_dir) = (environment.resources.staging.clone(), node.config.data_dir.join("import"));
    let open = move || {
        let engine = source.open(shard, &engine_dir)?;
        if shard == ShardId(0) {
            // No shard applies entries before all are open.
            staging.load(&engine, import_dir).map_err(|error| error.to_string())?;
        }
        Ok(engine)
    };
    let engine = executor::blocking(Class::Background, open).await;
    let engine = engine.map_err(|why| shard::OpenError::Engine { shard, why })?;
    let seed = match node.config.seed {
        0 => executor::with_rng(base::Prng::next_u64),
        configured => base::hash::fold(configured, u64::from(shard.0)),
    };
    let store = ident.store_id.into();
    let may_rebuild = Box::pin(async {
        let (question, response) = reply();
        node.to_coordinator.send(FromCore::CorruptLog(question)).await.is_ok() && response.wait().await == Some(true)
    });
    let opened = shard::open_or_rebuild(
        shard,
        store,
        engine,
        &log_dir,
        &snap_dir,
        config,
        log_config,
        environment,
        seed,
        may_rebuild,
    )
    .await?;
    if shard.0 >= ident.shards && !(opened.claims.is_empty() && opened.lost.is_empty()) {
        return Err(NodeError::Uncounted { dir });
    }
    if let Some(corruption) = &opened.corruption {
        tracing::error!(
            shard = shard.0,
            ?corruption,
            "the Raft log is corrupt, so this shard's peers neither vote nor serve; see `basalt ctl check-log`"
        );
    }
    tracing::info!(shard = shard.0, regions = opened.claims.len(), replayed = opened.replayed, "shard opened");
    Ok(opened)
}
