//! Reads a core's mailbox and dispatches each message to a shard, a service or the coordinator.

use std::rc::Rc;
use std::sync::Arc;

use base::{CoreId, RegionId};
use executor::{Class, MailboxReceiver, Task};
use proto::basalt::ReplicaService;
use proto::deadlock::DeadlockService;
use proto::logbackup::LogBackupService;
use service::deadlock::DeadlockHandle;
use service::{self, Forwarding, TikvService};
use shard::{
    Control, CoordinatorMessage, CoreHost, CoreMessage, MigrationMessage, ShardMessage, TxnMessage, admin, gc,
    lifecycle, migration, snapshot,
};

use crate::coordinator::Coordinator;
use crate::coordinator::regions::uninitialized::step_uninitialized;
use crate::node::destroyed::{record_destruction, record_ranges};
use crate::{Node, status};

/// The maximum number of region reports per message. The reporting task yields after each message.
const REPORTS_PER_MESSAGE: usize = 256;

/// A core's mailbox reader, and the gRPC server for the connections that it receives.
pub(crate) struct Dispatcher {
    pub(crate) reader: Task<()>,
    /// Keeps `max_ts` synced.
    pub(crate) max_ts_sync: Task<()>,
    pub(crate) server: Rc<net::Server>,
    pub(crate) health: Rc<net::Health>,
}

/// Starts the dispatcher of `host`'s core. `coordinator` is set only on core 0.
pub(crate) fn start(
    node: &Arc<Node>,
    host: &Rc<CoreHost>,
    coordinator: Option<&Rc<Coordinator>>,
    mailbox: MailboxReceiver<CoreMessage>,
) -> Dispatcher {
    let service =
        TikvService::new(host.clone(), node.config.service, node.services.clone(), node.config.shard.key_bytes_max);
    service.set_lock_resolver(crate::lock_resolver::Resolver::new(node, host));
    let max_ts_sync = executor::spawn_local(Class::Foreground, service.clone().keep_max_ts_synced());
    let health = net::Health::new();
    let deadlock = DeadlockService::new(Rc::new(DeadlockHandle(host.clone())));
    let tikv = Forwarding::new(service.clone(), node.config.channel_config());
    let router = net::Router::new().add(Rc::new(tikv)).add(Rc::new(deadlock)).add(health.service());
    let router = service::backup::add_service(router, &service, node.backup_workers.clone());
    let cdc = service::cdc::CdcEndpoint::new(&service, node.cdc_limits.clone());
    let router = cdc.add_to(router).add(diagnostics::service(&node.config.data_dir));
    let router = service::import::add_services(router, &service, node.config.shard.import);
    let router = match node.config.shard.testing.poses_as_tikv {
        true => router,
        false => service::mirror::add_service(router, &service, &node.config.shard),
    };
    let router = service::metering::add_service(router, &service);
    let replicas = Rc::new(crate::compare::service::Endpoint { node: node.clone(), host: host.clone() });
    let router = router.add(Rc::new(ReplicaService::new(replicas)));
    let log_backup = Rc::new(crate::log_backup::service::Endpoint { node: node.clone(), host: host.clone() });
    let router = router.add(Rc::new(LogBackupService::new(log_backup)));
    let metrics = Rc::new(net::NetMetrics::default());
    let server = Rc::new(net::Server::new(Rc::new(router), None, node.config.server.clone(), metrics.clone()));
    let (handler_host, coordinator) = (host.clone(), coordinator.cloned());
    let (node, handler_server) = (node.clone(), server.clone());
    let handler = move |message: CoreMessage| match message {
        CoreMessage::Connection(connection) => {
            let server = handler_server.clone();
            executor::spawn_local(Class::Foreground, async move { server.serve_placed(connection).await });
        }
        CoreMessage::Requests { from, requests } => service::serve_remote(&service, from, requests),
        CoreMessage::Control(control) => match *control {
            Control::Shard(message) => handle_shard_message(&node, &handler_host, &service, message),
            Control::Txn(message) => handle_txn_message(&service, message),
            Control::Snapshot(message) => snapshot::handle(&handler_host, message),
            Control::Migration(message) => {
                if let MigrationMessage::Activate { region, .. } = message {
                    // The region's previous core may have served higher timestamps.
                    handler_host.invalidate_timestamps(region);
                }
                migration::handle(&handler_host, message);
            }
            Control::Coordinator(message) => {
                if let Some(coordinator) = &coordinator {
                    crate::control::handle(coordinator, message);
                }
            }
            Control::Raft(messages) => handle_raft_messages(&handler_host, coordinator.as_ref(), messages),
            Control::Metrics { reply } => {
                reply.send(status::core_metrics(&handler_host, &metrics, &service, coordinator.as_deref()));
            }
            Control::Subscribe(subscriber) => match subscriber.downcast() {
                Ok(recorder) => drop(executor::spawn_local(
                    Class::Background,
                    service::log_backup::follow(service.clone(), *recorder),
                )),
                Err(registration) => cdc.subscribe(registration),
            },
            Control::EvictIfStalled(clients) => handler_server.evict_if_stalled(&clients),
            Control::Call(call) => call(&handler_host),
            Control::Routes(updates) => handler_host.update_routes(&updates),
        },
        CoreMessage::Replies(_) => {}
    };
    let reader = executor::spawn_local(Class::Foreground, host.clone().run_mailbox(mailbox, handler));
    Dispatcher { max_ts_sync, reader, server, health }
}

