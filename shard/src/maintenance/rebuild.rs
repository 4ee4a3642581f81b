//! Replaces the data of a replica that differs from the others with a Raft snapshot.
//!
//! As in an SST repair, the peer appends nothing while it waits, unless the quorum needs it. A leader starts to wait
//! before it transfers its leadership. It therefore lacks the new leader's first entry, and PD cannot move the
//! leadership back. Nothing is removed before the snapshot is complete, so a rebuild keeps no state on disk.

use std::time::Duration;

use base::{Instant, RegionId};
use proto::basalt::ReplicaRequest;
use proto::metapb::{Peer, PeerRole};

use crate::consistency::session::with_peer;
use crate::peer::{PeerState, Phase};
use crate::state::{PeerInput, Shard, keep_awake};
use crate::types::TaskError;

/// Time between two requests for a snapshot.
const REQUEST_PAUSE: Duration = Duration::from_millis(300);
/// How long the peer appends again after the quorum has needed it.
const CATCH_UP: Duration = Duration::from_secs(2);
/// How long the peer requests snapshots. It then waits only for one that is already arriving.
const REQUEST_PERIOD: Duration = Duration::from_secs(30);
/// How long the shard may lack the peer, as it does while it ingests the snapshot.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// Serves `Rebuild`, and must run to its end. Returns when a new state of the peer serves. A migration has the same
/// effect as the snapshot, so the caller must compare the replicas again.
pub async fn rebuild(shard: &Shard, request: &ReplicaRequest) -> Result<(), TaskError> {
    let region = RegionId(request.region().id);
    let deadline = with_peer(shard, request, |peer| {
        let is_other_peer =
            |id: &u64| *id != peer.meta.peer.id && peer.meta.region.peers.iter().any(|other| other.id == *id);
        if request.sources.is_empty() || !request.sources.iter().all(is_other_peer) {
            return Err(TaskError::Refused("the sources must be other peers of the region"));
        }
        peer.consistency.sources.clone_from(&request.sources);
        if peer.raft.is_sole_voter() {
            return Err(TaskError::Refused(
                "the replica is the region's only voter; add a voter with a placement rule",
            ));
        }
        peer.consistency.is_rebuilding = true;
        Ok(executor::now() + REQUEST_PERIOD)
    })?;
    tracing::warn!(%region, sources = ?request.sources, "rebuilding a replica");
    let result = wait_for_snapshot(shard, request, deadline).await;
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region).filter(|peer| peer.consistency.is_rebuilding) {
        peer.consistency.is_rebuilding = false;
        peer.repair.cancel_wait();
    }
    result
}

async fn wait_for_snapshot(shard: &Shard, request: &ReplicaRequest, deadline: Instant) -> Result<(), TaskError> {
    let (region, mut was_waiting) = (RegionId(request.region().id), false);
    let mut seen_at = executor::now();
    while !shard.run_state.is_closing() {
        let state = |peer: &PeerState| (peer.phase, peer.consistency.is_rebuilding, peer.repair.waits_until);
        let state = shard.peers.borrow().get(&region).map(state);
        let now = executor::now();
        seen_at = state.map_or(seen_at, |_| now);
        match state {
            Some((Phase::Serving, false, _)) => return Ok(()),
            // The snapshot is being installed.
            Some((Phase::Stopped | Phase::Inactive, ..)) => {}
            None if now.since(seen_at) < ABSENCE_MAX => {}
            // It is still arriving.
            Some((_, _, Some(until))) if (deadline..until).contains(&now) => {}
            _ if now >= deadline => break,
            Some((Phase::Serving, true, None)) if was_waiting => {
                was_waiting = false;
                executor::sleep(CATCH_UP).await;
            }
            Some((Phase::Serving, true, _)) => {
                was_waiting = true;
                keep_awake(shard, region);
                with_peer(shard, request, |peer| {
                    peer.repair.waits_until = peer.repair.waits_until.max(Some(deadline));
                    request_snapshot(shard, peer, &request.sources);
                    Ok(())
                })?;
            }
            _ => {}
        }
        executor::sleep(REQUEST_PAUSE).await;
    }
    Err(TaskError::Refused(
        "no snapshot has arrived in time; if the region has no quorum without this replica, pause its writes",
    ))
}

/// A leader transfers its leadership first, to a source unless all of them are learners.
fn request_snapshot(shard: &Shard, peer: &PeerState, sources: &[u64]) {
    if peer.is_leader() {
        let is_good_voter = |other: &Peer| {
            sources.contains(&other.id) && other.role() != PeerRole::Learner && !peer.consistency.is_outvoted(other.id)
        };
        let has_good_voter = peer.meta.region.peers.iter().any(is_good_voter);
        let is_eligible = |id: base::PeerId| {
            (sources.contains(&id.0) || !has_good_voter)
                && peer.replicas(executor::now()).can_transfer_to(&shard.ctx, id)
        };
        if let Some(to) = peer.raft.best_transferee_among(is_eligible) {
            shard.inbox.push(PeerInput::TransferLeader { region: peer.meta.region_id(), to });
        }
    } else if let Some(leader) = peer.role.leader
        && let Some((store, message)) =
            peer.snapshot_request_to(if sources.contains(&leader) { leader } else { sources[0] })
    {
        shard.ctx.transport.send_raft(store, message);
    }
}
