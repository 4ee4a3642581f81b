//! Reads a core's mailbox and dispatches each message to a shard, a service or the coordinator.

use std::rc::Rc;
use std::sync::Arc;

use base::{CoreId, RegionId};
use executor::{Class, MailReceiver, Task};
use proto::deadlock::DeadlockService;
use service::deadlock::DeadlockHandle;
use service::{self, Forwarding, TikvService};
use shard::{Control, CoreHost, CoreMessage, compare, destroy_range, moves, orders, record_vote, snapshots};

use crate::coordinator::Coordinator;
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
    mailbox: MailReceiver<CoreMessage>,
) -> Dispatcher {
    let service = TikvService::new(host.clone(), &node.config.shard);
    let max_ts_sync = executor::spawn_local(Class::Foreground, service.clone().keep_max_ts_synced());
    let health = net::Health::new();
    let deadlock = DeadlockService::new(Rc::new(DeadlockHandle(host.clone())));
    let tikv = Forwarding::new(service.clone(), node.config.channel_config());
    let router = net::Router::new().add(Rc::new(tikv)).add(Rc::new(deadlock)).add(health.service());
    let metrics = Rc::new(net::NetMetrics::default());
    let server = Rc::new(net::Server::new(Rc::new(router), None, node.config.server.clone(), metrics.clone()));
    let (handler_host, coordinator) = (host.clone(), coordinator.cloned());
    let handler_server = server.clone();
    let handler = move |message: CoreMessage| match message {
        CoreMessage::Connection(connection) => {
            let server = handler_server.clone();
            executor::spawn_local(Class::Foreground, async move { server.serve_placed(connection).await });
        }
        CoreMessage::Requests { from, requests } => service::serve_remote(&service, from, requests),
        CoreMessage::Control(control) => match *control {
            control @ Control::MigrationActivate { region, .. } => {
                handler_host.invalidate_timestamps(region);
                moves::handle(&handler_host, control);
            }
            control @ (Control::Migrate { .. }
            | Control::MigrationPrepare { .. }
            | Control::MigrationCancel { .. }
            | Control::MigrationData { .. }
            | Control::MigrationFlush { .. }
            | Control::MigrationInstall { .. }) => moves::handle(&handler_host, control),
            Control::Report => report_regions(&handler_host),
            Control::Operator(operator) => orders::spawn(&handler_host, operator),
            // Raft messages are routed to the region's core, or to core 0 if the region is unknown.
            Control::Raft(message) => match (handler_host.local(RegionId(message.region_id)), &coordinator) {
                (Err(_), Some(coordinator)) if handler_host.route(RegionId(message.region_id)) == CoreId(0) => {
                    coordinator.handle(Control::Raft(message));
                }
                _ => handler_host.deliver(message),
            },
            control
            @ (Control::SnapshotSst { .. } | Control::SnapshotInstall { .. } | Control::SnapshotDrop { .. }) => {
                snapshots::handle(&handler_host, control)
            }
            Control::RollbackMerge { shard, region, target } => {
                if let Some(shard) = handler_host.shard(shard) {
                    shard.rollback_merge(region, target);
                }
            }
            Control::MergeSourceDestroyed { shard, region, source, peer } => {
                if let Some(shard) = handler_host.shard(shard) {
                    shard.merge_source_destroyed(region, source, peer);
                }
            }
            Control::RecordVote { vote, reply } => record_vote(&handler_host, vote, reply),
            Control::GetPeerView { shard, region, reply } => {
                reply.send(handler_host.shard(shard).and_then(|shard| shard.peer_of(region)));
            }
            Control::DestroyPeer { shard, region, peer, reply } => {
                let shard = handler_host.shard(shard);
                executor::spawn_local(Class::Background, async move {
                    if let Some(shard) = shard
                        && let Err(error) = shard.destroy(region, peer).await
                    {
                        tracing::debug!(%region, %error, "failed to destroy a stale peer");
                    }
                    reply.send(());
                });
            }
            Control::DestroyRange { start, end, reply } => {
                destroy_range::start_destroy_range(&handler_host, start, end, reply)
            }
            Control::TxnStatus(statuses) => service.record_txn_statuses(&statuses),
            Control::SafeTs { start, end, reply } => reply.send(service.min_safe_ts(&start, &end)),
            Control::Resolve { fresh, reply } => {
                let service = service.clone();
                executor::spawn_local(Class::Background, async move { reply.send(service.resolve(fresh).await) });
            }
            Control::CheckLeaders { leaders, reply } => reply.send(service.confirm_leaders(&leaders)),
            Control::SafePoint(safe_point) => {
                handler_host.shards().iter().for_each(|shard| shard.raise_safe_point(safe_point.clone()));
            }
            Control::ComputeHash { region, safe_point, reply } => {
                compare::start(&handler_host, region, safe_point, reply);
            }
            Control::TakeLoad { reply } => {
                reply.send(handler_host.shards().iter().flat_map(|shard| shard.take_load()).collect());
            }
            Control::Describe { reply } => {
                let core = handler_host.core;
                reply.send(handler_host.shards().iter().map(|shard| shard.describe(core)).collect());
            }
            Control::Metrics { reply } => {
                let mut text = status::metrics_text(&handler_host, &metrics, &service);
                if let Some(coordinator) = &coordinator {
                    coordinator.pd_metrics.metrics_text(&mut text);
                    coordinator.balancer.metrics_text(&mut text);
                }
                reply.send(text);
            }
            other => {
                if let Some(coordinator) = &coordinator {
                    coordinator.handle(other);
                }
            }
        },
        CoreMessage::Replies(_) => {}
    };
    let reader = executor::spawn_local(Class::Foreground, host.clone().run_mailbox(mailbox, handler));
    Dispatcher { max_ts_sync, reader, server, health }
}

/// Sends the reports of this core's leaders to the coordinator, in batches because there may be thousands.
fn report_regions(host: &Rc<CoreHost>) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        for shard in host.shards() {
            host.control(CoreId(0), Control::Sizes(shard.follower_sizes()));
            let mut from = RegionId(0);
            loop {
                let (reports, next) = shard.reports(from, REPORTS_PER_MESSAGE);
                if !reports.is_empty() {
                    host.control(CoreId(0), Control::Heartbeats(reports));
                }
                let Some(next) = next else { break };
                from = next;
                executor::yield_now().await;
            }
        }
    });
}
