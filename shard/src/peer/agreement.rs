//! The agreement by which a region's peers hibernate.
//!
//! ```text
//!  leader                                   follower
//!  ── request: term, last index ─────────▶  idle, and has applied that index
//!  ◀── response: its shard ───────────────
//!  all have agreed or are down: hibernate
//!  ── request, final ────────────────────▶  hibernate
//! ```
//!
//! After an occasional write, the heartbeat that commits it also *offers* to hibernate, and its response accepts. The
//! follower then hibernates once it has applied the write with the leader's apply hash. That takes no further message.
//!
//! Any message may be lost. A follower that is left awake hears no heartbeats and wakes its leader. A peer of a release
//! without hibernation responds to heartbeats but never agrees, so its region stays awake.

use base::StoreId;
use bytes::Bytes;
use prost::Message as _;
use proto::metapb;
use proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use raftstore::eraftpb::MessageType;

use crate::beacon::Links;
use crate::context::ShardContext;
use crate::peer::apply_hash::reported_hash_at;
use crate::peer::hibernation::Watch;
use crate::peer::state::PeerState;
use crate::types::{ApplyHashRecord, add};

/// Missed heartbeats after which a follower assumes that its leader hibernates.
const MISSED_HEARTBEATS: u32 = 3;

/// The `extra_ctx` of the messages of the agreement.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Agreement {
    #[prost(uint64, tag = "1")]
    term: u64,
    /// The sender's last log index.
    #[prost(uint64, tag = "2")]
    index: u64,
    /// The sender's shard, whose beacons the recipient is to watch.
    #[prost(uint32, tag = "3")]
    shard: u32,
    /// The leader hibernates. In a heartbeat: it offers to.
    #[prost(bool, tag = "4")]
    is_final: bool,
}

/// Follows the apply hash and the health in the `extra_ctx` of heartbeats, and of the responses that accept an offer
/// or ask for a write rate.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct HeartbeatContext {
    #[prost(message, optional, tag = "200")]
    agreement: Option<Agreement>,
    /// The bytes per second that a follower with compaction debt can take.
    #[prost(uint64, optional, tag = "201")]
    write_rate: Option<u64>,
}

/// A leader's offer to hibernate at `index`.
pub(crate) struct Offer {
    term: u64,
    index: u64,
    hash: Option<ApplyHashRecord>,
    leader: Watch,
}

impl PeerState {
    /// Asks the followers that have not agreed yet, or hibernates if there are none.
    pub(super) fn seek_agreement(&mut self, ctx: &ShardContext) {
        let links = ctx.links();
        self.hibernation.watches.retain(|watch| watch.is_live(&links));
        let has_agreed = |id| self.hibernation.watches.iter().any(|watch| watch.peer == id);
        let others = self.meta.region.peers.iter().filter(|peer| peer.id != self.meta.peer.id && !has_agreed(peer.id));
        let (down, undecided): (Vec<metapb::Peer>, Vec<metapb::Peer>) =
            others.copied().partition(|peer| self.is_down(ctx, &links, peer));
        let can_agree = |peer: &metapb::Peer| links.is_reachable(StoreId(peer.store_id));
        if !self.can_serve() || !self.is_quiescent() || !undecided.iter().all(can_agree) {
            return;
        }
        let sends = !self.hibernation.is_offering;
        for follower in undecided.iter().filter(|_| sends) {
            self.send_extra(ctx, *follower, ExtraMessageType::MsgHibernateRequest, false);
        }
        if !undecided.is_empty() || !self.has_live_quorum(&links) {
            return;
        }
        for follower in self.meta.region.peers.iter().filter(|peer| sends && has_agreed(peer.id)) {
            self.send_extra(ctx, *follower, ExtraMessageType::MsgHibernateRequest, true);
        }
        let absent = |peer: &metapb::Peer| Watch { peer: peer.id, store: StoreId(peer.store_id), agreed: None };
        self.hibernation.watches.extend(down.iter().map(absent));
        self.settle_lag(ctx);
        self.hibernate(ctx);
    }

