//! Operator steps: the command that each sends to a region's leader, and how a heartbeat shows that it is done.

use super::view::{Cluster, is_joint, is_leader_peer, is_pending, peer_on, voters};
use crate::region_tree::Region;
use bytes::Bytes;
use proto::eraftpb::ConfChangeType;
use proto::metapb::{Peer, PeerRole};
use proto::pdpb::{self, ChangePeer, ChangePeerV2, CheckPolicy, RegionHeartbeatResponse};
use std::time::Duration;

/// Timeout for adding a learner, which includes the snapshot of a possibly large region.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout of a split. It is sent only once, and stores do not report a failure.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a merge, as in PD. The source stays prepared until the target commits the merge or changes its epoch.
const MERGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout of any other step. It is longer than the region heartbeat interval.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// One step of an operator.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Step {
    /// Adds a learner. Its id is 0 until the operator is admitted.
    AddLearner(Peer),
    /// Promotes a learner to a voter.
    Promote(Peer),
    /// Demotes a voter to a learner.
    Demote(Peer),
    /// Removes a peer.
    RemovePeer(Peer),
    /// Transfers the leadership from the store `from` to the peer `to`.
    TransferLeader { from: u64, to: Peer },
    /// Enters a joint configuration that promotes learners and demotes voters.
    EnterJoint { promote: Vec<Peer>, demote: Vec<Peer> },
    /// Leaves the joint configuration, which changes the role of this many peers.
    LeaveJoint(u64),
    /// Merges the region into the neighbour `target`.
    Merge { target: u64 },
    /// Splits the region. `keys` applies to the policy `USEKEY`.
    Split { policy: CheckPolicy, keys: Vec<Bytes> },
}

