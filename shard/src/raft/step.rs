//! Steps proposals, ticks and incoming messages into the peers' Raft nodes.
//!
//! Messages for uninitialized peers do not reach a shard. Core 0 responds to them.

use base::{PeerId, RegionId, StoreId};
use prost::Message as _;
use proto::{metapb, raft_serverpb};
use raftstore::Input as RaftInput;
use raftstore::eraftpb::{Message, MessageType};

use crate::context::{ShardContext, ShardEvent};
use crate::peer::lost_log::is_abstained_from;
use crate::peer::ticks_skipped_by;
use crate::peer::{PeerState, Phase, Proposal, Replies, Waiter};
use crate::raft::hibernation::step_extra;
use crate::state::{LifecycleInput, PeerInput, Shard, wake, wake_briefly};
use crate::types::{InjectedBug, ReadyBatch, RegionError, add, busy};

/// Proposes `body` to Raft, and registers `replies` to wait for its entry. Fails them if the peer is not serving.
pub(crate) fn step_propose(shard: &Shard, region: RegionId, body: Proposal, replies: Replies, ready: &mut ReadyBatch) {
    shard.inbox.release(&body);
    let mut peers = shard.peers.borrow_mut();
    let rejection = match peers.get_mut(&region) {
        None => Some(RegionError::RegionNotFound(region)),
        Some(peer) if peer.phase != Phase::Serving => Some(RegionError::NeedsReroute(region)),
        Some(peer) if matches!(&body, Proposal::Import(import) if !peer.may_propose_import(import)) => {
            Some(RegionError::NeedsReroute(region))
        }
        // A sole voter cannot install a learner's snapshot if it applies further entries meanwhile.
        Some(peer) if peer.repair.waits_until.is_some() && peer.raft.is_sole_voter() => {
            Some(RegionError::NeedsReroute(region))
        }
        // The recovery from lost files relies on the region being unchanged until a leader has applied the import.
        Some(peer) if matches!(body, Proposal::Admin(_) | Proposal::ConfChange(_)) && peer.has_unfinished_import() => {
            Some(busy("the region is ingesting an import"))
        }
        Some(peer) => {
            let (now, is_write) = (executor::now(), matches!(body, Proposal::Write { .. }));
            wake_briefly(shard, peer);
            let is_import = matches!(body, Proposal::Import(_));
            let is_admin = is_import || matches!(body, Proposal::Admin(_));
            let (id, index) = (ready.next_request_id(), peer.raft.last_index() + 1);
            peer.raft.handle(match body {
                Proposal::Write { data, .. } => {
                    RaftInput::Propose { id, data: data.into(), context: Default::default() }
                }
                Proposal::Admin(data) => RaftInput::Propose { id, data, context: Default::default() },
                Proposal::Import(import) => RaftInput::Propose { id, data: import.data, context: Default::default() },
                Proposal::ConfChange(change) => {
                    RaftInput::ProposeConfChange { id, change, context: Default::default() }
                }
            });
            let term = (peer.raft.last_index() == index).then(|| peer.raft.hard_state().term);
            if term.is_some() && !is_write {
                peer.lease.last_admin = Some(Box::new((peer.raft.term(), index)));
                peer.hibernation.postpone();
            }
            if let Some(term) = term.filter(|_| is_import) {
                peer.imports.last_proposed = (term, index);
            }
            peer.proposals.waiting.insert(id, Waiter { proposed: now, logged: None, index, term, is_admin, replies });
            ready.mark_dirty(region);
            add(&shard.ctx.metrics.proposals_total, 1);
            return;
        }
    };
    if let Some(error) = rejection {
        replies.respond(Err(error));
    }
}

/// Advances the clock of a peer that has other peers.
pub(crate) fn tick_peer(ctx: &ShardContext, peer: &mut PeerState, ready: &mut ReadyBatch) {
    if peer.phase != Phase::Serving || peer.meta.region.peers.len() <= 1 || peer.is_force_leader() {
        return;
    }
    peer.replication.contacts.prefetch_addresses(ctx, &peer.meta);
    peer.replication.round_trip = ctx.links.borrow().round_trip(&peer.meta.region);
    let slow_leader_ticks = ctx.config.raft.election_ticks * ticks_skipped_by(peer.leader_peer(), ctx);
    // An intact peer campaigns first. This one must still campaign in the end, because it may have the longest log.
    let repair_ticks = ctx.config.raft.election_ticks
        * u32::from((peer.repair.is_under_repair() || peer.consistency.must_not_lead(&peer.meta)) && !peer.is_leader());
    let extra_ticks = slow_leader_ticks + repair_ticks + peer.hibernation.backoff_ticks(ctx);
    peer.raft.set_distance_ticks(ctx.config.distance_ticks(peer.replication.round_trip) + extra_ticks);
    let delays_heartbeat = !peer.proposals.waiting.is_empty() && peer.hibernation.has_just_woken(ctx, executor::now());
    if !delays_heartbeat && !peer.is_doubtful_sole_voter() {
        peer.raft.handle(RaftInput::Tick);
    }
    peer.review_promise(ctx);
    ready.mark_dirty(peer.meta.region_id());
    if peer.role.reclaim_ticks > 0 {
        peer.tick_reclaim(ctx);
    }
    if peer.removal.pending_remove {
        peer.tick_removal(ctx);
    }
    peer.tick_lease(ctx, ready);
    peer.tick_undecided(ctx);
    peer.start_apply_hash();
    if peer.is_leader() {
        peer.tick_lag(ctx);
    }
}

