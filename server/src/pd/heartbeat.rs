//! Sends region heartbeats, store heartbeats and split reports to PD.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::{CoreId, RegionId};
use futures_util::FutureExt as _;
use pd_client::PdClient;
use proto::{metapb, pdpb};
use shard::{CoreHost, DiskUsage, RegionReport, ShardMessage};

use crate::coordinator::{Coordinator, version_of};
use crate::disk_monitor::{self, Space};
use crate::error::{NodeError, pd_error};
use crate::{Node, shutdown};

/// A term below that of any leader.
const FIRST_TERM: u64 = 1;

impl Coordinator {
    /// Forwards a leader's report to PD as a region heartbeat.
    pub(crate) fn heartbeat(&self, report: RegionReport) {
        // PD divides by the interval.
        let now = executor::unix_time().seconds().max(report.counted_since + 1);
        let region = RegionId(report.region.id);
        if report.approximate_bytes > 0 {
            self.region_map.borrow_mut().set_size(region, report.approximate_bytes);
        }
        let Ok(pd) = self.pd() else { return };
        // Until the store is registered, its first region may still lose the bootstrap race.
        if !self.registered.get() || self.split_is_unreported(&report.region) {
            return;
        }
        self.announce_children(&pd, &report.region);
        let interval = pdpb::TimeInterval { start_timestamp: report.counted_since, end_timestamp: now };
        let down_peer = |(peer, down_seconds)| pdpb::PeerStats { peer: Some(peer), down_seconds };
        pd.region_heartbeat(pdpb::RegionHeartbeatRequest {
            region: Some(report.region),
            leader: Some(report.leader),
            term: report.term,
            pending_peers: report.pending,
            down_peers: report.down.into_iter().map(down_peer).collect(),
            approximate_size: report.approximate_bytes,
            approximate_keys: report.approximate_keys,
            bytes_written: report.bytes_written,
            keys_written: report.keys_written,
            bytes_read: report.bytes_read,
            keys_read: report.keys_read,
            query_stats: Some(report.queries),
            interval: Some(interval),
            ..Default::default()
        });
    }

    /// Sends heartbeats for the regions split off from `region`, on behalf of their local peers, which are about to
    /// become leaders. Upstream PD ignores the regions in a split report, so it would have no route for their keys
    /// until their leaders report.
    fn announce_children(&self, pd: &PdClient, region: &metapb::Region) {
        let mut unannounced_regions = self.unannounced_regions.borrow_mut();
        let due: Vec<_> = unannounced_regions.extract_if(.., |(parent, _)| *parent == region.id).collect();
        // A child that has sent its own heartbeat needs no announcement.
        unannounced_regions.retain(|(_, child)| child.id != region.id);
        let store = self.host().map_or(0, |host| host.node.store.0);
        for (_, child) in due {
            // PD closes the stream on a heartbeat without a leader.
            let Some(leader) = child.peers.iter().find(|peer| peer.store_id == store).copied() else { continue };
            pd.region_heartbeat(pdpb::RegionHeartbeatRequest {
                region: Some(child),
                leader: Some(leader),
                // The real leader's heartbeat has a higher term and replaces this one.
                term: FIRST_TERM,
                ..Default::default()
            });
        }
    }

    /// Returns whether the split of `region` must be reported first. A heartbeat for only one of the resulting
    /// regions would leave a hole in PD's key space.
    fn split_is_unreported(&self, region: &metapb::Region) -> bool {
        let (id, version) = (RegionId(region.id), version_of(region));
        let known = self.region_map.borrow().placement(id).is_some_and(|placement| placement.version >= version);
        let splits = self.unreported_splits.borrow();
        !known || splits.iter().flat_map(|(_, regions)| regions).any(|other| other.id == region.id)
    }