/// The state of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The step is done.
    Done,
    /// The step should be sent, or sent again.
    Ready,
    /// The step must wait, for this reason.
    Wait(&'static str),
    /// The step can never finish, for this reason.
    Failed(&'static str),
}

impl Step {
    /// Returns the maximum amount by which the step raises `conf_ver`.
    pub fn conf_changes(&self) -> u64 {
        match self {
            // PrepareMerge raises the source's `conf_ver`.
            Step::AddLearner(_) | Step::Promote(_) | Step::Demote(_) | Step::RemovePeer(_) | Step::Merge { .. } => 1,
            Step::EnterJoint { promote, demote } => (promote.len() + demote.len()) as u64,
            Step::LeaveJoint(changes) => *changes,
            Step::TransferLeader { .. } | Step::Split { .. } => 0,
        }
    }

    /// Returns the step's timeout.
    pub fn timeout(&self) -> Duration {
        match self {
            Step::AddLearner(_) => LEARNER_TIMEOUT,
            Step::Split { .. } => SPLIT_TIMEOUT,
            Step::Merge { .. } => MERGE_TIMEOUT,
            _ => STEP_TIMEOUT,
        }
    }

    /// Returns whether the step's learner is pending while its store reports snapshots. The nodes abort a
    /// snapshot that makes no progress.
    pub fn awaits_running_snapshot(&self, cluster: &Cluster<'_>, region: &Region) -> bool {
        let has_snapshot = |peer: &Peer| {
            cluster
                .stores
                .get(&peer.store_id)
                .is_some_and(|store| store.snapshots > 0 && store.is_connected(cluster.now))
        };
        matches!(self, Step::AddLearner(peer) if is_pending(region, peer.id) && has_snapshot(peer))
    }

    /// Returns the step's state according to the last heartbeat. `version` is the region's at the operator's start.
    ///
    /// A step that would leave the region without a healthy quorum is never ready.
    pub fn progress(&self, cluster: &Cluster<'_>, region: &Region, version: u64) -> Progress {
        match self {
            Step::AddLearner(peer) => add_learner(cluster, region, peer),
            Step::Promote(peer) => promote(cluster, region, peer),
            Step::Demote(peer) => demote(cluster, region, peer),
            Step::RemovePeer(peer) => remove_peer(cluster, region, peer),
            Step::TransferLeader { from, to } => transfer_leader(cluster, region, *from, to),
            Step::EnterJoint { promote, demote } => enter_joint(cluster, region, promote, demote),
            Step::LeaveJoint(_) if is_joint(region) => Progress::Ready,
            Step::LeaveJoint(_) => Progress::Done,
            Step::Merge { target } => merge(cluster, region, *target),
            Step::Split { .. } if region.version() > version => Progress::Done,
            Step::Split { .. } => Progress::Ready,
        }
    }

    /// Returns the step's heartbeat response without a header, or `None` if the leader or merge target is unknown.
    pub fn to_response(&self, cluster: &Cluster<'_>, region: &Region) -> Option<RegionHeartbeatResponse> {
        let mut response = RegionHeartbeatResponse {
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            target_peer: Some(region.leader?),
            ..RegionHeartbeatResponse::default()
        };
        match self {
            Step::AddLearner(peer) | Step::Demote(peer) => {
                response.change_peer_v2 = changes([(*peer, ConfChangeType::AddLearnerNode)])
            }
            Step::Promote(peer) => response.change_peer_v2 = changes([(*peer, ConfChangeType::AddNode)]),
            Step::RemovePeer(peer) => response.change_peer_v2 = changes([(*peer, ConfChangeType::RemoveNode)]),
            Step::TransferLeader { to, .. } => response.transfer_leader = transfer(to),
            Step::EnterJoint { promote, demote } => {
                let promote = promote.iter().map(|peer| (*peer, ConfChangeType::AddNode));
                let demote = demote.iter().map(|peer| (*peer, ConfChangeType::AddLearnerNode));
                response.change_peer_v2 = changes(promote.chain(demote));
            }
            Step::LeaveJoint(_) => match transferee_of_demoted_leader(cluster, region) {
                Some(transferee) => response.transfer_leader = transfer(&transferee),
                None => response.change_peer_v2 = changes([]),
            },
            Step::Merge { target } => {
                let target = cluster.region(*target)?.meta.clone();
                response.merge = Some(pdpb::Merge { target: Some(target) });
            }
            Step::Split { policy, keys } => {
                response.split_region = Some(pdpb::SplitRegion { policy: (*policy).into(), keys: keys.clone() });
            }
        }
        Some(response)
    }

    /// Fills in the ids of new peers. `id_on` maps a store id to the id of its new peer.
    pub fn assign_peer_ids(&mut self, id_on: impl Fn(u64) -> Option<u64>) {
        let assign = |peer: &mut Peer| {
            if peer.id == 0 {
                peer.id = id_on(peer.store_id).unwrap_or(0);
            }
        };
        match self {
            Step::AddLearner(peer)
            | Step::Promote(peer)
            | Step::Demote(peer)
            | Step::RemovePeer(peer)
            | Step::TransferLeader { to: peer, .. } => assign(peer),
            Step::EnterJoint { promote, demote } => promote.iter_mut().chain(demote).for_each(assign),
            Step::LeaveJoint(_) | Step::Merge { .. } | Step::Split { .. } => {}
        }
    }
}

fn changes(changes: impl IntoIterator<Item = (Peer, ConfChangeType)>) -> Option<ChangePeerV2> {
    let change = |(peer, change): (Peer, ConfChangeType)| {
        let role = if change == ConfChangeType::AddNode { PeerRole::Voter } else { PeerRole::Learner };
        let peer = if change == ConfChangeType::RemoveNode { peer } else { Peer { role: role.into(), ..peer } };
        ChangePeer { peer: Some(peer), change_type: change.into() }
    };
    Some(ChangePeerV2 { changes: changes.into_iter().map(change).collect() })
}

fn transfer(to: &Peer) -> Option<pdpb::TransferLeader> {
    Some(pdpb::TransferLeader { peer: Some(*to), peers: vec![*to] })
}

/// Picks a transferee if the leader is being demoted, since such a leader cannot leave the joint configuration.
fn transferee_of_demoted_leader(cluster: &Cluster<'_>, region: &Region) -> Option<Peer> {
    let leader = region.meta.peers.iter().find(|peer| is_leader_peer(region, peer))?;
    if leader.role() != PeerRole::DemotingVoter {
        return None;
    }
    voters(region).into_iter().find(|peer| cluster.is_healthy(region, peer))
}

fn find_peer<'a>(region: &'a Region, peer: &Peer) -> Option<&'a Peer> {
    region.meta.peers.iter().find(|known| known.id == peer.id)
}

