//! Applies conf changes to region metadata.
//!
//! ```text
//!             simple                          joint                    leave
//!   (none) ──────────> Learner       (none) ────────> IncomingVoter ──────────> Voter
//!   (none) ──────────> Voter        Learner ────────> IncomingVoter ──────────> Voter
//!  Learner ──────────> Voter          Voter ────────> DemotingVoter ──────────> Learner
//!    Voter ──────────> Learner       (none) ────────> Learner
//!    any   ──────────> (none)       Learner ────────> (none)
//! ```

use crate::epoch::epoch_of;
use crate::eraftpb::{self, ConfChangeTransition, ConfChangeV2};
use bytes::Bytes;
use proto::eraftpb::ConfChangeType;
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use proto::raft_cmdpb::ChangePeerRequest;
use std::collections::BTreeSet;

/// Why a conf change is rejected. All replicas get the same error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum ChangeError {
    /// The region is in a joint configuration, which must be left first.
    #[error("region {0} is in a joint configuration")]
    Joint(u64),
    /// An empty change, but the region is not in a joint configuration.
    #[error("region {0} is not in a joint configuration")]
    NotJoint(u64),
    /// The peer already has the requested role, or cannot reach it from its current `role` in one step.
    #[error("cannot apply {change:?} to peer {peer} with role {role:?}")]
    Role { peer: u64, role: PeerRole, change: ConfChangeType },
    /// The peer to remove is not in the region.
    #[error("peer {0} is not a member")]
    NotAMember(u64),
    /// The store already has another peer of the region, or the peer exists on another store.
    #[error("peer {peer} on store {store} conflicts with an existing peer")]
    Store { peer: u64, store: u64 },
    /// A peer is missing from the request, has id 0, or appears twice.
    #[error("bad peer id {0}")]
    BadPeer(u64),
    /// No voter would be left.
    #[error("region {0} would have no voter")]
    NoVoter(u64),
}

/// Returns the region after `changes`. One change is simple, several enter a joint configuration, and none leaves it.
///
/// `conf_ver` increases by the number of peers whose role changes.
///
/// Follows `exec_change_peer_v2` of TiKV 8.5.
pub fn change_peers(region: &Region, changes: &[ChangePeerRequest]) -> Result<Region, ChangeError> {
    let joint = region.peers.iter().any(|peer| is_joint(peer.role()));
    let mut next = region.clone();
    let changed = match (joint, changes) {
        (true, []) => leave_joint(&mut next),
        (false, []) => return Err(ChangeError::NotJoint(region.id)),
        (true, _) => return Err(ChangeError::Joint(region.id)),
        (false, _) => {
            apply_changes(&mut next, changes)?;
            changes.len() as u64
        }
    };
    let is_voter = |peer: &Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter);
    if !next.peers.iter().any(is_voter) {
        return Err(ChangeError::NoVoter(region.id));
    }
    let epoch = epoch_of(region);
    next.region_epoch = Some(RegionEpoch { conf_ver: epoch.conf_ver + changed, version: epoch.version });
    Ok(next)
}

/// Converts `changes` to a Raft conf change, with the encoded admin `command` as its context.
pub fn to_conf_change(changes: &[ChangePeerRequest], command: Bytes) -> ConfChangeV2 {
    let single = |change: &ChangePeerRequest| {
        let kind = match change.change_type() {
            ConfChangeType::AddNode => eraftpb::ConfChangeType::AddNode,
            ConfChangeType::RemoveNode => eraftpb::ConfChangeType::RemoveNode,
            ConfChangeType::AddLearnerNode => eraftpb::ConfChangeType::AddLearnerNode,
        };
        raft_proto::new_conf_change_single(change.peer.as_ref().map_or(0, |peer| peer.id), kind)
    };
    let transition = if changes.len() > 1 { ConfChangeTransition::Explicit } else { ConfChangeTransition::Auto };
    ConfChangeV2 { transition: transition as i32, changes: changes.iter().map(single).collect(), context: command }
}

/// Returns whether the peers that pass `counts` are a majority of each voter set of `region`.
pub fn has_quorum(region: &Region, counts: impl Fn(&Peer) -> bool) -> bool {
    // A joint configuration has two sets. Otherwise both are the same.
    [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().all(|joint_role| {
        let voters = region.peers.iter().filter(|peer| [PeerRole::Voter, joint_role].contains(&peer.role()));
        let (total, counted) = (voters.clone().count(), voters.filter(|peer| counts(peer)).count());
        total == 0 || 2 * counted > total
    })
}

fn is_joint(role: PeerRole) -> bool {
    matches!(role, PeerRole::IncomingVoter | PeerRole::DemotingVoter)
}

fn leave_joint(region: &mut Region) -> u64 {
    let mut changed = 0;
    for peer in &mut region.peers {
        let role = match peer.role() {
            PeerRole::IncomingVoter => PeerRole::Voter,
            PeerRole::DemotingVoter => PeerRole::Learner,
            PeerRole::Voter | PeerRole::Learner => continue,
        };
        peer.set_role(role);
        changed += 1;
    }
    changed
}

fn apply_changes(region: &mut Region, changes: &[ChangePeerRequest]) -> Result<(), ChangeError> {
    let joint = changes.len() > 1;
    let mut seen = BTreeSet::new();
    for change in changes {
        let peer = change.peer.as_ref().ok_or(ChangeError::BadPeer(0))?;
        if peer.id == 0 || !seen.insert(peer.id) {
            return Err(ChangeError::BadPeer(peer.id));
        }
        apply_one(region, change.change_type(), peer, joint)?;
    }
    Ok(())
}

fn apply_one(region: &mut Region, change: ConfChangeType, peer: &Peer, joint: bool) -> Result<(), ChangeError> {
    let at = region.peers.iter().position(|existing| existing.id == peer.id);
    let store_conflicts = region.peers.iter().any(|other| (other.store_id == peer.store_id) != (other.id == peer.id));
    if store_conflicts && change != ConfChangeType::RemoveNode {
        return Err(ChangeError::Store { peer: peer.id, store: peer.store_id });
    }
    let role = at.map(|at| region.peers[at].role());
    let next = next_role(role, change, joint).ok_or(match role {
        None => ChangeError::NotAMember(peer.id),
        Some(role) => ChangeError::Role { peer: peer.id, role, change },
    })?;
    match (at, next) {
        (Some(at), None) => drop(region.peers.remove(at)),
        (Some(at), Some(role)) => region.peers[at].set_role(role),
        (None, Some(role)) => region.peers.push(Peer { role: role as i32, ..*peer }),
        (None, None) => unreachable!("next_role rejects the removal of an unknown peer"),
    }
    Ok(())
}

/// Returns the peer's new role, `Some(None)` if it is removed, or `None` if the change is invalid.
fn next_role(role: Option<PeerRole>, change: ConfChangeType, joint: bool) -> Option<Option<PeerRole>> {
    use ConfChangeType::*;
    use PeerRole::*;
    match (role, change, joint) {
        (None | Some(Learner), AddNode, false) => Some(Some(Voter)),
        (None | Some(Learner), AddNode, true) => Some(Some(IncomingVoter)),
        (None, AddLearnerNode, _) => Some(Some(Learner)),
        (Some(Voter), AddLearnerNode, false) => Some(Some(Learner)),
        (Some(Voter), AddLearnerNode, true) => Some(Some(DemotingVoter)),
        (Some(Learner), RemoveNode, _) | (Some(Voter), RemoveNode, false) => Some(None),
        _ => None,
    }
}
