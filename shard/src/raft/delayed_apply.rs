//! Lets followers apply their committed writes late, so that those of many turns share one write batch.
//!
//! Only a stream of appends is delayed. The Raft loop applies all delayed entries before it steps any other input that
//! may concern their peers, such as a tick, a vote, a heartbeat or a snapshot. No such step can therefore tell.

use base::RegionId;
use raftstore::Committed;
use raftstore::command::Command;
use raftstore::eraftpb::MessageType;

use crate::peer::{PeerState, Phase};
use crate::state::{Input, Shard, has_type};
use crate::types::{InjectedBug, ReadyBatch, add};

/// Queues committed entries for the next apply pass, or for a later one.
pub(super) fn queue_committed(shard: &Shard, peer: &PeerState, entries: Vec<Committed>, ready: &mut ReadyBatch) {
    let (region, config) = (peer.meta.region_id(), &shard.ctx.config);
    if !may_delay(peer, &entries) || shard.run_state.is_closing() || ready.wants_snapshots() {
        if !config.is_injected(InjectedBug::DelayedEntriesOvertaken) {
            ready.release_delayed_of(region);
        }
        return ready.add_committed(region, entries);
    }
    add(&shard.ctx.metrics.applies_delayed_total, entries.len() as u64);
    // A peer with a full apply backlog would drop appends.
    if ready.delay(region, entries) >= config.delayed_apply_bytes.min(config.raft.applying_bytes_max / 2) {
        ready.release_delayed();
    }
}

fn may_delay(peer: &PeerState, entries: &[Committed]) -> bool {
    let is_follower = peer.phase == Phase::Serving && !peer.raft.is_leader() && peer.raft.leader().is_some();
    let is_awaited = || !peer.proposals.waiting.is_empty() || peer.has_replica_reads();
    is_follower
        && !is_awaited()
        && !peer.is_merging()
        && !peer.is_force_leader()
        && entries.iter().all(|next| Command::is_write(&next.entry))
}

/// Returns whether the delayed entries must be applied before `input` is stepped.
pub(crate) fn ends_delay(input: &Input, ready: &ReadyBatch) -> bool {
    ready.has_delayed()
        && match input {
            Input::Barrier { .. } => false,
            Input::Propose { region, .. } | Input::Read { region, .. } => ready.is_delayed(*region),
            Input::Raft(message) => {
                !has_type(input, &[MessageType::MsgAppend]) && ready.is_delayed(RegionId(message.region_id))
            }
            _ => true,
        }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::raft_serverpb::RaftMessage;
    use raftstore::eraftpb::Message;

    use super::*;

    #[test]
    fn only_appends_and_messages_of_other_regions_leave_entries_delayed() {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgTimeoutNow};
        let mut ready = ReadyBatch::default();
        ready.delay(RegionId(1), vec![Committed { entry: Default::default(), proposal: None }]);
        let ends = |region_id, kind: MessageType| {
            let message = Message { msg_type: kind as i32, ..Default::default() }.encode_to_vec().into();
            ends_delay(&Input::Raft(Box::new(RaftMessage { region_id, message, ..Default::default() })), &ready)
        };
        assert!(!ends(1, MsgAppend) && !ends(2, MsgHeartbeat));
        // A corrupt peer asks a follower for a snapshot with an append response.
        assert!(ends(1, MsgAppendResponse) && ends(1, MsgHeartbeat) && ends(1, MsgTimeoutNow));
        assert!(ends_delay(&Input::Tick, &ready) && ends_delay(&Input::ApplyDelayed, &ready));
    }
}