/// Handles an incoming Raft message. One for another peer id is dropped, or shows that the local peer is stale.
pub(crate) fn step_raft(shard: &Shard, envelope: &raft_serverpb::RaftMessage, ready: &mut ReadyBatch) {
    let region = RegionId(envelope.region_id);
    let (Some(from), Some(to)) = (envelope.from_peer, envelope.to_peer) else { return };
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region).filter(|peer| !peer.is_force_leader()) else { return };
    // A shard with a corrupt log cannot log a peer's destruction until the corruption is accepted.
    if to.store_id != shard.ctx.store.0 || (peer.phase == Phase::Corrupt && shard.run_state.is_log_corrupt()) {
        return;
    }
    if step_removal(shard, peer, to, envelope) || to.id != peer.meta.peer.id || envelope.is_tombstone {
        return;
    }
    if envelope.extra_msg.is_some() {
        return step_extra(shard, peer, from, envelope, ready);
    }
    if envelope.message.is_empty() {
        wake(shard, peer);
        return peer.step_permit(&shard.ctx, from, &envelope.extra_ctx);
    }
    let Ok(mut message) = Message::decode(envelope.message.clone()) else {
        tracing::warn!(%region, "failed to decode a Raft message");
        return;
    };
    if !admits_sender(shard, peer, from, envelope, &message) {
        return;
    }
    if message.msg_type() == MessageType::MsgRequestPreVote
        && peer.hibernator(&shard.ctx, executor::now()).sleeps_through(from.id, message.term)
    {
        return;
    }
    peer.hibernation.end_backoff();
    let is_from_leader = matches!(message.msg_type(), MessageType::MsgHeartbeat | MessageType::MsgAppend);
    if is_from_leader && message.term >= peer.role.term {
        peer.role.leader_seen_at = executor::now();
    }
    if is_from_leader {
        wake_briefly(shard, peer);
        peer.hibernation.hear_leader();
    }
    // Responses to a leader's last heartbeats arrive after it has begun to hibernate.
    if message.msg_type() != MessageType::MsgHeartbeatResponse {
        wake(shard, peer);
    }
    add(&shard.ctx.metrics.raft_received_total, 1);
    shard.full_stores.record(StoreId(from.store_id), envelope.disk_usage());
    if message.msg_type() == MessageType::MsgAppend && peer.skips_for_space(&shard.ctx, &message, envelope) {
        // Drop the append. The leader retransmits it, and proceeds with the peers that have space.
        add(&shard.ctx.metrics.disk_refused_total, 1);
        return;
    }
    peer.replication.contacts.record(&peer.meta.region, from);
    let has_health_report = match message.msg_type() {
        MessageType::MsgHeartbeat | MessageType::MsgTimeoutNow => true,
        MessageType::MsgHeartbeatResponse => peer.is_leader(),
        _ => false,
    };
    if has_health_report && message.term >= peer.role.term {
        peer.record_health(&shard.ctx, from.id, &envelope.extra_ctx);
    }
    if message.msg_type() == MessageType::MsgAppend
        && message.term == peer.role.term
        && (peer.skips_for_repair(&message)
            || (!message.entries.is_empty() && shard.flow.is_flush_behind(&shard.ctx, &shard.inbox)))
    {
        // Drop the append while the peer waits for a repair snapshot or a flush is behind. The leader retransmits it.
        return;
    }
    if message.request_snapshot > 0 {
        ready.want_snapshot(region, PeerId(from.id));
        return;
    }
    if message.msg_type() == MessageType::MsgTransferLeader {
        // The transfer must revoke the lease first.
        shard.inbox.push(PeerInput::TransferLeader { region, to: PeerId(from.id) });
        return;
    }
    if message.msg_type() == MessageType::MsgHeartbeat {
        peer.check_acknowledged(&shard.ctx, from, &mut message);
    }
    if !may_step(shard, peer, from, &message, &envelope.extra_ctx) {
        return;
    }
    let is_heartbeat = matches!(message.msg_type(), MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse);
    peer.raft.handle(RaftInput::Step(message));
    if is_heartbeat {
        peer.step_heartbeat_context(&shard.ctx, from, &envelope.extra_ctx);
    }
    ready.mark_dirty(region);
}

