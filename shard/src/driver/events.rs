//! Delivers a shard's events to its core and to the coordinator on core 0.

use std::rc::Rc;

use base::{CoreId, RegionId, ShardId};
use executor::Class;

use crate::admin::split::split_at;
use crate::context::ShardEvent;
use crate::router::control::CoordinatorMessage;
use crate::router::core::CoreHost;
use crate::router::message::Route;
use crate::state::Environment;
use crate::types::ApiMode;

/// Connects the shards of `host` to their core, to core 0 and to other stores. `observe` receives the events that
/// the node handles itself: [`ShardEvent::Failed`] and [`ShardEvent::BecameLeader`].
pub fn core_environment(
    host: &Rc<CoreHost>,
    transport: impl crate::Transport + 'static,
    observe: impl Fn(ShardId, ShardEvent) + 'static,
) -> Environment {
    // Weak, because the core owns the shards that own this handler.
    let weak = Rc::downgrade(host);
    let on_event = move |shard, event| match (weak.upgrade(), event) {
        (_, event @ (ShardEvent::Failed(_) | ShardEvent::BecameLeader { .. })) => observe(shard, event),
        (Some(host), event) => route_event(host, shard, event),
        (None, _) => {}
    };
    Environment {
        transport: Rc::new(transport),
        on_event: Rc::new(on_event),
        resources: host.node.resources.clone(),
        latches: host.latches.clone(),
    }
}

/// Updates the core's routes and timestamps for `event`, and passes it on to the coordinator.
fn route_event(host: Rc<CoreHost>, shard: ShardId, event: ShardEvent) {
    let message = match event {
        ShardEvent::Failed(_) | ShardEvent::BecameLeader { .. } => return,
        ShardEvent::LeaderReady(region) => return host.invalidate_timestamps(region),
        ShardEvent::ImportStarting(region) if host.node.api == ApiMode::V2 => {
            return host.invalidate_timestamps(region);
        }
        ShardEvent::ImportStarting(_) => return,
        ShardEvent::SplitDue { region, keys } => {
            executor::spawn_local(Class::Background, async move {
                let id = region.id;
                if let Err(error) = split_at(&host, shard, region, keys).await {
                    tracing::debug!(region = id, %error, "failed to split a region");
                }
            });
            return;
        }
        ShardEvent::Heartbeat(report) => CoordinatorMessage::Heartbeats(vec![report]),
        ShardEvent::Split { is_leader, regions, bytes } => {
            let routes: Vec<Route> = regions.iter().map(|region| (RegionId(region.id), Some(shard))).collect();
            host.update_routes(&routes);
            CoordinatorMessage::SplitDone { shard, is_leader, regions, bytes }
        }
        ShardEvent::LeaderMissing(peer) => CoordinatorMessage::LeaderMissing { shard, peer: Box::new(peer) },
        ShardEvent::LogLost => CoordinatorMessage::LogLost,
        ShardEvent::Colocate { source, target, version } => CoordinatorMessage::Colocate { source, target, version },
        ShardEvent::MergedRemotely { region, peer, target } => {
            CoordinatorMessage::MergedRemotely { shard, region, peer, target: Box::new(target) }
        }
        ShardEvent::RangeChanged { region, bytes } => {
            host.invalidate_timestamps(RegionId(region.id));
            CoordinatorMessage::RangeChanged { shard, region, bytes }
        }
        ShardEvent::PeerDestroyed { region, tombstone } => {
            host.update_routes(&[(region, None)]);
            CoordinatorMessage::PeerDestroyed { region, tombstone }
        }
    };
    host.control(CoreId(0), message);
}
