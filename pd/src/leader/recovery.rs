//! Recovery from the loss of PD's data: by request, and from what the stores report.

use super::LeaderState;
use super::cluster_clock::from_millis;
use super::scheduling::ids_allocated;
use super::tso::jump_to;
use pd_core::schedule::Repair;
use pd_core::state::{RECOVERY_BARRIER, RecoveryError, State};
use proto::metapb::StoreState;
use proto::rpc::{CallContext, Status};
use proto::{Watermarks, metapb};
use std::collections::BTreeMap;

/// A request to continue an existing cluster.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Recovery {
    pub(crate) cluster_id: u64,
    /// Includes the margins. `observed_at_ms` is the clock by which they were computed, or 0.
    pub(crate) floors: Watermarks,
    /// The ids of lost keyspaces, by name.
    #[serde(default)]
    pub(crate) keyspaces: BTreeMap<String, u32>,
}

/// Rebuilds a new PD, or amends the recovery of one that already serves the cluster. `is_complete` means that the
/// floors come from the stores, so timestamps need not wait for one.
///
/// A change of the cluster id ends the term, whose responses carry the old one.
pub(crate) async fn recover(
    leader_state: &LeaderState,
    request: &Recovery,
    is_complete: bool,
) -> Result<Result<(), RecoveryError>, Status> {
    leader_state.admit_write().await?;
    // The replica counts are lost, and the default must not trim the regions that have more.
    let mut settings = leader_state.settings().clone();
    settings.disabled_repairs.insert(Repair::Extra);
    let settings = leader_state.scheduling.encode(&settings);
    let (now, max_peer_count) = (executor::unix_time(), leader_state.config.max_replicas);
    raise_counters(leader_state, |state| {
        let difference_ms = request.floors.observed_at_ms.abs_diff(now.millis());
        if request.floors.observed_at_ms != 0 && difference_ms > Watermarks::TIMESTAMP_MARGIN_MS {
            return Err(RecoveryError::ClockDiffers(difference_ms / 1000));
        }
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
        catch_up_policy(state, &request.floors);
        if is_complete {
            state.stop_awaiting_store();
        }
        Ok(())
    })
    .await
}

/// Returns a warning if this service safe point is the one with which a rebuilt PD stops GC until it is deleted.
pub fn recovery_notice(service: &str, expires_at: i64) -> Option<pd_client::Notice> {
    (service == RECOVERY_BARRIER && expires_at == i64::MAX).then(|| {
        let message = format!(
            "GC is stopped because PD was rebuilt; once keyspaces and services are back, send DELETE \
             /pd/api/v1/gc/safepoint/{RECOVERY_BARRIER}"
        );
        pd_client::Notice::warning("gc-stopped", message)
    })
}

/// Takes in the watermarks and the wall clock in the metadata of a store's request. If the store `has_regions`, it has
/// known the cluster before, and timestamps are no longer withheld.
///
/// After a recovery, timestamps resume above the store's clock. That counts only if the other clocks agree with it.
pub(crate) async fn learn_from_store(
    leader_state: &LeaderState,
    cx: &CallContext,
    store: u64,
    has_regions: bool,
) -> Result<(), Status> {
    let reported = cx.metadata.get_str(Watermarks::METADATA).and_then(|text| serde_json::from_str(text).ok());
    // A store that reports no clock agrees with the leader.
    let now_ms = reported.map_or(executor::unix_time().millis(), |(_, now_ms): (Watermarks, u64)| now_ms);
    let clock = &leader_state.clock;
    if leader_state.peek().store(store).is_some_and(|store| store.state() != StoreState::Tombstone) {
        clock.record_store(&leader_state.peek(), store, from_millis(now_ms));
    }
    let agreed_ms = clock.is_agreed(&leader_state.peek(), store, from_millis(now_ms)).then_some(now_ms);
    let seen = reported.map(|(marks, _)| marks).filter(Watermarks::is_in_range);
    let mut floors = seen.map(|marks| floors_of(&leader_state.peek(), marks, agreed_ms)).unwrap_or_default();
    let ends_wait = has_regions && agreed_ms.is_some() && leader_state.peek().is_awaiting_store();
    if ends_wait {
        floors = floors.at_least(now_ms.saturating_add(Watermarks::TIMESTAMP_MARGIN_MS));
    }
    let (floors, seen) = (Some(floors).filter(Watermarks::is_in_range).unwrap_or_default(), seen.unwrap_or_default());
    if ends_wait || leader_state.peek().is_below(&floors) || leader_state.peek().is_policy_behind(&seen) {
        tracing::info!(?floors, "resuming above the watermarks of a store");
        let raise = |state: &mut State| {
            state.raise_to(&floors);
            catch_up_policy(state, &seen);
            if ends_wait {
                state.stop_awaiting_store();
                state.restart_survivor_hold(from_millis(state.timestamp_bound()));
            }
        };
        raise_counters(leader_state, raise).await?;
    }
    clock.on_reported(&leader_state.peek(), store, has_regions);
    Ok(())
}

fn catch_up_policy(state: &mut State, seen: &Watermarks) {
    if state.catch_up_policy(seen) {
        tracing::error!(
            version = seen.policy_version,
            "withdrew the authorization policy, because a store has seen a later one; run `basalt ctl auth import`"
        );
    }
}

/// Ensures that no id of a reported region is allocated again, even if PD's counter was set too low.
pub(crate) fn skip_ids_of(leader_state: &LeaderState, region: &metapb::Region) {
    let id = region.peers.iter().map(|peer| peer.id.max(peer.store_id)).fold(region.id, u64::max);
    let floors = Watermarks { id, ..Watermarks::default() };
    if id > leader_state.peek().last_id() && floors.is_in_range() {
        leader_state.state_mut().skip_ids(id);
        leader_state.proposals.enqueue_changes();
        ids_allocated(leader_state, id);
    }
}

/// Runs a command that may raise the counters or change the cluster id, and makes the leader follow at once.
pub(crate) async fn raise_counters<T>(
    leader_state: &LeaderState,
    command: impl FnOnce(&mut State) -> T,
) -> Result<T, Status> {
    leader_state.proposals.admit().await?;
    leader_state.check_serving()?;
    let (id, bound) = (leader_state.peek().last_id(), leader_state.peek().timestamp_bound());
    let result = command(&mut leader_state.state_mut());
    if leader_state.peek().cluster_id() != leader_state.identity.cluster_id {
        leader_state.stop();
    }
    let (raised_id, raised_bound) = (leader_state.peek().last_id(), leader_state.peek().timestamp_bound());
    if raised_id > id {
        ids_allocated(leader_state, raised_id);
    }
    if raised_bound > bound {
        jump_to(leader_state, raised_bound);
    }
    leader_state.tso.withhold(leader_state.peek().is_awaiting_store());
    leader_state.proposals.wait_committed().await?;
    Ok(result)
}

/// Returns the floors that follow from a store's watermarks, which it sent at `now_ms`, if that is known.
fn floors_of(state: &State, marks: Watermarks, now_ms: Option<u64>) -> Watermarks {
    if marks.incarnation < state.incarnation() {
        return now_ms.map_or(marks, |now_ms| marks.aged(now_ms)).with_margins();
    }
    // Clients may lower the txn safe point through its etcd key.
    Watermarks { incarnation: 0, txn_safe_point: 0, ..marks }
}

/// Skips all ids up to `to`, because the data of a restored backup uses them.
pub(crate) async fn skip_ids(leader_state: &LeaderState, to: u64) -> Result<(), Status> {
    leader_state.write(|state| state.skip_ids(to)).await?;
    ids_allocated(leader_state, to);
    Ok(())
}
