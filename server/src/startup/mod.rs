//! The coordinator's main task: starts the node, runs the background tasks, and orders the shutdown.

mod advertise;
mod bootstrap;
mod compatibility;
mod pd_probe;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{CoreId, ShardId};
use executor::net::TcpListener;
use executor::{Class, MailboxReceiver, Task};
use futures_util::FutureExt as _;
use pd_client::{PdClient, PdClientError, StoreStart};
use proto::{Level, Release, metapb};
use shard::{
    Claim, CoreHost, CoreMessage, NodeShared, RegionMap, Route, Tombstone, Tombstones, core_of, merge_tombstones,
};

use super::unsafe_recovery;
use crate::config::ANNOUNCED_VERSION;
use crate::coordinator::pd_stream::listen_to_pd;
use crate::coordinator::region_reports::report_splits;
use crate::coordinator::{Coordinator, addresses, balance};
use crate::error::{lock_error, pd_error};
use crate::ident::identify;
use crate::inventory::Inventory;
use crate::log_dir::{self, Logs};
use crate::node::{FromCore, ToCore, facts};
use crate::pd::heartbeat::{region_heartbeats, store_heartbeats};
use crate::pd::{keyspace_bounds, resolved_ts, watermarks};
use crate::shutdown::{self, DRAIN_GRACE, DRAIN_LIMIT, wait_all_drained, wait_all_evicted};
use crate::upgrade::Upgrader;
use crate::{Node, NodeConfig, NodeError, NodeIdent, NodeReady, disk_monitor, gc, lost_entries, reserve_files, status};

/// The pause between attempts to reach PD during start-up.
const PD_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the coordinator from start-up to shutdown. An error stops the node.
pub(crate) async fn run(node: Arc<Node>, coordinator: Rc<Coordinator>, mut from_cores: MailboxReceiver<FromCore>) {
    let mut drained = BTreeSet::new();
    // A node that inherits has opened no shard, so its cores end without a shutdown of the process.
    if let Err(error) = serve(&node, coordinator, &mut from_cores, &mut drained).await
        && node.inheritance().is_none()
    {
        node.fail(error.to_string());
    }
    for sender in &node.to_cores {
        // The core may have exited already.
        let _ = sender.send(ToCore::Drain).await;
    }
    let drained = wait_all_drained(&mut from_cores, &mut drained, node.to_cores.len());
    // A core that takes longer is cut off when the other cores close.
    let _ = executor::timeout(DRAIN_LIMIT + DRAIN_GRACE, drained).await;
    for sender in &node.to_cores {
        // The core may have exited already.
        let _ = sender.send(ToCore::Close).await;
    }
}