    fn store_stats(&self, store: u64, started: u64, interval: (u64, u64), space: Space) -> pdpb::StoreStats {
        let region_map = self.region_map.borrow();
        let Space { capacity, available } = space;
        let host = self.host();
        let is_slow = host.as_ref().is_ok_and(|host| host.node.resources.stalls.load(Ordering::Relaxed) > 0);
        let slow_score = host.as_ref().map_or(1, |host| service::heartbeat_slow_score(&host.node.resources));
        let used_size = host.as_ref().map_or(0, |host| host.node.resources.storage.file_bytes());
        let is_full = host.is_ok_and(|host| host.node.resources.disk.usage() > DiskUsage::Normal);
        // A busy store gets no new replicas or leaders. Upstream PD does not check `is_stopping` everywhere.
        let is_busy = is_slow || is_full || self.is_stopping.get();
        let mut stats = pdpb::StoreStats {
            store_id: store,
            capacity,
            available,
            used_size,
            region_count: u32::try_from(region_map.routes().len()).unwrap_or(u32::MAX),
            receiving_snap_count: self.receiving_snapshot_count(),
            start_time: u32::try_from(started).unwrap_or(0),
            interval: Some(pdpb::TimeInterval { start_timestamp: interval.0, end_timestamp: interval.1 }),
            is_busy,
            slow_score: slow_score.into(),
            is_stopping: self.is_stopping.get(),
            ..Default::default()
        };
        self.flow.drain_into(&mut stats, interval.1 - interval.0);
        stats
    }

    /// Reports the store and its regions to a PD that has been recovered without them.
    pub(crate) fn on_pd_recovered(&self) {
        self.wake_store_heartbeat.notify();
        self.host().iter().for_each(|host| request_reports(host));
    }

    /// Reports to PD that the node is stopping, so that PD transfers no leaders to it.
    pub(crate) fn report_stopping(&self) {
        self.is_stopping.set(true);
        self.wake_store_heartbeat.notify();
    }
}

/// Reports splits to PD in order. After each report, it requests heartbeats from the resulting regions.
pub(crate) async fn report_splits(coordinator: Rc<Coordinator>) {
    loop {
        let next = coordinator.unreported_splits.borrow().front().cloned();
        let (Some((shard, regions)), Ok(pd), Ok(host)) = (next, coordinator.pd(), coordinator.host()) else {
            coordinator.wake_split_reporter.notified().await;
            continue;
        };
        if let Err(error) = pd.report_batch_split(regions.clone()).await {
            tracing::debug!(%error, "failed to report a split; heartbeats will update PD");
        }
        coordinator.unreported_splits.borrow_mut().pop_front();
        let ids = regions.iter().map(|region| RegionId(region.id)).collect();
        // Ids increase, so the parent has the lowest.
        if let Some(parent) = regions.iter().map(|region| region.id).min() {
            let children = regions.into_iter().filter(|region| region.id != parent);
            coordinator.unannounced_regions.borrow_mut().extend(children.map(|child| (parent, child)));
        }
        host.control(host.core_of(shard), ShardMessage::ReportRegions { shard, regions: ids });
    }
}

/// Sends a store heartbeat once per period, and also after a reconnect, on a disk usage change and at shutdown.
pub(crate) async fn store_heartbeats(node: Arc<Node>, coordinator: Rc<Coordinator>, start_timestamp: u64) {
    let mut since = executor::unix_time().seconds();
    loop {
        let space = disk_monitor::space(&node, &coordinator).await;
        // PD divides by the interval.
        let now = executor::unix_time().seconds().max(since + 1);
        let (Ok(pd), Ok(host)) = (coordinator.pd(), coordinator.host()) else { return };
        let stats = coordinator.store_stats(host.node.store.0, start_timestamp, (since, now), space);
        since = now;
        let report = coordinator.recovery.report();
        let reported = report.as_ref().map(|report| report.step);
        match pd.store_heartbeat(stats, report).await {
            Ok(response) => coordinator.recovery.on_response(reported, response.recovery_plan),
            Err(error) => {
                tracing::warn!(%error, "store heartbeat failed");
                if matches!(pd_error(error), NodeError::Removed) {
                    shutdown::stop_removed(&node, &host);
                }
            }
        }
        futures_util::select_biased! {
            () = coordinator.wake_store_heartbeat.notified().fuse() => {}
            () = executor::sleep(node.config.store_heartbeat).fuse() => {}
        }
    }
}

/// Requests the periodic leader reports of all cores.
pub(crate) async fn region_heartbeats(node: Arc<Node>, host: Rc<CoreHost>) {
    loop {
        executor::sleep(node.config.region_heartbeat).await;
        for core in 0..host.node.mailboxes.len() {
            host.control(CoreId(core as u16), ShardMessage::ReportChanged);
        }
    }
}

/// Requests a report for each leader on each core.
pub(crate) fn request_reports(host: &CoreHost) {
    for core in 0..host.node.mailboxes.len() {
        host.control(CoreId(core as u16), ShardMessage::Report);
    }
}
