//! The coordinator's main task: starts the node, runs the background tasks, and orders the shutdown.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{CoreId, ShardId};
use executor::{Class, MailReceiver};
use futures_util::FutureExt as _;
use pd_client::{PdClient, PdClientError, StoreStart};
use proto::metapb;
use shard::directory::{Claim, Directory, Tombstone, Tombstones, bury};
use shard::{CoreHost, CoreMail, NodeShared, Route, core_of};

use super::Coordinator;
use crate::config::ANNOUNCED_VERSION;
use crate::error::pd_error;
use crate::ident::identify;
use crate::node::{FromCore, ToCore};
use crate::pd::heartbeat::{ask_for_reports, region_heartbeats, report_splits, store_heartbeats};
use crate::pd::{addresses, keyspace_bounds, resolved_ts};
use crate::shutdown::{self, DRAIN_GRACE, DRAIN_LIMIT, all_drained, all_handed_over};
use crate::{Node, NodeConfig, NodeError, NodeIdent, NodeReady, balance, disk_monitor, gc, status};

/// Pause before PD is asked again at the start.
const PD_PAUSE: Duration = Duration::from_millis(500);

/// Core 0's part of the start, and its duties until the node stops. If they fail, the node stops.
pub(crate) async fn run(node: Arc<Node>, coordinator: Rc<Coordinator>, mut from_cores: MailReceiver<FromCore>) {
    let mut drained = BTreeSet::new();
    if let Err(error) = do_duties(&node, coordinator, &mut from_cores, &mut drained).await {
        node.fail(error.to_string());
    }
    let drained = all_drained(&mut from_cores, &mut drained, node.begin.len());
    // A core that takes longer is cut off by the others' closing.
    let _ = executor::timeout(DRAIN_LIMIT + DRAIN_GRACE, drained).await;
    for begin in &node.begin {
        // A core that has ended reads no mail.
        let _ = begin.send(ToCore::Close).await;
    }
}