async fn serve(
    node: &Arc<Node>,
    coordinator: Rc<Coordinator>,
    from_cores: &mut MailboxReceiver<FromCore>,
    drained: &mut BTreeSet<CoreId>,
) -> Result<(), NodeError> {
    let data_dir = &node.config.data_dir;
    let _lock = lock_data_dir(node).await?;
    crate::encryption::load_keys(data_dir, node.config.encryption()).await?;
    let mut logs = Box::pin(Logs::find_for_start(&node.config)).await?;
    crate::drain::resume_removal(node).await?;
    let mut inventory = Inventory::take(node).await?;
    log_dir::check_destination(&node.config).await?;
    let starting = Box::pin(start(node, &coordinator, from_cores, &mut inventory, &mut logs));
    let (ident, start) = futures_util::select_biased! {
        started = starting.fuse() => started?,
        () = executor::shutdown_signal().fuse() => return Ok(()),
    };
    let (listener, bound) = listen(node.config.listen, "gRPC port").await?;
    let (status_listener, status_bound) = listen(node.config.status_listen, "status port").await?;
    let advertise = async || advertise::addresses(&node.config, bound, status_bound).await;
    let Some((address, status_address)) = until_shutdown(advertise).await? else { return Ok(()) };
    let load_verdicts = async || crate::compare::verdicts::load(&coordinator).await;
    let Some(verdicts) = until_shutdown(load_verdicts).await? else { return Ok(()) };
    let store = describe_store(node, &ident, address.clone(), status_address.clone());
    let is_new_cluster = Cell::new(false);
    let registered = until_shutdown(async || {
        bootstrap::bootstrap(&coordinator, &store, &node.config, &is_new_cluster).await?;
        compatibility::check(&node.config, &coordinator.pd()?, Some(store.id)).await?;
        Box::pin(facts::register(node, &coordinator.pd()?, &store)).await?;
        coordinator.pd()?.put_store(store.clone(), start.as_ref()).await.map_err(pd_error)?;
        crate::mirror::load(node, &coordinator).await?;
        // The node must know the removed stores before it accepts their connections.
        addresses::fetch_all(&coordinator).await
    });
    let Some(stores) = registered.await? else { return Ok(()) };
    let mut upgrader = Upgrader::new(node.clone(), coordinator.clone(), ident.level(), start, is_new_cluster.get());
    upgrader.raise_if_due(&stores).await;
    let (host, pd) = (coordinator.host()?, coordinator.pd()?);
    coordinator.reports.start(&host);
    listen_to_pd(&coordinator)?;
    let tasks = [
        executor::spawn_local(Class::Foreground, acceptor(node, &host).run(listener)),
        spawn_background(crate::readiness::track(coordinator.clone(), host.clone(), stores.len() == 1)),
        spawn_background(lost_entries::watch(node.clone(), coordinator.clone(), host.clone())),
        spawn_background(status::serve(node.clone(), coordinator.clone(), ident.clone(), status_listener)),
        spawn_background(balance::run_migrations(coordinator.clone())),
        spawn_background(upgrader.follow_stores()),
        spawn_background(crate::drain::remove_surplus_shards(node.clone(), coordinator.clone(), ident.shards)),
        spawn_background(inventory.clone().keep_saved(
            node.clone(),
            host.node.resources.staging.clone(),
            pd.clone(),
            ident.clone(),
        )),
        spawn_background(balance::watch_load(node.clone(), coordinator.clone())),
        spawn_background(crate::pd::resource_groups::follow(node.clone(), coordinator.clone())),
        spawn_background(unsafe_recovery::run(coordinator.clone())),
        spawn_background(watermarks::follow(coordinator.clone(), data_dir.clone(), store.clone(), start)),
        spawn_background(facts::follow(node.clone(), coordinator.pd()?, store.clone())),
        spawn_background(report_splits(coordinator.clone())),
        spawn_background(disk_monitor::watch(node.clone(), coordinator.clone())),
        spawn_background(gc::safe_point::watch(node.clone(), coordinator.clone())),
        spawn_background(resolved_ts::advance(node.clone(), coordinator.clone())),
        spawn_background(gc::worker::run(node.clone(), coordinator.clone())),
        spawn_background(crate::log_backup::run(node.clone(), coordinator.clone())),
        executor::spawn_local(Class::Foreground, crate::mirror::follow(node.clone(), coordinator.clone())),
        spawn_background(crate::pd::conditions::post(node.clone(), coordinator.clone())),
        spawn_background(crate::pd::notices::post(node.clone(), coordinator.clone())),
        spawn_background(crate::encryption::run(node.clone(), host.clone())),
        spawn_background(crate::compare::run(node.clone(), coordinator.clone())),
        spawn_background(crate::compare::verdicts::follow(node.clone(), coordinator.clone(), verdicts)),
        spawn_background(crate::node::destroyed::keep_saved(node.clone(), host.clone())),
        spawn_background(store_heartbeats(node.clone(), coordinator.clone(), ident.start_timestamp)),
        spawn_background(region_heartbeats(node.clone(), coordinator.clone(), host.clone())),
    ];
    keyspace_bounds::ensure(&coordinator, node.config.api).await;
    (node.on_ready)(NodeReady {
        store_id: ident.store_id,
        address,
        status: format!("{}://{status_address}", if node.config.server.tls.is_some() { "https" } else { "http" }),
        cores: node.mailboxes.len(),
        shards: ident.shards,
        io: executor::describe_io(),
    });
    executor::shutdown_signal().await;
    // Keep accepting connections until all leaders are evicted.
    coordinator.report_stopping();
    let evicted = wait_all_evicted(from_cores, drained, node.to_cores.len());
    let _ = executor::timeout(shutdown::EVICT_LIMIT + DRAIN_GRACE, evicted).await;
    tasks.into_iter().for_each(Task::cancel);
    inventory.close(node, &pd, &ident).await;
    Ok(())
}