fn handle_raft_messages(host: &CoreHost, coordinator: Option<&Rc<Coordinator>>, mut messages: shard::RaftMessages) {
    if let Some(coordinator) = coordinator {
        let is_unknown = |region| host.local(region).is_err() && host.route(region) == CoreId(0);
        for message in messages.extract_if(.., |message| is_unknown(RegionId(message.region_id))) {
            step_uninitialized(coordinator, &message);
        }
    }
    host.deliver(messages);
}

fn handle_shard_message(node: &Arc<Node>, host: &Rc<CoreHost>, service: &TikvService, message: ShardMessage) {
    match message {
        ShardMessage::Report => report_regions(host, async |shard| shard.region_ids()),
        ShardMessage::ReportChanged => {
            let period = node.settings().region_heartbeat;
            report_regions(host, async move |shard| shard::status::regions_to_report(shard, period).await);
        }
        ShardMessage::ReportRegions { shard, regions } => {
            if let Some(shard) = host.shard(shard) {
                let reports = regions.into_iter().flat_map(|region| shard::status::report_of(&shard, region));
                host.control(CoreId(0), CoordinatorMessage::Heartbeats(reports.collect()));
            }
        }
        ShardMessage::Operator(operator) => admin::spawn_operator(host, operator),
        ShardMessage::RollbackMerge { shard, region, target } => {
            if let Some(shard) = host.shard(shard) {
                admin::rollback_merge(&shard, region, target);
            }
        }
        ShardMessage::MergeSourceDestroyed { shard, region, source, peer } => {
            if let Some(shard) = host.shard(shard) {
                admin::merge_source_destroyed(&shard, region, source, peer);
            }
        }
        ShardMessage::RecordVote { vote, reply } => lifecycle::record_vote(host, vote, reply),
        ShardMessage::GetPeerView { shard, region, reply } => {
            reply.send(host.shard(shard).and_then(|shard| shard::status::peer_of(&shard, region)));
        }
        ShardMessage::DestroyPeer { shard, region, peer, reply } => {
            let shard = host.shard(shard);
            executor::spawn_local(Class::Background, async move {
                if let Some(shard) = shard
                    && let Err(error) = lifecycle::destroy_peer(&shard, region, peer).await
                {
                    tracing::debug!(%region, %error, "failed to destroy a stale peer");
                }
                reply.send(());
            });
        }
        ShardMessage::DestroyRange { start, end, ts, reply } => {
            let ts = ts.unwrap_or_else(|| service.ts_above_stored());
            let (node, host) = (node.clone(), host.clone());
            executor::spawn_local(Class::Background, async move {
                if record_destruction(&node, &host, (&start, &end), ts).await {
                    admin::start_destroy_range(&host, (start, end), ts, reply);
                }
            });
        }
        ShardMessage::RecordDestroyed { ranges, reply } => {
            let (node, host) = (node.clone(), host.clone());
            executor::spawn_local(Class::Background, async move {
                if record_ranges(&node, &host, ranges).await {
                    reply.send(());
                }
            });
        }
        ShardMessage::ClearedPoints(points) => {
            host.shards().iter().for_each(|shard| gc::set_cleared_points(shard, points.clone()))
        }
        ShardMessage::SafePoint(points) => {
            host.shards().iter().for_each(|shard| gc::raise_safe_point(shard, points.clone()))
        }
        ShardMessage::TakeLoad { reply } => reply.send(shard::status::take_load(host, service.take_request_stats())),
        ShardMessage::Describe { reply } => {
            reply.send(host.shards().iter().map(|shard| shard::status::describe(shard, host.core)).collect())
        }
    }
}

fn handle_txn_message(service: &Rc<TikvService>, message: TxnMessage) {
    match message {
        TxnMessage::TxnStatus(statuses) => service.record_txn_statuses(&statuses),
        TxnMessage::NeedsPd(region) => service.require_pd(region),
        TxnMessage::SafeTs { start, end, reply } => reply.send(service.min_safe_ts(&start, &end)),
        TxnMessage::Resolve { fresh, reply } => {
            let service = service.clone();
            executor::spawn_local(Class::Background, async move { reply.send(service.resolve(fresh).await) });
        }
        TxnMessage::ResolveAwake { fresh, reply } => {
            let service = service.clone();
            executor::spawn_local(Class::Background, async move {
                service.resolve_awake(fresh).await;
                reply.send(());
            });
        }
        TxnMessage::CheckLeaders { leaders, reply } => reply.send(service.confirm_leaders(&leaders)),
    }
}

/// Sends the reports of the regions that `select` returns to the coordinator, in batches because there may be thousands.
fn report_regions(host: &Rc<CoreHost>, select: impl AsyncFn(&shard::Shard) -> Vec<RegionId> + 'static) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        for shard in host.shards() {
            for regions in select(&shard).await.chunks(REPORTS_PER_MESSAGE) {
                host.control(CoreId(0), CoordinatorMessage::Sizes(shard::status::follower_sizes(&shard, regions)));
                let reports = regions.iter().filter_map(|region| shard::status::report_of(&shard, *region));
                host.control(CoreId(0), CoordinatorMessage::Heartbeats(reports.collect()));
                executor::yield_now().await;
            }
        }
    });
}