    /// Returns whether `follower` is silent, and beacons will show when its store recovers.
    fn is_down(&self, ctx: &ShardContext, links: &Links, follower: &metapb::Peer) -> bool {
        !links.is_healthy(StoreId(follower.store_id))
            && !self.replication.contacts.seen_within(follower.id, executor::now(), ctx.config.election_timeout())
    }

    /// Handles a hibernation request or response of a peer that is awake.
    pub(crate) fn step_agreement(&mut self, ctx: &ShardContext, from: metapb::Peer, message: &RaftMessage) {
        let Ok(agreement) = Agreement::decode(message.extra_ctx.clone()) else { return };
        let Some(watch) = self.watch_for(ctx, from, agreement) else { return };
        let kind = message.extra_msg.as_ref().map(ExtraMessage::r#type);
        if kind == Some(ExtraMessageType::MsgHibernateResponse) {
            self.record_agreement(watch);
        } else if !self.is_leader() && self.raft.leader() == Some(from.id.into()) {
            self.hibernation.was_asked = true;
            if !self.may_agree(ctx) {
                return;
            }
            if agreement.is_final {
                self.hibernation.watches = vec![watch];
                self.hibernate(ctx);
            } else {
                self.send_extra(ctx, from, ExtraMessageType::MsgHibernateResponse, false);
            }
        }
    }

    /// Returns the watch of `from`, if its shard is live and it has the same term and last index.
    fn watch_for(&self, ctx: &ShardContext, from: metapb::Peer, agreement: Agreement) -> Option<Watch> {
        let store = StoreId(from.store_id);
        let shard = ctx.links.borrow().shard(store, agreement.shard).copied().filter(|shard| shard.is_live)?;
        let is_current = (agreement.term, agreement.index) == (self.raft.term(), self.raft.last_index());
        is_current.then_some(Watch { peer: from.id, store, agreed: Some((agreement.shard, shard.session)) })
    }

    fn record_agreement(&mut self, follower: Watch) {
        if self.is_leader() && self.raft.matched(follower.peer.into()) == Some(self.raft.last_index()) {
            self.hibernation.watches.retain(|watch| watch.peer != follower.peer);
            self.hibernation.watches.push(follower);
        }
    }

    fn agreement(&self, ctx: &ShardContext, is_final: bool) -> Agreement {
        Agreement { term: self.raft.term(), index: self.raft.last_index(), shard: ctx.id.0, is_final }
    }

    /// Appends a [`HeartbeatContext`] to the `extra_ctx` of a message of this `kind`, if it needs one.
    pub(super) fn with_heartbeat_context(&self, ctx: &ShardContext, kind: MessageType, context: Bytes) -> Bytes {
        let may_ask =
            || kind == MessageType::MsgHeartbeatResponse && ctx.resources.version_gate.may_send(proto::Level::V0_3);
        let write_rate = ctx.follower_limits.requested().filter(|_| may_ask());
        let offers = match kind {
            MessageType::MsgHeartbeat
                if ctx.resources.version_gate.may_send(proto::Level::V0_3) && self.raft.is_leader() =>
            {
                Some(self.hibernation.is_offering && self.can_serve() && self.is_quiescent())
            }
            MessageType::MsgHeartbeatResponse if self.hibernation.offer.is_some() => Some(false),
            _ if write_rate.is_some() => None,
            _ => return context,
        };
        let own = HeartbeatContext { agreement: offers.map(|offers| self.agreement(ctx, offers)), write_rate };
        [&context[..], &own.encode_to_vec()].concat().into()
    }

    /// Handles the `extra_ctx` of a heartbeat or its response, which Raft has stepped.
    pub(crate) fn step_heartbeat_context(&mut self, ctx: &ShardContext, from: metapb::Peer, context: &Bytes) {
        let Ok(HeartbeatContext { agreement, write_rate }) = HeartbeatContext::decode(&context[..]) else { return };
        let is_voter = |peer: &metapb::Peer| peer.id == from.id && peer.role() != metapb::PeerRole::Learner;
        if let Some(rate) = write_rate.filter(|_| self.raft.is_leader() && self.meta.region.peers.iter().any(is_voter))
        {
            ctx.follower_limits.record(self.meta.region_id(), rate, executor::now());
        }
        let Some(agreement) = agreement else { return };
        let watch = self.watch_for(ctx, from, agreement).filter(|_| self.hibernation.is_awake());
        if self.raft.is_leader() {
            watch.into_iter().for_each(|watch| self.record_agreement(watch));
        } else if agreement.term == self.raft.term() && self.raft.leader() == Some(from.id.into()) {
            self.promise(ctx, StoreId(from.store_id), agreement.shard);
            let is_calm = self.hibernation.calm_ticks >= ctx.config.raft.election_ticks && !self.is_busy();
            // A heartbeat commits only what this follower has acknowledged, so it may need another one.
            let is_complete = agreement.is_final && self.raft.committed() == agreement.index;
            if let Some(leader) = watch.filter(|_| is_complete && ctx.config.hibernates && is_calm) {
                let Agreement { term, index, .. } = agreement;
                let offer = Offer { term, index, hash: reported_hash_at(context, index), leader };
                (self.hibernation.was_asked, self.hibernation.offer) = (true, Some(Box::new(offer)));
            }
        }
    }

    /// Hibernates if this follower has reached the state in which its leader made an offer.
    pub(super) fn follow_offer(&mut self, ctx: &ShardContext) {
        let (is_idle, own) = (!self.is_busy() && self.is_quiescent(), self.meta.apply_hash.record());
        let Some(offer) = self.hibernation.offer.take_if(|_| is_idle) else { return };
        let state = (self.raft.term(), self.raft.leader(), self.meta.applied_index);
        if state != (offer.term, Some(offer.leader.peer.into()), offer.index) || offer.hash != own {
            // Only further heartbeats can decide a mismatch.
            self.hibernation.postpone();
            self.wake_leader(ctx);
        } else if offer.leader.is_live(&ctx.links.borrow()) {
            self.hibernation.watches = vec![offer.leader];
            self.hibernate(ctx);
        }
    }

    fn may_agree(&self, ctx: &ShardContext) -> bool {
        let is_idle = self.hibernation.idle_ticks >= ctx.config.raft.election_ticks;
        ctx.config.hibernates && is_idle && !self.is_busy() && self.is_quiescent()
    }

    fn is_quiescent(&self) -> bool {
        self.raft.is_quiescent() && self.lease.is_idle()
    }

    /// Returns the ticks that this follower's leader may skip between two of its own, because many peers are awake.
    pub(crate) fn ticks_skipped_by_leader(&self, ctx: &ShardContext) -> u32 {
        self.leader_peer().map_or(0, |leader| ctx.links.borrow().skipped_ticks(StoreId(leader.store_id)))
    }

    /// Wakes this follower's leader if its heartbeats have stopped.
    pub(super) fn wake_silent_leader(&self, ctx: &ShardContext) {
        let silent_ticks = ctx.config.ticks_in(executor::now().since(self.role.leader_seen_at));
        if silent_ticks >= MISSED_HEARTBEATS * ctx.config.raft.heartbeat_ticks * (1 + self.ticks_skipped_by_leader(ctx))
        {
            self.wake_leader(ctx);
        }
    }

    pub(super) fn wake_leader(&self, ctx: &ShardContext) {
        if let Some(leader) = self.leader_peer() {
            self.send_extra(ctx, leader, ExtraMessageType::MsgRegionWakeUp, false);
        }
    }

    /// Sends a message without a Raft payload. `is_final` matters only in a hibernation request.
    pub(crate) fn send_extra(&self, ctx: &ShardContext, to: metapb::Peer, kind: ExtraMessageType, is_final: bool) {
        let message = RaftMessage {
            region_id: self.meta.region.id,
            from_peer: Some(self.meta.peer),
            to_peer: Some(to),
            region_epoch: self.meta.region.region_epoch,
            extra_msg: Some(ExtraMessage { r#type: kind as i32, ..Default::default() }),
            extra_ctx: self.agreement(ctx, is_final).encode_to_vec().into(),
            ..Default::default()
        };
        add(&ctx.metrics.raft_sent_total, 1);
        ctx.transport.send_raft(StoreId(to.store_id), message);
    }
}
