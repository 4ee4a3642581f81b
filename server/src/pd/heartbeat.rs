//! The periodic store and region heartbeats.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::CoreId;
use futures_util::FutureExt as _;
use proto::pdpb;
use shard::{CoreHost, DiskUsage, ShardMessage};

use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::metrics::Space;
use crate::coordinator::pause::pause;
use crate::coordinator::region_reports::request_reports;
use crate::error::{NodeError, pd_error};
use crate::node::stop_removed;

/// How long the first heartbeat waits for the store's capacity to be known.
const FIRST_POLL_WAIT: Duration = Duration::from_secs(1);

fn store_stats(
    node: &Node,
    coordinator: &Coordinator,
    store: u64,
    started: u64,
    interval: (u64, u64),
    space: Space,
) -> pdpb::StoreStats {
    let region_map = coordinator.regions.map();
    let Space { capacity, available } = space;
    let host = coordinator.host();
    let is_slow = host.as_ref().is_ok_and(|host| host.node.resources.stalls.load(Ordering::Relaxed) > 0);
    let slow_score =
        host.as_ref().map_or(1, |host| service::heartbeat_slow_score(&host.node.resources, &node.services.overload));
    let used_size = host.as_ref().map_or(0, |host| host.node.resources.storage.file_bytes());
    let is_full = host.is_ok_and(|host| host.node.resources.disk.usage() > DiskUsage::Normal);
    // Health checks take a busy store for full unless another field gives the reason.
    let is_apply_busy = coordinator.readiness.get().is_busy() && !is_full;
    // A busy store gets no new replicas or leaders. Upstream PD does not check `is_stopping` everywhere.
    let is_busy = is_slow || is_full || is_apply_busy || coordinator.is_stopping();
    let mut stats = pdpb::StoreStats {
        store_id: store,
        capacity,
        available,
        used_size,
        region_count: u32::try_from(region_map.routes().len()).unwrap_or(u32::MAX),
        receiving_snap_count: coordinator.regions.receiving_snapshot_count(),
        start_time: u32::try_from(started).unwrap_or(0),
        interval: Some(pdpb::TimeInterval { start_timestamp: interval.0, end_timestamp: interval.1 }),
        is_busy,
        is_apply_busy,
        slow_score: slow_score.into(),
        is_stopping: coordinator.is_stopping(),
        ..Default::default()
    };
    coordinator.flow.drain_into(&mut stats, interval.1 - interval.0);
    stats
}

/// Reports the store and its regions to a PD that has been recovered without them.
pub(crate) fn on_pd_recovered(coordinator: &Coordinator) {
    coordinator.wake_store_heartbeat.notify();
    coordinator.host().iter().for_each(|host| request_reports(host));
}

/// Sends a store heartbeat once per period, and also after a reconnect, on a disk usage change and at shutdown.
pub(crate) async fn store_heartbeats(node: Arc<Node>, coordinator: Rc<Coordinator>, start_timestamp: u64) {
    let mut since = executor::now();
    if coordinator.disk.get().is_none() {
        let _ = executor::timeout(FIRST_POLL_WAIT, coordinator.wake_store_heartbeat.notified()).await;
    }
    loop {
        // The last poll's result, because a heartbeat must not wait for the disk.
        let space = coordinator.disk.get().map(|report| report.space).unwrap_or_default();
        // PD divides by the interval.
        let seconds = (executor::now().since(since) + Duration::from_millis(500)).as_secs().max(1);
        let end = executor::unix_time().seconds().max(seconds);
        let (Ok(pd), Ok(host)) = (coordinator.pd(), coordinator.host()) else { return };
        let stats = store_stats(&node, &coordinator, host.node.store.0, start_timestamp, (end - seconds, end), space);
        since = executor::now();
        let report = coordinator.recovery.report();
        let reported = report.as_ref().map(|report| report.step);
        match pd.store_heartbeat(stats, report).await {
            Ok(response) => coordinator.recovery.on_response(reported, response.recovery_plan),
            Err(error) => {
                tracing::warn!(%error, "store heartbeat failed");
                if matches!(pd_error(error), NodeError::Removed) {
                    stop_removed(&node, &host);
                }
            }
        }
        node.pd_endpoints.store(Arc::new(pd.endpoints()));
        futures_util::select_biased! {
            () = coordinator.wake_store_heartbeat.notified().fuse() => {}
            () = executor::sleep(node.settings().store_heartbeat).fuse() => {}
        }
    }
}

/// Requests the periodic leader reports of all cores.
pub(crate) async fn region_heartbeats(node: Arc<Node>, coordinator: Rc<Coordinator>, host: Rc<CoreHost>) {
    loop {
        pause(&node, &coordinator, |settings| settings.region_heartbeat).await;
        for core in 0..host.node.mailboxes.len() {
            host.control(CoreId(core as u16), ShardMessage::ReportChanged);
        }
    }
}
