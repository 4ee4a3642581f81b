//! Sends region heartbeats and split reports to PD, in an order that leaves no hole in PD's key space.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use base::{CoreId, RegionId, ShardId};
use pd_client::PdClient;
use proto::{metapb, pdpb};
use shard::{CoreHost, RegionReport, ShardMessage};

use crate::coordinator::{Coordinator, version_of};

/// A term below that of any leader.
const FIRST_TERM: u64 = 1;

/// The splits that PD has yet to learn of.
#[derive(Default)]
pub(crate) struct RegionReports {
    /// Whether the store is registered with PD and bootstrap is complete. No region is reported before that.
    registered: Cell<bool>,
    /// Splits not yet reported to PD, oldest first. Bounded by the number of splits during one round trip to PD.
    unreported_splits: RefCell<VecDeque<(ShardId, Vec<metapb::Region>)>>,
    /// Regions created by local splits for which PD has had no heartbeat yet, each with its parent's id.
    unannounced_regions: RefCell<Vec<(u64, metapb::Region)>>,
    wake_split_reporter: executor::Notify,
}

impl RegionReports {
    /// Reports all regions, once the store is registered.
    pub(crate) fn start(&self, host: &CoreHost) {
        self.registered.set(true);
        request_reports(host);
    }

    pub(super) fn add_split(&self, shard: ShardId, regions: Vec<metapb::Region>) {
        self.unreported_splits.borrow_mut().push_back((shard, regions));
        self.wake_split_reporter.notify();
    }
}

/// Forwards a leader's report to PD as a region heartbeat.
pub(crate) fn heartbeat(coordinator: &Coordinator, report: RegionReport) {
    // PD divides by the interval.
    let now = executor::unix_time().seconds().max(report.counted_since + 1);
    let region = RegionId(report.region.id);
    if report.approximate_bytes > 0 {
        coordinator.regions.set_size(region, report.approximate_bytes);
    }
    let Ok(pd) = coordinator.pd() else { return };
    // Until the store is registered, its first region may still lose the bootstrap race.
    if !coordinator.reports.registered.get() || split_is_unreported(coordinator, &report.region) {
        return;
    }
    announce_children(coordinator, &pd, &report.region);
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
fn announce_children(coordinator: &Coordinator, pd: &PdClient, region: &metapb::Region) {
    let mut unannounced_regions = coordinator.reports.unannounced_regions.borrow_mut();
    let due: Vec<_> = unannounced_regions.extract_if(.., |(parent, _)| *parent == region.id).collect();
    // A child that has sent its own heartbeat needs no announcement.
    unannounced_regions.retain(|(_, child)| child.id != region.id);
    let store = coordinator.host().map_or(0, |host| host.node.store.0);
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
fn split_is_unreported(coordinator: &Coordinator, region: &metapb::Region) -> bool {
    let (id, version) = (RegionId(region.id), version_of(region));
    let known = coordinator.regions.map().placement(id).is_some_and(|placement| placement.version >= version);
    let splits = coordinator.reports.unreported_splits.borrow();
    !known || splits.iter().flat_map(|(_, regions)| regions).any(|other| other.id == region.id)
}

/// Reports splits to PD in order. After each report, it requests heartbeats from the resulting regions.
pub(crate) async fn report_splits(coordinator: Rc<Coordinator>) {
    loop {
        let next = coordinator.reports.unreported_splits.borrow().front().cloned();
        let (Some((shard, regions)), Ok(pd), Ok(host)) = (next, coordinator.pd(), coordinator.host()) else {
            coordinator.reports.wake_split_reporter.notified().await;
            continue;
        };
        if let Err(error) = pd.report_batch_split(regions.clone()).await {
            tracing::debug!(%error, "failed to report a split; heartbeats will update PD");
        }
        coordinator.reports.unreported_splits.borrow_mut().pop_front();
        let ids = regions.iter().map(|region| RegionId(region.id)).collect();
        // Ids increase, so the parent has the lowest.
        if let Some(parent) = regions.iter().map(|region| region.id).min() {
            let children = regions.into_iter().filter(|region| region.id != parent);
            coordinator.reports.unannounced_regions.borrow_mut().extend(children.map(|child| (parent, child)));
        }
        host.control(host.core_of(shard), ShardMessage::ReportRegions { shard, regions: ids });
    }
}

/// Requests a report for each leader on each core.
pub(crate) fn request_reports(host: &CoreHost) {
    for core in 0..host.node.mailboxes.len() {
        host.control(CoreId(core as u16), ShardMessage::Report);
    }
}