async fn do_duties(
    node: &Arc<Node>,
    coordinator: Rc<Coordinator>,
    from_cores: &mut MailReceiver<FromCore>,
    drained: &mut BTreeSet<CoreId>,
) -> Result<(), NodeError> {
    let data_dir = &node.config.data_dir;
    let io = |what: &str| {
        let what = format!("{what} {}", data_dir.display());
        move |source| NodeError::Io { what, source }
    };
    executor::fs::create_dir_all(data_dir).await.map_err(io("create"))?;
    // Two processes on one folder would be two stores with one id.
    let _lock = executor::fs::lock_dir(data_dir).await.map_err(io("lock"))?;
    disk_monitor::make_room_to_start(&node.config).await;
    let starting = start(node, &coordinator, from_cores);
    let (ident, start) = futures_util::select_biased! {
        started = starting.fuse() => started?,
        () = executor::shutdown_signal().fuse() => return Ok(()),
    };
    let listener = listen(node.config.listen, "listen").await?;
    let status_listener = listen(node.config.status_listen, "status port").await?;
    let address = advertised(&node.config.advertise, &listener)?;
    let status_address = advertised("", &status_listener)?;
    let store = metapb::Store {
        id: ident.store_id,
        address: address.clone(),
        status_address: status_address.clone(),
        version: ANNOUNCED_VERSION.into(),
        start_timestamp: i64::try_from(ident.start_timestamp).unwrap_or(0),
        deploy_path: node.config.data_dir.display().to_string(),
        labels: node
            .config
            .labels
            .iter()
            .map(|(key, value)| metapb::StoreLabel { key: key.clone(), value: value.clone() })
            .collect(),
        ..Default::default()
    };
    let registered = patiently(async || {
        coordinator.bootstrap(&store, node.config.joins).await?;
        coordinator.pd()?.put_store(store.clone(), start.as_ref()).await.map_err(pd_error)
    });
    futures_util::select_biased! {
        done = registered.fuse() => done?,
        () = executor::shutdown_signal().fuse() => return Ok(()),
    }
    let host = coordinator.host()?;
    coordinator.registered.set(true);
    ask_for_reports(&host);
    coordinator.listen_to_pd()?;
    let tasks = [
        executor::spawn_local(Class::Foreground, accept(node, &host).run(listener)),
        executor::spawn_local(
            Class::Background,
            status::serve(node.clone(), host.clone(), ident.clone(), status_listener),
        ),
        executor::spawn_local(Class::Background, balance::carry_out_moves(coordinator.clone())),
        executor::spawn_local(Class::Background, balance::watch_load(coordinator.clone(), node.config.spread.beat)),
        executor::spawn_local(Class::Background, addresses::refresh(coordinator.clone(), node.config.store_heartbeat)),
        executor::spawn_local(Class::Background, report_splits(coordinator.clone())),
        executor::spawn_local(Class::Background, disk_monitor::watch(node.clone(), coordinator.clone())),
        executor::spawn_local(Class::Background, gc::safe_point::watch(node.clone(), coordinator.clone())),
        executor::spawn_local(
            Class::Background,
            resolved_ts::advance(coordinator.clone(), node.config.shard.resolve_every),
        ),
        executor::spawn_local(
            Class::Background,
            gc::worker::run(coordinator.clone(), node.config.api, node.config.shard.gc.life),
        ),
        executor::spawn_local(
            Class::Background,
            store_heartbeats(node.clone(), coordinator.clone(), ident.start_timestamp),
        ),
        executor::spawn_local(Class::Background, region_heartbeats(node.clone(), host.clone())),
    ];
    keyspace_bounds::ensure(&coordinator, node.config.api).await;
    (node.ready)(NodeReady {
        store_id: ident.store_id,
        address,
        status: format!("{}://{status_address}", if node.config.server.tls.is_some() { "https" } else { "http" }),
        cores: node.mail.len(),
        shards: ident.shards,
        io: format!("{:?}: {}", node.io.kind, node.io.reason),
    });
    executor::shutdown_signal().await;
    // Clients and other nodes connect as before until all leaders are away.
    coordinator.say_goodbye();
    let handed_over = all_handed_over(from_cores, drained, node.begin.len());
    let _ = executor::timeout(shutdown::LIMIT + DRAIN_GRACE, handed_over).await;
    for task in tasks {
        task.cancel();
    }
    Ok(())
}

/// From nothing to shards that run on every core.
async fn start(
    node: &Arc<Node>,
    coordinator: &Rc<Coordinator>,
    from_cores: &mut MailReceiver<FromCore>,
) -> Result<(NodeIdent, Option<StoreStart>), NodeError> {
    let pd = patiently(async || connect(&node.config).await).await?;
    let (ident, start) = patiently(async || identify(node, &pd).await).await?;
    // Core 0 sets this once.
    let _ = coordinator.pd.set(pd);
    let shared = Arc::new(NodeShared {
        cluster: ident.cluster_id.into(),
        store: ident.store_id.into(),
        mail: node.mail.clone(),
        api: node.config.api,
        disk: Default::default(),
        storage: Default::default(),
        stalls: Default::default(),
        snapshot_io: Arc::new(node.config.snapshots.bucket()),
        gc_io: Arc::new(node.config.shard.gc.bucket()),
        lock_bytes: Default::default(),
        small_snapshot_bytes: node.config.snapshots.small_bytes,
    });
    tell_cores(node, || ToCore::Begin { shared: shared.clone(), shards: ident.shards, ident: ident.clone() }).await?;
    let mut claims: Vec<Claim> = Vec::new();
    let mut all_buried = Tombstones::new();
    let mut all_lost = Vec::new();
    let mut shards: BTreeSet<ShardId> = (0..ident.shards).map(ShardId).collect();
    for _ in &node.begin {
        match from_cores.recv().await {
            Some(FromCore::Opened { claims: more, buried, damaged, lost }) => {
                claims.extend(more);
                all_lost.extend(lost);
                bury(&mut all_buried, &buried);
                shards.retain(|shard| !damaged.contains(shard));
            }
            _ => return Err(NodeError::Stopped),
        }
    }
    coordinator
        .balancing
        .begin(node.config.spread, shards.iter().map(|shard| (*shard, core_of(*shard, node.mail.len()))));
    let (directory, erase) = Directory::settle(shards, claims, &all_buried);
    let routes: Vec<Route> = directory.routes().map(|(region, shard)| (region, Some(shard))).collect();
    // Until an operator has accepted the damage. One that moved before is known to its new shard.
    let lost = all_lost.into_iter().filter(|(region, _)| directory.placement(*region).is_none());
    bury(&mut all_buried, &lost.map(|(region, peer)| (region, Tombstone::of(peer))).collect());
    *coordinator.directory.borrow_mut() = directory;
    *coordinator.buried.borrow_mut() = all_buried;
    tell_cores(node, || ToCore::Serve { erase: erase.clone(), routes: routes.clone() }).await?;
    for _ in &node.begin {
        match from_cores.recv().await {
            Some(FromCore::Started) => {}
            _ => return Err(NodeError::Stopped),
        }
    }
    Ok((ident, start))
}

