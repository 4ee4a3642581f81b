//! Proposes conf changes, and refuses those that would leave a region without a healthy quorum.

use base::{PeerId, RegionId};
use proto::{metapb, raft_cmdpb};
use raftstore::command;
use raftstore::membership::to_conf_change;

use crate::import::wait_for_import;
use crate::peer::{Proposal, epoch_not_match, header};
use crate::state::{Shard, keep_awake};
use crate::types::RegionError;

/// Returns whether `peer` is a voter in `next`, even if only until the joint configuration is left.
fn stays_voter(next: &metapb::Region, peer: u64) -> bool {
    next.peers.iter().any(|other| other.id == peer && other.role() != metapb::PeerRole::Learner)
}

/// Proposes a conf change for a region led by this shard, and returns the resulting region. One change is a simple
/// conf change, several enter a joint configuration, and an empty list leaves it.
///
/// # Errors
/// [`RegionError::EpochNotMatch`] if the `conf_ver` of `epoch` is stale; [`RegionError::StaleCommand`] if the
/// change is invalid or unsafe, or another one is in progress; otherwise the same as for a write.
pub(crate) async fn change_peers(
    shard: &Shard,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
    changes: Vec<raft_cmdpb::ChangePeerRequest>,
) -> Result<metapb::Region, RegionError> {
    wait_for_import(shard, region).await;
    keep_awake(shard, region);
    let (change, next) = {
        let peer = &*shard.peers.find(region)?;
        if !peer.is_leader() || !peer.role.readable {
            return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
        }
        shard.check_writable(peer)?;
        if peer.meta.conf_ver() != epoch.conf_ver {
            return Err(epoch_not_match(&peer.meta, vec![(*peer.meta.region).clone()]));
        }
        let next = raftstore::membership::change_peers(&peer.meta.region, &changes).map_err(|error| {
            tracing::info!(%region, %error, "refused an invalid conf change");
            RegionError::StaleCommand
        })?;
        if !stays_voter(&next, peer.meta.peer.id) || !peer.replicas(executor::now()).keeps_quorum(&next, |_| true) {
            // A leader must transfer its leadership first. A voter without the log can neither acknowledge nor
            // vote, and if its vote were needed, no leader could ever send it a snapshot.
            tracing::info!(%region, "refused a conf change that would leave no leader or no healthy quorum");
            return Err(RegionError::StaleCommand);
        }
        if !peer.replicas(executor::now()).allows_peers(&shard.ctx, &next) {
            tracing::info!(%region, "refused a conf change, because the replicas differ; see `basalt ctl health`");
            return Err(RegionError::StaleCommand);
        }
        let admin = raft_cmdpb::AdminRequest {
            cmd_type: raft_cmdpb::AdminCmdType::ChangePeerV2 as i32,
            change_peer_v2: Some(raft_cmdpb::ChangePeerV2Request { changes: changes.clone() }),
            ..Default::default()
        };
        (to_conf_change(&changes, command::encode_admin(&header(peer), admin)), next)
    };
    let done = shard.propose(region, Proposal::ConfChange(change)).await?;
    tracing::info!(%region, index = done.index, peers = ?next.peers.iter().map(|peer| (PeerId(peer.id), peer.store_id)).collect::<Vec<_>>(), "applied a conf change");
    Ok(next)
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