fn add_learner(cluster: &Cluster<'_>, region: &Region, peer: &Peer) -> Progress {
    let store = cluster.stores.get(&peer.store_id);
    let accepts_peers = store.is_some_and(|store| store.is_connected(cluster.now) && store.is_up());
    match peer_on(region, peer.store_id) {
        Some(known) if known.id != peer.id => Progress::Failed("another peer is on the store"),
        Some(_) if !is_pending(region, peer.id) => Progress::Done,
        _ if !accepts_peers => Progress::Failed("the store is offline or disconnected"),
        Some(_) => Progress::Wait("the learner has no snapshot yet"),
        None => Progress::Ready,
    }
}

fn promote(cluster: &Cluster<'_>, region: &Region, peer: &Peer) -> Progress {
    match find_peer(region, peer).map(Peer::role) {
        Some(PeerRole::Voter) => Progress::Done,
        Some(PeerRole::Learner) => {
            let mut after = voters(region);
            after.push(*peer);
            if cluster.is_healthy(region, peer) && cluster.has_quorum(region, &after) {
                Progress::Ready
            } else {
                Progress::Wait("too few voters would be healthy")
            }
        }
        _ => Progress::Failed("the learner no longer exists"),
    }
}

fn demote(cluster: &Cluster<'_>, region: &Region, peer: &Peer) -> Progress {
    match find_peer(region, peer) {
        None => Progress::Failed("the voter no longer exists"),
        Some(known) if known.role() == PeerRole::Learner => Progress::Done,
        Some(known) if is_leader_peer(region, known) => Progress::Failed("the peer to demote is the leader"),
        Some(known) => drop_vote(cluster, region, known),
    }
}

fn remove_peer(cluster: &Cluster<'_>, region: &Region, peer: &Peer) -> Progress {
    let Some(known) = find_peer(region, peer) else { return Progress::Done };
    if is_leader_peer(region, known) {
        return Progress::Failed("the peer to remove is the leader");
    }
    if known.role() == PeerRole::Learner {
        return Progress::Ready;
    }
    drop_vote(cluster, region, peer)
}

fn drop_vote(cluster: &Cluster<'_>, region: &Region, peer: &Peer) -> Progress {
    let after: Vec<Peer> = voters(region).into_iter().filter(|voter| voter.id != peer.id).collect();
    if cluster.has_quorum(region, &after) { Progress::Ready } else { Progress::Wait("too few voters would be healthy") }
}

fn transfer_leader(cluster: &Cluster<'_>, region: &Region, from: u64, to: &Peer) -> Progress {
    if region.leader.is_none_or(|leader| leader.store_id != from) {
        return Progress::Done;
    }
    match find_peer(region, to).map(Peer::role) {
        Some(PeerRole::Voter | PeerRole::IncomingVoter) if cluster.is_healthy(region, to) => Progress::Ready,
        Some(PeerRole::Voter | PeerRole::IncomingVoter) if cluster.is_reachable(region, to) => {
            Progress::Wait("the transferee is pending")
        }
        // Waiting for a dead node would block the replacement of its replicas.
        Some(PeerRole::Voter | PeerRole::IncomingVoter) => Progress::Failed("the transferee is unreachable"),
        _ => Progress::Failed("the transferee is not a voter"),
    }
}

fn enter_joint(cluster: &Cluster<'_>, region: &Region, promote: &[Peer], demote: &[Peer]) -> Progress {
    let role = |peer: &Peer| find_peer(region, peer).map(Peer::role);
    if promote.iter().chain(demote).any(|peer| role(peer).is_none()) {
        return Progress::Failed("a peer no longer exists");
    }
    let promoted = |peer: &Peer| matches!(role(peer), Some(PeerRole::IncomingVoter | PeerRole::Voter));
    let demoted = |peer: &Peer| matches!(role(peer), Some(PeerRole::DemotingVoter | PeerRole::Learner));
    if promote.iter().all(promoted) && demote.iter().all(demoted) {
        return Progress::Done;
    }
    if promote.iter().any(promoted) || demote.iter().any(demoted) || is_joint(region) {
        return Progress::Failed("the roles have changed");
    }
    if demote.iter().any(|peer| is_leader_peer(region, peer)) {
        return Progress::Failed("the peer to demote is the leader");
    }
    let before = voters(region);
    let stays = |peer: &&Peer| !demote.iter().any(|demoted| demoted.id == peer.id);
    let after: Vec<Peer> = before.iter().filter(stays).chain(promote).copied().collect();
    let ready = promote.iter().all(|peer| cluster.is_healthy(region, peer));
    if ready && cluster.has_quorum(region, &before) && cluster.has_quorum(region, &after) {
        Progress::Ready
    } else {
        Progress::Wait("too few voters would be healthy")
    }
}

