//! Recovery from the loss of PD's data: by request, and from what the stores report.

use super::LeaderState;
use pd_core::schedule::Repair;
use pd_core::state::{RECOVERY_BARRIER, RecoveryError, State};
use proto::Watermarks;
use proto::metapb;
use proto::rpc::{CallContext, Status};
use std::collections::BTreeMap;

/// A request to continue an existing cluster.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Recovery {
    pub(super) cluster_id: u64,
    /// Includes the margins.
    pub(super) floors: Watermarks,
    /// The ids of lost keyspaces, by name.
    #[serde(default)]
    pub(super) keyspaces: BTreeMap<String, u32>,
}

impl LeaderState {
    /// Rebuilds a new PD, or amends the recovery of one that already serves the cluster. `is_complete` means that the
    /// floors come from the stores, so timestamps need not wait for one.
    ///
    /// A change of the cluster id ends the term, whose responses carry the old one.
    pub(crate) async fn recover(
        &self,
        request: &Recovery,
        is_complete: bool,
    ) -> Result<Result<(), RecoveryError>, Status> {
        self.admit_write().await?;
        // The replica counts are lost, and the default must not trim the regions that have more.
        let mut settings = self.settings().clone();
        settings.disabled_repairs.insert(Repair::Extra);
        let settings = self.scheduling.encode(&settings);
        let (now, max_peer_count) = (executor::unix_time(), self.config.max_replicas);
        self.raise_counters(|state| {
            state.check_keyspaces_restorable(&request.keyspaces)?;
            if state.is_bootstrapped() && state.cluster_id().0 == request.cluster_id {
                state.amend_recovery(&request.floors, now)?;
            } else {
                state.rebuild(metapb::Cluster { id: request.cluster_id, max_peer_count }, &request.floors, now)?;
                state.put_settings(settings);
                tracing::warn!(
                    cluster_id = request.cluster_id,
                    "recovered the cluster without its settings, placement rules, keyspaces and safe points; once they \
                     are restored, delete the service safe point {RECOVERY_BARRIER} and set {} to true",
                    Repair::Extra.name()
                );
            }
            state.restore_keyspaces(&request.keyspaces, now);
            if is_complete {
                state.stop_awaiting_store();
            }
            Ok(())
        })
        .await
    }

    /// Raises the counters to the watermarks in the metadata of a store's request. If the store `has_regions`, it has
    /// known the cluster before, and timestamps are no longer withheld.
    pub(super) async fn learn_from_store(&self, cx: &CallContext, has_regions: bool) -> Result<(), Status> {
        let reported = cx.metadata.get_str(Watermarks::METADATA).and_then(|text| serde_json::from_str(text).ok());
        let floors = reported.map(|(marks, now_ms)| floors_of(&self.peek(), marks, now_ms)).unwrap_or_default();
        let floors = Some(floors).filter(Watermarks::is_in_range).unwrap_or_default();
        let ends_wait = has_regions && self.peek().is_awaiting_store();
        if !ends_wait && !self.peek().is_below(&floors) {
            return Ok(());
        }
        tracing::info!(?floors, "resuming above the watermarks of a store");
        self.raise_counters(|state| {
            state.raise_to(&floors);
            if ends_wait {
                state.stop_awaiting_store();
            }
        })
        .await
    }

    /// Ensures that no id of a reported region is allocated again, even if PD's counter was set too low.
    pub(super) fn skip_ids_of(&self, region: &metapb::Region) {
        let id = region.peers.iter().map(|peer| peer.id.max(peer.store_id)).fold(region.id, u64::max);
        let floors = Watermarks { id, ..Watermarks::default() };
        if id > self.peek().last_id() && floors.is_in_range() {
            self.state.borrow_mut().skip_ids(id);
            self.proposals.enqueue_changes();
            self.ids_allocated(id);
        }
    }

    /// Runs a command that may raise the counters or change the cluster id, and makes the leader follow at once.
    pub(super) async fn raise_counters<T>(&self, command: impl FnOnce(&mut State) -> T) -> Result<T, Status> {
        self.proposals.admit().await?;
        self.check_serving()?;
        let (id, bound) = (self.peek().last_id(), self.peek().timestamp_bound());
        let result = command(&mut self.state.borrow_mut());
        if self.peek().cluster_id() != self.identity.cluster_id {
            self.stop();
        }
        let (raised_id, raised_bound) = (self.peek().last_id(), self.peek().timestamp_bound());
        if raised_id > id {
            self.ids_allocated(raised_id);
        }
        if raised_bound > bound {
            self.jump_to(raised_bound);
        }
        self.tso.withhold(self.peek().is_awaiting_store());
        self.proposals.wait_committed().await?;
        Ok(result)
    }
}

/// Returns the floors that follow from a store's watermarks, which it sent at `now_ms` by its own clock.
fn floors_of(state: &State, marks: Watermarks, now_ms: u64) -> Watermarks {
    if marks.incarnation < state.incarnation() {
        return marks.aged(now_ms).with_margins();
    }
    // Clients may lower the txn safe point through its etcd key.
    Watermarks { incarnation: 0, txn_safe_point: 0, ..marks }
}
