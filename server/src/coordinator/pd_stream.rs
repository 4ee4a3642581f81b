//! Handles PD's responses on the region heartbeat stream.
//!
//! Operators are routed to the core of their region. When the stream reconnects, all regions are reported at once,
//! because the new PD leader may not know their leaders.

use std::cell::Cell;
use std::rc::Rc;

use base::{PeerId, RegionId};
use pd_client::PdEvent;
use proto::pdpb::RegionHeartbeatResponse;
use proto::{pdpb, raft_cmdpb};
use shard::{Operator, ShardMessage, SplitOperator};

use super::region_reports::request_reports;
use crate::NodeError;
use crate::coordinator::Coordinator;

/// The kind of a response. If it holds several operators, the first in this order applies, as in TiKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// PD rejected a heartbeat. The header holds the error.
    Rejection,
    ChangePeer,
    TransferLeader,
    SplitRegion,
    Merge,
    SwitchWitnesses,
    ChangeSplit,
    /// A keepalive.
    Empty,
}

impl Kind {
    const ALL: [(Kind, &'static str); 8] = [
        (Kind::Rejection, "refusal"),
        (Kind::ChangePeer, "change_peer"),
        (Kind::TransferLeader, "transfer_leader"),
        (Kind::SplitRegion, "split_region"),
        (Kind::Merge, "merge"),
        (Kind::SwitchWitnesses, "switch_witnesses"),
        (Kind::ChangeSplit, "change_split"),
        (Kind::Empty, "empty"),
    ];

    fn of(response: &RegionHeartbeatResponse) -> Kind {
        let is_rejected = response.header.as_ref().is_some_and(|header| header.error.is_some());
        let candidates = [
            (is_rejected, Kind::Rejection),
            (response.change_peer.is_some() || response.change_peer_v2.is_some(), Kind::ChangePeer),
            (response.transfer_leader.is_some(), Kind::TransferLeader),
            (response.split_region.is_some(), Kind::SplitRegion),
            (response.merge.is_some(), Kind::Merge),
            (response.switch_witnesses.is_some(), Kind::SwitchWitnesses),
            (response.change_split.is_some(), Kind::ChangeSplit),
        ];
        candidates.into_iter().find(|(is_set, _)| *is_set).map_or(Kind::Empty, |(_, kind)| kind)
    }
}

base::metrics! {
    /// Counters of the stream.
    pub(crate) struct PdStreamMetrics("basalt_pd_", ["core"]) {
        Counter streams_total "Region heartbeat streams opened to PD.";
        Counter responses_total as orders_total["kind": Kind::ALL, |(_, name)| name] "Heartbeat responses by kind.";
        Counter ignored_total as orders_ignored_total "Operators of unsupported kinds.";
    }
}

impl PdStreamMetrics {
    /// Returns the counts of the responses that have occurred, under TiKV's names for their kinds.
    pub(crate) fn tikv_responses(&self) -> impl Iterator<Item = ([String; 1], u64)> {
        let counts = Kind::ALL.into_iter().zip(self.responses_total.iter().map(Cell::get));
        counts.filter(|(_, count)| *count > 0).map(|((kind, name), count)| {
            ([if kind == Kind::Empty { "noop".to_owned() } else { name.replace('_', " ") }], count)
        })
    }

    fn count(cell: &Cell<u64>) {
        cell.set(cell.get() + 1);
    }
}

/// Subscribes to the PD client's events. Call it after the store is registered: if the stream is already open, all
/// regions are reported immediately.
pub(crate) fn listen_to_pd(coordinator: &Rc<Coordinator>) -> Result<(), NodeError> {
    // The coordinator owns the client, so a strong reference would form a cycle.
    let weak = Rc::downgrade(coordinator);
    coordinator.pd()?.listen(move |event| {
        let Some(coordinator) = weak.upgrade() else { return };
        match event {
            PdEvent::Connected => on_pd_connected(&coordinator),
            PdEvent::Operator(response) => handle_pd_response(&coordinator, response),
        }
    });
    Ok(())
}

fn on_pd_connected(coordinator: &Coordinator) {
    PdStreamMetrics::count(&coordinator.pd_metrics.streams_total);
    if let Ok(host) = coordinator.host() {
        request_reports(&host);
    }
    coordinator.wake_store_heartbeat.notify();
}

fn handle_pd_response(coordinator: &Coordinator, response: RegionHeartbeatResponse) {
    let kind = Kind::of(&response);
    let index = Kind::ALL.iter().position(|(other, _)| *other == kind).expect("every kind is in the table");
    PdStreamMetrics::count(&coordinator.pd_metrics.responses_total[index]);
    let region = RegionId(response.region_id);
    let epoch = response.region_epoch.unwrap_or_default();
    match (kind, response.split_region) {
        (Kind::Empty, _) => {}
        (Kind::ChangePeer, _) => {
            let change = |change: pdpb::ChangePeer| raft_cmdpb::ChangePeerRequest {
                change_type: change.change_type,
                peer: change.peer,
            };
            let changes_v2 = response.change_peer_v2.map(|changes| changes.changes);
            let changes = changes_v2.unwrap_or_else(|| response.change_peer.into_iter().collect());
            send_operator(
                coordinator,
                region,
                Operator::ChangePeers { region, epoch, changes: changes.into_iter().map(change).collect() },
            );
        }
        (Kind::TransferLeader, _) => {
            let transfer = response.transfer_leader.unwrap_or_default();
            let to = transfer.peer.iter().chain(&transfer.peers).map(|peer| PeerId(peer.id)).collect();
            send_operator(coordinator, region, Operator::TransferLeader { region, to });
        }
        (Kind::Rejection, _) => {
            let error = response.header.and_then(|header| header.error).unwrap_or_default();
            tracing::debug!(region = response.region_id, error = error.message, "PD rejected a region heartbeat");
        }
        (Kind::SplitRegion, Some(split)) => {
            let policy = split.policy();
            send_operator(
                coordinator,
                region,
                Operator::Split(SplitOperator { region, epoch, policy, keys: split.keys }),
            );
        }
        (Kind::Merge, _) => {
            let target = response.merge.and_then(|merge| merge.target).unwrap_or_default();
            send_operator(coordinator, region, Operator::Merge { region, epoch, target: Box::new(target) });
        }
        (kind, _) => {
            PdStreamMetrics::count(&coordinator.pd_metrics.ignored_total);
            tracing::debug!(%region, ?kind, "ignoring an unsupported operator");
        }
    }
}

fn send_operator(coordinator: &Coordinator, region: RegionId, operator: Operator) {
    if let Ok(host) = coordinator.host() {
        host.control(host.route(region), ShardMessage::Operator(operator));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_of_several_operators_applies() {
        let mut response = RegionHeartbeatResponse::default();
        assert_eq!(Kind::of(&response), Kind::Empty);
        response.merge = Some(pdpb::Merge::default());
        assert_eq!(Kind::of(&response), Kind::Merge);
        response.split_region = Some(pdpb::SplitRegion::default());
        assert_eq!(Kind::of(&response), Kind::SplitRegion);
        // An empty list of changes is an operator too: it leaves a joint configuration.
        response.change_peer_v2 = Some(pdpb::ChangePeerV2::default());
        assert_eq!(Kind::of(&response), Kind::ChangePeer);
        response.header = Some(pdpb::ResponseHeader { error: Some(pdpb::Error::default()), ..Default::default() });
        assert_eq!(Kind::of(&response), Kind::Rejection);
    }
}
