//! Peers that a node has lost entirely, because its files are from before their creation. See `peer::lost_log`.

use base::{PeerId, RegionId, StoreId};
use prost::Message as _;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::{Message, MessageType};

use crate::context::ShardContext;
use crate::peer::lost_log::{assert_loss_is_expected, is_abstained_from, report_loss};
use crate::types::InjectedBug;

/// Returns whether an uninitialized peer may respond to `request`. It requests a snapshot if it turns out to have
/// existed, and does not vote while the node has a loss. `awaits_split`: a local region may still create the peer.
pub fn admit_for_uninitialized(ctx: &ShardContext, request: &RaftMessage, awaits_split: impl Fn() -> bool) -> bool {
    let (Some(from), Some(to)) = (request.from_peer, request.to_peer) else { return true };
    let Ok(message) = Message::decode(request.message.clone()) else { return true };
    if to.store_id != ctx.store.0 || ctx.config.is_injected(InjectedBug::LostEntriesIgnored) {
        return true;
    }
    let (region, peer, loss) = (RegionId(request.region_id), PeerId(to.id), &ctx.resources.log_loss);
    match message.msg_type() {
        kind if is_abstained_from(kind, &request.extra_ctx) && loss.is_open() => {
            // The loss stays open until this region has a leader, which may restore the peer.
            if !awaits_split() {
                report_loss(ctx, region, peer, 0);
            }
            return false;
        }
        // The routes may not know yet of a peer that was just created, but the registry does.
        MessageType::MsgHeartbeat if message.commit > 0 && !ctx.resources.peers.knows(region, peer) => {
            assert_loss_is_expected(ctx, region, &message);
            report_loss(ctx, region, peer, from.id);
            if loss.is_recorded() {
                ctx.transport.send_raft(StoreId(from.store_id), snapshot_request(request, &message));
            }
        }
        _ => {}
    }
    true
}

/// Builds the response to a `heartbeat` that asks for a snapshot.
fn snapshot_request(envelope: &RaftMessage, heartbeat: &Message) -> RaftMessage {
    let request = Message {
        msg_type: MessageType::MsgAppendResponse as i32,
        from: heartbeat.to,
        to: heartbeat.from,
        term: heartbeat.term,
        reject: true,
        request_snapshot: heartbeat.commit,
        ..Message::default()
    };
    RaftMessage {
        region_id: envelope.region_id,
        from_peer: envelope.to_peer,
        to_peer: envelope.from_peer,
        region_epoch: envelope.region_epoch,
        message: request.encode_to_vec().into(),
        ..Default::default()
    }
}