/// Creates and locks the data directory. Two processes that shared it would be two stores with the same id.
async fn lock_data_dir(node: &Node) -> Result<impl Drop, NodeError> {
    let data_dir = &node.config.data_dir;
    let what = format!("failed to create the data directory {}", data_dir.display());
    executor::fs::create_dir_all(data_dir).await.map_err(|source| NodeError::Io { what, source })?;
    let lock = executor::fs::lock_dir(data_dir).await.map_err(|error| lock_error(data_dir, error))?;
    // The cores write to their shards after `serve` has returned, so only the end of the process may release the lock.
    // A simulated node has no process of its own, and one that inherits is followed by another in the same process.
    Ok(DropGuard::new(lock, |lock| {
        if executor::io_kind() != executor::IoKind::Sim && node.inheritance().is_none() {
            std::mem::forget(lock);
        }
    }))
}

/// Returns what the node registers with PD.
fn describe_store(node: &Node, ident: &NodeIdent, address: String, status_address: String) -> metapb::Store {
    let label = |(key, value): &(String, String)| metapb::StoreLabel { key: key.clone(), value: value.clone() };
    let mut store = metapb::Store {
        id: ident.store_id,
        address,
        status_address,
        version: ANNOUNCED_VERSION.into(),
        git_hash: Release::git_hash(ident.level()),
        start_timestamp: i64::try_from(ident.start_timestamp).unwrap_or(0),
        deploy_path: node.config.data_dir.display().to_string(),
        labels: node.config.labels.iter().map(label).collect(),
        ..Default::default()
    };
    if node.config.shard.testing.poses_as_tikv {
        (store.git_hash, store.deploy_path) = ("0".repeat(40), String::new());
    }
    store
}

/// Runs a step of the start-up until PD is reachable. Returns `None` if the node is told to stop meanwhile.
async fn until_shutdown<T>(attempt: impl AsyncFn() -> Result<T, NodeError>) -> Result<Option<T>, NodeError> {
    futures_util::select_biased! {
        result = retry_while_pd_is_down(attempt).fuse() => result.map(Some),
        () = executor::shutdown_signal().fuse() => Ok(None),
    }
}

#[track_caller]
fn spawn_background(task: impl Future<Output = ()> + 'static) -> Task<()> {
    executor::spawn_local(Class::Background, task)
}

/// Connects to PD, loads the node's identity, and starts the shards on all cores.
async fn start(
    node: &Arc<Node>,
    coordinator: &Rc<Coordinator>,
    from_cores: &mut MailboxReceiver<FromCore>,
    inventory: &mut Inventory,
    logs: &mut Logs,
) -> Result<(NodeIdent, Option<StoreStart>), NodeError> {
    let pd = futures_util::select_biased! {
        pd = retry_while_pd_is_down(async || connect(&node.config).await).fuse() => pd?,
        never = pd_probe::report_endpoints(&node.config).fuse() => match never {},
    };
    let level = NodeIdent::load(&node.config.data_dir).await?.map(|ident| ident.level());
    if level.is_none_or(|level| level < Level::FLOOR) {
        let check = async || Box::pin(compatibility::check_no_old_store_runs(&node.config, &pd)).await;
        retry_while_pd_is_down(check).await?;
    }
    if level.is_none() {
        // A refusal at this point leaves the directory free for another cluster.
        retry_while_pd_is_down(async || compatibility::check(&node.config, &pd, None).await).await?;
    }
    retry_while_pd_is_down(async || Box::pin(facts::admit(node, &pd)).await).await?;
    let (config, mut full_disks) = (&node.config, Vec::new());
    if reserve_files::release_for_start(config, &config.data_dir).await {
        full_disks.push(config.data_dir.clone());
    }
    let started = async {
        let is_outdated = retry_while_pd_is_down(async || lost_entries::check_directory(node, &pd).await).await?;
        let (mut ident, start) = retry_while_pd_is_down(async || identify(config, &pd).await).await?;
        Box::pin(logs.settle(node, &mut ident)).await?;
        ident.lost_entries |= is_outdated;
        if let Some(dir) = log_dir::separate_disk(node, &ident).await {
            if reserve_files::release_for_start(config, &dir).await {
                full_disks.push(dir.clone());
            }
            node.log_disk.get_or_init(|| dir);
        }
        Ok((start_shards(node, coordinator, from_cores, inventory, pd, ident).await?, start))
    }
    .await;
    for dir in full_disks {
        reserve_files::restore_after_start(config, &dir).await;
    }
    started
}

