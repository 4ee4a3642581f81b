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
    peer.prefetch_addresses(ctx);
    peer.replication.round_trip = ctx.links.borrow().round_trip(&peer.meta.region);
    let slow_leader_ticks = ctx.config.raft.election_ticks * peer.ticks_skipped_by_leader(ctx);
    // An intact peer campaigns first. This one must still campaign in the end, because it may have the longest log.
    let repair_ticks = ctx.config.raft.election_ticks
        * u32::from((peer.is_under_repair() || peer.must_not_lead()) && !peer.is_leader());
    let extra_ticks = slow_leader_ticks + repair_ticks + peer.backoff_ticks(ctx);
    peer.raft.set_distance_ticks(ctx.config.distance_ticks(peer.replication.round_trip) + extra_ticks);
    if !peer.delays_heartbeat(ctx) && !peer.is_doubtful_sole_voter() {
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
    let own = peer.meta.peer;
    let conf_ver = envelope.region_epoch.as_ref().map_or(0, |epoch| epoch.conf_ver);
    // A shard with a corrupt log cannot log a peer's destruction until the corruption is accepted.
    if to.store_id != shard.ctx.store.0 || (peer.phase == Phase::Corrupt && shard.run_state.is_log_corrupt()) {
        return;
    }
    if let Some(target) = &envelope.merge_target {
        // A leader would have prepared the merge, so this is one that unsafe recovery has undone. A rebuilt peer is the
        // sole voter before it leads.
        let is_unmerged = peer.meta.merge.is_none()
            && !peer.may_have_lost_changes()
            && (peer.is_leader() || peer.raft.is_sole_voter());
        if to.id == own.id && !is_unmerged {
            shard.ctx.emit(ShardEvent::MergedRemotely { region, peer: PeerId(own.id), target: target.clone() });
        }
        return;
    }
    // The message shows that this store has a newer peer of the region, or that this peer was removed. Both need a conf
    // change, which a sole voter would have committed itself. A sole voter therefore ignores the message, unless it may
    // have lost that conf change.
    let is_superseded = to.id > own.id || (envelope.is_tombstone && to.id == own.id);
    if is_superseded && shard.ctx.config.is_injected(InjectedBug::RemovedPeerNotDestroyed) {
        return;
    }
    if is_superseded && conf_ver > peer.meta.conf_ver() && (peer.may_have_lost_changes() || !peer.raft.is_sole_voter())
    {
        tracing::info!(%region, peer = own.id, "peer was removed from its region, destroying it");
        shard.inbox.push(LifecycleInput::remove_peer(region, PeerId(own.id)));
        return;
    }
    if to.id != own.id || envelope.is_tombstone {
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
    let is_vote = matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
    let is_listed = peer.meta.region.peers.iter().any(|other| other.id == from.id);
    // A candidate that is missing from this peer's newer configuration was removed. Tell it to destroy itself.
    if is_vote && !is_listed && conf_ver < peer.meta.conf_ver() {
        if peer.removal.conf_change_durable && peer.meta.peer.role() != metapb::PeerRole::Learner {
            shard.ctx.transport.send_raft(StoreId(from.store_id), peer.tombstone_message(from));
        }
        return;
    }
    if peer.phase == Phase::Corrupt && message.msg_type() == MessageType::MsgHeartbeat {
        return peer.request_rebuild(&shard.ctx, from);
    }
    // A frozen peer's log is migrating, and a stopped peer has none. A region's only peer ignores all messages: it
    // gets no ticks, so it would never campaign again after a stray message with a higher term.
    let is_alone = peer.meta.region.peers.len() == 1 && !peer.is_doubtful_sole_voter();
    if peer.phase != Phase::Serving || message.from != from.id || is_alone {
        return;
    }
    if message.msg_type() == MessageType::MsgRequestPreVote && peer.sleeps_through(&shard.ctx, from.id, message.term) {
        return;
    }
    peer.end_backoff();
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
    // A message of an earlier term carries an outdated apply hash, so it goes straight to Raft.
    let should_step = match message.msg_type() {
        _ if message.term < peer.role.term => true,
        kind if is_abstained_from(kind, &envelope.extra_ctx) && peer.abstains(&shard.ctx) => false,
        MessageType::MsgHeartbeat => peer.check_leader_hash(&shard.ctx, from.id, &envelope.extra_ctx),
        MessageType::MsgHeartbeatResponse => peer.check_follower_hash(&shard.ctx, from.id, &envelope.extra_ctx),
        // A peer that cannot apply serves nothing as a leader, and only as a follower can it get a snapshot.
        MessageType::MsgTimeoutNow => !peer.imports.is_stranded() && peer.allows_transfer(&shard.ctx, from.id, own.id),
        // A peer that wins a pre-vote goes on to vote for itself.
        MessageType::MsgRequestPreVoteResponse => peer.may_vote(executor::now()),
        _ if is_vote => peer.may_vote(executor::now()) || raftstore::is_transfer(&message),
        _ => true,
    };
    if !should_step {
        return;
    }
    let is_heartbeat = matches!(message.msg_type(), MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse);
    peer.raft.handle(RaftInput::Step(message));
    if is_heartbeat {
        peer.step_heartbeat_context(&shard.ctx, from, &envelope.extra_ctx);
    }
    ready.mark_dirty(region);
}