fn merge(cluster: &Cluster<'_>, region: &Region, target: u64) -> Progress {
    let Some(target) = cluster.region(target) else { return Progress::Failed("the merge target no longer exists") };
    if !are_neighbours(region, target) {
        return Progress::Failed("the merge target is no longer adjacent");
    }
    if is_joint(region) || is_joint(target) || !have_the_same_stores(region, target) {
        return Progress::Failed("the peers are no longer on the same stores");
    }
    if target.leader.is_none() { Progress::Wait("the merge target has no leader") } else { Progress::Ready }
}

/// Returns whether two regions are adjacent.
pub fn are_neighbours(one: &Region, other: &Region) -> bool {
    let joins =
        |left: &Region, right: &Region| !left.meta.end_key.is_empty() && left.meta.end_key == right.meta.start_key;
    joins(one, other) || joins(other, one)
}

/// Returns whether two regions have peers with the same roles on the same stores.
pub fn have_the_same_stores(one: &Region, other: &Region) -> bool {
    let has_match = |peer: &Peer| peer_on(other, peer.store_id).is_some_and(|found| found.role() == peer.role());
    one.meta.peers.len() == other.meta.peers.len() && one.meta.peers.iter().all(has_match)
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Step::AddLearner(peer) => write!(f, "add learner peer {} on store {}", peer.id, peer.store_id),
            Step::Promote(peer) => write!(f, "promote learner peer {} on store {} to voter", peer.id, peer.store_id),
            Step::Demote(peer) => write!(f, "demote voter peer {} on store {} to learner", peer.id, peer.store_id),
            Step::RemovePeer(peer) => write!(f, "remove peer on store {}", peer.store_id),
            Step::TransferLeader { from, to } => {
                write!(f, "transfer leader from store {from} to store {}", to.store_id)
            }
            Step::EnterJoint { promote, demote } => {
                f.write_str("use joint consensus")?;
                for peer in promote {
                    write!(f, ", promote learner peer {} on store {} to voter", peer.id, peer.store_id)?;
                }
                demote.iter().try_for_each(|peer| {
                    write!(f, ", demote voter peer {} on store {} to learner", peer.id, peer.store_id)
                })
            }
            Step::LeaveJoint(_) => f.write_str("leave joint state"),
            Step::Merge { target } => write!(f, "merge into region {target}"),
            Step::Split { policy, .. } => write!(f, "split region with policy {}", policy.as_str_name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::testing::{NOW, TestCluster, heartbeat, voter};
    use super::*;

    #[test]
    fn transfer_to_an_unreachable_peer_fails() {
        let mut env = TestCluster::new(2);
        env.region(1, &[voter(1), voter(2)]);
        let progress = |env: &TestCluster| {
            let (cluster, step) = (env.cluster(), Step::TransferLeader { from: 1, to: voter(2) });
            step.progress(&cluster, cluster.region(1).expect("it was reported"), 1)
        };
        assert_eq!(progress(&env), Progress::Ready);
        let pending = pdpb::RegionHeartbeatRequest {
            pending_peers: vec![voter(2)],
            ..heartbeat(1, ("", ""), 1, &[voter(1), voter(2)])
        };
        env.report(pending);
        assert_matches!(progress(&env), Progress::Wait(_), "the transferee is waiting for its snapshot");
        env.now = NOW + Duration::from_secs(60);
        assert_matches!(progress(&env), Progress::Failed(_), "the transferee is pending and disconnected");
    }
}