/// Connects to the PD of the cluster that the data directory belongs to.
async fn connect(config: &NodeConfig) -> Result<PdClient, NodeError> {
    let cluster_id = NodeIdent::load(&config.data_dir).await?.map(|ident| ident.cluster_id);
    let connect = |cluster_id| PdClient::connect_with(&config.pd, config.channels(), config.pd_options, cluster_id);
    match connect(cluster_id).await {
        // No endpoint is of our cluster. `identify` refuses the start, and says why.
        Err(PdClientError::OtherCluster { .. }) => connect(None).await.map_err(pd_error),
        connected => connected.map_err(pd_error),
    }
}

async fn tell_cores(node: &Node, letter: impl Fn() -> ToCore) -> Result<(), NodeError> {
    for begin in &node.begin {
        begin.send(letter()).await.map_err(|_| NodeError::Stopped)?;
    }
    Ok(())
}

async fn listen(address: std::net::SocketAddr, what: &str) -> Result<executor::net::TcpListener, NodeError> {
    let io = |source| NodeError::Io { what: format!("{what} {address}"), source };
    executor::net::TcpListener::bind(address).await.map_err(io)
}

fn advertised(configured: &str, listener: &executor::net::TcpListener) -> Result<String, NodeError> {
    if !configured.is_empty() {
        return Ok(configured.into());
    }
    let io = |source| NodeError::Io { what: "address of a listener".into(), source };
    Ok(listener.local_addr().map_err(io)?.to_string())
}

/// Tries until PD answers: a node may be started before its PD, and PD may be away for a while.
async fn patiently<T>(attempt: impl AsyncFn() -> Result<T, NodeError>) -> Result<T, NodeError> {
    loop {
        match attempt().await {
            Err(NodeError::Pd(why)) => {
                tracing::warn!(%why, "waiting for the placement driver");
                executor::sleep(PD_PAUSE).await;
            }
            done => return done,
        }
    }
}

/// Hands each connection to the core with the fewest.
fn accept(node: &Node, host: &CoreHost) -> net::Acceptor {
    let targets = host.node.mail.iter().zip(&node.connections).map(|(mail, counter)| {
        let mail = mail.clone();
        net::Target::new(counter.clone(), move |placed| {
            mail.try_send(CoreMail::Connection(placed)).map_err(|full| match full.0 {
                CoreMail::Connection(placed) => placed,
                _ => unreachable!("a refused letter comes back as it was"),
            })
        })
    });
    net::Acceptor::new(targets.collect())
}
