//! Conf changes: the leader proposes them, and every peer applies them.

use base::{PeerId, RegionId};
use proto::{metapb, raft_cmdpb};
use raftstore::command::{self, Command};
use raftstore::epoch::CommandKind;
use raftstore::eraftpb::{Entry, EntryType};
use raftstore::membership::{change_peers, to_conf_change};

use super::apply::{check_header, epoch_not_match};
use super::error::RegionError;
use super::meta::PeerMeta;
use super::peer::{LIVENESS_WINDOW, PeerState};
use super::proposal::Proposal;
use super::shard::{Shard, header};
use engine::EncodedBatch;

/// Returns the peer changes in an admin command; `None` if it is not a conf change.
pub(crate) fn peer_changes(request: &raft_cmdpb::AdminRequest) -> Option<Vec<raft_cmdpb::ChangePeerRequest>> {
    match request.cmd_type() {
        raft_cmdpb::AdminCmdType::ChangePeer => Some(request.change_peer.iter().cloned().collect()),
        raft_cmdpb::AdminCmdType::ChangePeerV2 => {
            Some(request.change_peer_v2.as_ref().map(|change| change.changes.clone()).unwrap_or_default())
        }
        _ => None,
    }
}

/// Returns whether `entry` removes `meta`'s own peer. Such an entry is not applied; the peer is destroyed instead.
///
/// # Panics
/// As [`super::apply::apply_entry`].
pub(crate) fn removes_self(meta: &PeerMeta, entry: &Entry) -> bool {
    if entry.entry_type == EntryType::EntryNormal as i32 {
        return false;
    }
    let command = Command::decode(entry).expect("a committed entry must be a valid command");
    let Command::Admin(admin) = command else { return false };
    let kind = CommandKind::Admin(admin.request.cmd_type());
    let Some(changes) = peer_changes(&admin.request) else { return false };
    check_header(meta, &admin.header, kind).is_ok()
        && change_peers(&meta.region, &changes)
            .is_ok_and(|region| !region.peers.iter().any(|peer| peer.id == meta.peer.id))
}

/// Stores the region that results from a conf change in `meta` and `batch`.
pub(crate) fn apply_conf_change(meta: &mut PeerMeta, region: metapb::Region, batch: &mut EncodedBatch) {
    let own = region.peers.iter().find(|peer| peer.id == meta.peer.id);
    meta.peer = *own.expect("an entry that removes the peer itself is not applied");
    meta.region = std::sync::Arc::new(region);
    meta.put_all(batch);
}

/// Returns whether `peer` is a voter in `next`, even if only until the joint configuration is left.
fn stays_voter(next: &metapb::Region, peer: u64) -> bool {
    next.peers.iter().any(|other| other.id == peer && other.role() != metapb::PeerRole::Learner)
}

/// Returns whether each voter set of `next` has a majority of peers that pass `counts`, have the log according to the
/// leader `peer`, and were active recently. A silent peer may come back without its log.
pub(crate) fn keeps_quorum(peer: &PeerState, next: &metapb::Region, counts: impl Fn(u64) -> bool) -> bool {
    let (raft, now) = (&peer.raft, executor::now());
    let followers = raft.followers();
    let has_log = |id: &u64| {
        let keeps_up = |(peer, matched): &(PeerId, u64)| peer.0 == *id && *matched > 0 && *matched >= raft.truncated();
        *id == raft.id().0 || (followers.iter().any(keeps_up) && peer.contacts.seen_within(*id, now, LIVENESS_WINDOW))
    };
    let conf = raftstore::conf_state(next);
    let keeps_up = |voters: &[u64]| voters.iter().filter(|id| has_log(id) && counts(**id)).count();
    let is_quorum = |voters: &[u64]| voters.is_empty() || 2 * keeps_up(voters) > voters.len();
    is_quorum(&conf.voters) && is_quorum(&conf.voters_outgoing)
}

impl Shard {
    /// Proposes a conf change for a region led by this shard, and returns the resulting region. One change is a simple
    /// conf change, several enter a joint configuration, and an empty list leaves it.
    ///
    /// # Errors
    /// [`RegionError::EpochNotMatch`] if the `conf_ver` of `epoch` is stale; [`RegionError::StaleCommand`] if the
    /// change is invalid or unsafe, or another one is in progress; otherwise the same as for a write.
    pub async fn change_peers(
        &self,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        changes: Vec<raft_cmdpb::ChangePeerRequest>,
    ) -> Result<metapb::Region, RegionError> {
        let (change, next) = {
            let peers = self.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            if !peer.is_leader() || !peer.readable {
                return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
            }
            self.check_writable(peer)?;
            if peer.meta.conf_ver() != epoch.conf_ver {
                return Err(epoch_not_match(&peer.meta, vec![(*peer.meta.region).clone()]));
            }
            let next = change_peers(&peer.meta.region, &changes).map_err(|error| {
                tracing::info!(%region, %error, "refused an invalid conf change");
                RegionError::StaleCommand
            })?;
            if !stays_voter(&next, peer.meta.peer.id) || !keeps_quorum(peer, &next, |_| true) {
                // A leader must transfer its leadership first. A voter without the log can neither acknowledge nor
                // vote, and if its vote were needed, no leader could ever send it a snapshot.
                tracing::info!(%region, "refused a conf change that would leave no leader or no healthy quorum");
                return Err(RegionError::StaleCommand);
            }
            let admin = raft_cmdpb::AdminRequest {
                cmd_type: raft_cmdpb::AdminCmdType::ChangePeerV2 as i32,
                change_peer_v2: Some(raft_cmdpb::ChangePeerV2Request { changes: changes.clone() }),
                ..Default::default()
            };
            (to_conf_change(&changes, command::encode_admin(&header(peer), admin)), next)
        };
        let done =
            self.propose(region, Proposal::ConfChange(change)).await.map_err(|_| RegionError::Undetermined)??;
        tracing::info!(%region, index = done.index, peers = ?next.peers.iter().map(|peer| (PeerId(peer.id), peer.store_id)).collect::<Vec<_>>(), "applied a conf change");
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::metapb::PeerRole;

    #[test]
    fn a_leader_may_be_demoted_only_as_long_as_the_joint_configuration_lasts() {
        let with = |role: PeerRole| metapb::Region {
            peers: vec![metapb::Peer { id: 7, role: role as i32, ..Default::default() }],
            ..Default::default()
        };
        for role in [PeerRole::Voter, PeerRole::IncomingVoter, PeerRole::DemotingVoter] {
            assert!(stays_voter(&with(role), 7), "{role:?}");
            assert!(!stays_voter(&with(role), 8), "peer 8 is not in the region");
        }
        assert!(!stays_voter(&with(PeerRole::Learner), 7));
    }
}
