//! Describes a core's peers to PD, which chooses among the survivors of each region.

use prost::Message as _;
use proto::{pdpb, raft_serverpb};
use raftstore::LogPosition;
use raftstore::eraftpb::HardState;

use crate::peer::{PeerState, Phase};
use crate::router::core::CoreHost;

/// Reports all peers of this core, without waking any. Returns `None` while one is being destroyed or replaced.
pub fn peer_reports(host: &CoreHost) -> Option<Vec<pdpb::PeerReport>> {
    let mut reports = Vec::new();
    for shard in host.shards() {
        for peer in shard.peers.borrow().values() {
            if peer.phase == Phase::Stopped {
                return None;
            }
            reports.push(peer_report(peer, shard.repairs.needs_snapshot(peer)));
        }
    }
    Some(reports)
}

/// PD ranks peers by their reported term, last index and commit index. The term is therefore that of the last entry,
/// which makes the ranking Raft's own. The current term would favour a peer that has merely voted.
fn peer_report(peer: &PeerState, is_corrupt: bool) -> pdpb::PeerReport {
    let (meta, last) = (&peer.meta, last_applicable(peer));
    // An outvoted peer ranks below those with the trusted data, whatever its log. It stays as a learner.
    let term = if peer.consistency.is_outvoted(meta.peer.id) { 0 } else { last.term };
    let hard_state = HardState { term, vote: 0, commit: meta.applied_index.min(last.index) };
    let state = match &meta.merge {
        _ if peer.is_blocked() => raft_serverpb::PeerState::Unavailable,
        // The state of a peer whose data a snapshot has yet to replace.
        _ if is_corrupt => raft_serverpb::PeerState::Applying,
        Some(_) => raft_serverpb::PeerState::Merging,
        None => raft_serverpb::PeerState::Normal,
    };
    pdpb::PeerReport {
        raft_state: Some(raft_serverpb::RaftLocalState {
            hard_state: hard_state.encode_to_vec().into(),
            last_index: last.index,
        }),
        region_state: Some(raft_serverpb::RegionLocalState {
            state: state as i32,
            region: Some((*meta.region).clone()),
            merge_state: meta.merge.as_deref().cloned(),
            ..Default::default()
        }),
        is_force_leader: peer.is_force_leader() && !peer.is_force_pending(),
        // The flag makes PD force a merge target before its source. Here a forced source appends nothing, so the order
        // does not matter.
        has_commit_merge: false,
        applied_index: meta.applied_index,
    }
}

/// Returns the last entry that `peer` could apply. A peer that has diverged ranks below all others.
fn last_applicable(peer: &PeerState) -> LogPosition {
    let applied = LogPosition { index: peer.meta.applied_index, term: peer.meta.applied_term };
    match peer.phase {
        Phase::Diverged => LogPosition::default(),
        _ if peer.is_blocked() => applied,
        _ => peer.raft.position(peer.raft.last_index()).unwrap_or(applied),
    }
}