async fn start_shards(
    node: &Arc<Node>,
    coordinator: &Rc<Coordinator>,
    from_cores: &mut MailboxReceiver<FromCore>,
    inventory: &mut Inventory,
    pd: PdClient,
    mut ident: NodeIdent,
) -> Result<NodeIdent, NodeError> {
    coordinator.addresses.exclude_below(ident.level());
    coordinator.attach_pd(pd);
    let shared = Arc::new(NodeShared {
        cluster: ident.cluster_id.into(),
        store: ident.store_id.into(),
        mailboxes: node.mailboxes.clone(),
        api: node.config.api,
        resources: shard::NodeResources::new(
            node.config.snapshots.bucket(),
            node.config.shard.gc.bucket(),
            node.source.disk_budget(),
        ),
        small_snapshot_bytes: node.config.snapshots.small_bytes,
        snapshot_sst_bytes: node.config.snapshots.sst_bytes,
    });
    crate::node::destroyed::load(node, &shared.resources).await;
    let loss = &shared.resources.log_loss;
    lost_entries::resume(&ident, loss);
    gc::switch::load(node, &shared.resources).await;
    // A log backup may be running until PD says otherwise.
    shared.resources.gap_switch.switch_on_at(executor::now());
    shared.resources.disk_budget.set_limit(node.config.shard.background_bytes_per_second);
    if node.log_disk.get().is_some() {
        shared.resources.disk_budget.ignore_logs();
    }
    let logs = inventory.log_configs(&node.config.log);
    let config = Arc::new(log_dir::shard_config(node, logs.len()).await);
    let open =
        || ToCore::Open { shared: shared.clone(), config: config.clone(), logs: logs.clone(), ident: ident.clone() };
    send_to_cores(node, open).await?;
    let mut claims: Vec<Claim> = Vec::new();
    let mut all_tombstones = Tombstones::new();
    let (mut all_lost, mut rebuilds) = (Vec::new(), None);
    let mut shards: BTreeSet<ShardId> = (0..logs.len() as u32).map(ShardId).collect();
    for _ in &node.to_cores {
        let mut report = from_cores.recv().await;
        while let Some(FromCore::CorruptLog(reply)) = report {
            let pd = coordinator.pd()?;
            let decide = async || lost_entries::may_rebuild(node, &pd, ident.store_id, loss).await.map_err(pd_error);
            if rebuilds.is_none() {
                rebuilds = Some(retry_while_pd_is_down(decide).await?);
            }
            reply.send(rebuilds == Some(true));
            report = from_cores.recv().await;
        }
        let Some(FromCore::Opened { claims: core_claims, tombstones, corrupt, lost }) = report else {
            return Err(NodeError::Stopped);
        };
        claims.extend(core_claims);
        all_lost.extend(lost);
        merge_tombstones(&mut all_tombstones, &tombstones);
        shards.retain(|shard| !corrupt.contains(shard));
    }
    inventory.commit(node, &mut ident).await?;
    // Accepting the loss of a corrupt log needs the other shards as they are.
    let kept = ShardId(if shards.len() == ident.shards as usize { node.mailboxes.len() as u32 } else { ident.shards });
    let shard_cores = shards.range(..kept).map(|shard| (*shard, core_of(*shard, node.mailboxes.len())));
    coordinator.balancer.init(node.config.balance, shard_cores);
    let (mut region_map, erase) = RegionMap::from_claims(shards, claims, &all_tombstones);
    region_map.drain_from(kept);
    let routes: Vec<Route> = region_map.routes().map(|(region, shard)| (region, Some(shard))).collect();
    // A lost peer is known only from a corrupt Raft log. It counts as destroyed until an administrator accepts the data
    // loss, unless it had migrated to another shard.
    let lost = all_lost.into_iter().filter(|(region, _)| region_map.placement(*region).is_none());
    loss.set_unreadable(lost.clone().map(|(region, _)| region).collect());
    merge_tombstones(&mut all_tombstones, &lost.map(|(region, peer)| (region, Tombstone::of(peer))).collect());
    shared.resources.region_directory.publish(region_map.directory());
    coordinator.regions.init(region_map, all_tombstones);
    send_to_cores(node, || ToCore::Serve { erase: erase.clone(), routes: routes.clone() }).await?;
    for _ in &node.to_cores {
        let Some(FromCore::Started) = from_cores.recv().await else { return Err(NodeError::Stopped) };
    }
    Ok(ident)
}