fn is_vote(message: &Message) -> bool {
    matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
}

fn conf_ver_of(envelope: &raft_serverpb::RaftMessage) -> u64 {
    envelope.region_epoch.map_or(0, |epoch| epoch.conf_ver)
}

/// Handles a message that shows that `peer` was merged away or removed. Returns whether the message is used up.
fn step_removal(shard: &Shard, peer: &PeerState, to: metapb::Peer, envelope: &raft_serverpb::RaftMessage) -> bool {
    let (region, own, conf_ver) = (peer.meta.region_id(), peer.meta.peer, conf_ver_of(envelope));
    if let Some(target) = &envelope.merge_target {
        // A leader would have prepared the merge, so this is one that unsafe recovery has undone. A rebuilt peer is the
        // sole voter before it leads.
        let is_unmerged = peer.meta.merge.is_none()
            && !peer.may_have_lost_changes()
            && (peer.is_leader() || peer.raft.is_sole_voter());
        if to.id == own.id && !is_unmerged {
            shard.ctx.emit(ShardEvent::MergedRemotely { region, peer: PeerId(own.id), target: target.clone() });
        }
        return true;
    }
    // The message shows that this store has a newer peer of the region, or that this peer was removed. Both need a conf
    // change, which a sole voter would have committed itself. A sole voter therefore ignores the message, unless it may
    // have lost that conf change.
    let is_superseded = to.id > own.id || (envelope.is_tombstone && to.id == own.id);
    if is_superseded && shard.ctx.config.is_injected(InjectedBug::RemovedPeerNotDestroyed) {
        return true;
    }
    if is_superseded && conf_ver > peer.meta.conf_ver() && (peer.may_have_lost_changes() || !peer.raft.is_sole_voter())
    {
        tracing::info!(%region, peer = own.id, "peer was removed from its region, destroying it");
        shard.inbox.push(LifecycleInput::remove_peer(region, PeerId(own.id)));
        return true;
    }
    false
}

/// Returns whether `peer` takes Raft messages from this sender. Responds to those that need no step of Raft.
fn admits_sender(
    shard: &Shard,
    peer: &mut PeerState,
    from: metapb::Peer,
    envelope: &raft_serverpb::RaftMessage,
    message: &Message,
) -> bool {
    let is_listed = peer.meta.region.peers.iter().any(|other| other.id == from.id);
    // A candidate that is missing from this peer's newer configuration was removed. Tell it to destroy itself.
    if is_vote(message) && !is_listed && conf_ver_of(envelope) < peer.meta.conf_ver() {
        if peer.removal.conf_change_durable && peer.meta.peer.role() != metapb::PeerRole::Learner {
            shard.ctx.transport.send_raft(StoreId(from.store_id), peer.meta.tombstone_message(from));
        }
        return false;
    }
    if peer.phase == Phase::Corrupt && message.msg_type() == MessageType::MsgHeartbeat {
        peer.request_rebuild(&shard.ctx, from);
        return false;
    }
    // A frozen peer's log is migrating, and a stopped peer has none. A region's only peer ignores all messages: it
    // gets no ticks, so it would never campaign again after a stray message with a higher term.
    let is_alone = peer.meta.region.peers.len() == 1 && !peer.is_doubtful_sole_voter();
    peer.phase == Phase::Serving && message.from == from.id && !is_alone
}

/// Returns whether Raft may see `message`, given the apply hashes, lost entries, the health and the lease.
fn may_step(
    shard: &Shard,
    peer: &mut PeerState,
    from: metapb::Peer,
    message: &Message,
    context: &bytes::Bytes,
) -> bool {
    // A message of an earlier term carries an outdated apply hash, so it goes straight to Raft.
    match message.msg_type() {
        _ if message.term < peer.role.term => true,
        kind if is_abstained_from(kind, context) && peer.role.abstains(&shard.ctx) => false,
        MessageType::MsgHeartbeat => peer.check_leader_hash(&shard.ctx, from.id, context),
        MessageType::MsgHeartbeatResponse => peer.check_follower_hash(&shard.ctx, from.id, context),
        // A peer that cannot apply serves nothing as a leader, and only as a follower can it get a snapshot.
        MessageType::MsgTimeoutNow => {
            !peer.imports.is_stranded()
                && peer.replicas(executor::now()).allows_transfer(&shard.ctx, from.id, peer.meta.peer.id)
        }
        // A peer that wins a pre-vote goes on to vote for itself.
        MessageType::MsgRequestPreVoteResponse => peer.role.may_vote(executor::now()),
        _ if is_vote(message) => peer.role.may_vote(executor::now()) || raftstore::is_transfer(message),
        _ => true,
    }
}