/// Connects to the PD of the cluster that the data directory belongs to.
async fn connect(config: &NodeConfig) -> Result<PdClient, NodeError> {
    let cluster_id = NodeIdent::load(&config.data_dir).await?.map(|ident| ident.cluster_id);
    let marks = watermarks::load(&config.data_dir, cluster_id.unwrap_or(0)).await.unwrap_or_default();
    let connect =
        |cluster_id, marks| PdClient::resume(&config.pd, config.channel_config(), config.pd_options, cluster_id, marks);
    match connect(cluster_id, marks).await {
        // No endpoint belongs to this node's cluster. Connect anyway, so that `identify` reports the mismatch.
        Err(PdClientError::OtherCluster { .. }) => connect(None, Default::default()).await.map_err(pd_error),
        connected => connected.map_err(pd_error),
    }
}

async fn send_to_cores(node: &Node, message: impl Fn() -> ToCore) -> Result<(), NodeError> {
    for sender in &node.to_cores {
        sender.send(message()).await.map_err(|_| NodeError::Stopped)?;
    }
    Ok(())
}

/// Returns a listener and the address that it is bound to.
async fn listen(address: SocketAddr, what: &str) -> Result<(TcpListener, SocketAddr), NodeError> {
    let io = |source| NodeError::Io { what: format!("failed to bind the {what} to {address}"), source };
    let listener = TcpListener::bind(address).await.map_err(io)?;
    let bound = listener.local_addr().map_err(io)?;
    Ok((listener, bound))
}

/// Retries `attempt` while PD is unreachable: a node may start before PD, or during a PD outage.
async fn retry_while_pd_is_down<T>(attempt: impl AsyncFn() -> Result<T, NodeError>) -> Result<T, NodeError> {
    loop {
        match attempt().await {
            Err(NodeError::Pd(reason)) => {
                tracing::warn!(%reason, "waiting for PD");
                executor::sleep(PD_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Returns an acceptor that assigns each connection to the core with the fewest connections.
fn acceptor(node: &Node, host: &CoreHost) -> net::Acceptor {
    let targets = host.node.mailboxes.iter().zip(&node.connections).map(|(mailbox, counter)| {
        let mailbox = mailbox.clone();
        net::Target::new(counter.clone(), move |connection| {
            mailbox.try_send(CoreMessage::Connection(connection)).map_err(|full| match full.0 {
                CoreMessage::Connection(connection) => connection,
                _ => unreachable!("a full mailbox returns the message unchanged"),
            })
        })
    });
    net::Acceptor::new(targets.collect()).with_limit(node.config.server.connections_max)
}
