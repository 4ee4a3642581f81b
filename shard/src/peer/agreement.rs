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
//! Any message may be lost. A follower that is left awake hears no heartbeats and wakes its leader.

use base::StoreId;
use bytes::Bytes;
use prost::Message as _;
use proto::metapb;
use proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};

use crate::beacon::Links;
use crate::context::ShardContext;
use crate::peer::apply_hash::reported_hash_at;
use crate::peer::hibernation::{Hibernator, Watch, Work};
use crate::types::{ApplyHashRecord, add};

/// Missed heartbeats after which a follower assumes that its leader hibernates.
const MISSED_HEARTBEATS: u32 = 3;

/// The `extra_ctx` of the messages of the agreement.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Agreement {
    #[prost(uint64, tag = "1")]
    term: u64,
    /// The sender's last log index.
    #[prost(uint64, tag = "2")]
    index: u64,
    /// The sender's shard, whose beacons the recipient is to watch.
    #[prost(uint32, tag = "3")]
    pub(super) shard: u32,
    /// The leader hibernates. In a heartbeat: it offers to.
    #[prost(bool, tag = "4")]
    is_final: bool,
}

impl Agreement {
    pub(super) fn of(ctx: &ShardContext, raft: &raftstore::Peer, is_final: bool) -> Agreement {
        Agreement { term: raft.term(), index: raft.last_index(), shard: ctx.id.0, is_final }
    }
}

/// Follows the apply hash and the health in the `extra_ctx` of heartbeats, and of the responses that accept an offer
/// or ask for a write rate.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct HeartbeatContext {
    #[prost(message, optional, tag = "200")]
    pub(super) agreement: Option<Agreement>,
    /// The bytes per second that a follower with compaction debt can take.
    #[prost(uint64, optional, tag = "201")]
    pub(super) write_rate: Option<u64>,
}

/// A leader's offer to hibernate at `index`.
pub(crate) struct Offer {
    term: u64,
    index: u64,
    hash: Option<ApplyHashRecord>,
    leader: Watch,
}

/// Returns the ticks that a follower's `leader` may skip between two of its own, because many peers are awake.
pub(crate) fn ticks_skipped_by(leader: Option<metapb::Peer>, ctx: &ShardContext) -> u32 {
    leader.map_or(0, |leader| ctx.links.borrow().skipped_ticks(StoreId(leader.store_id)))
}

impl Hibernator<'_> {
    /// Asks the followers that have not agreed yet, if there are any. Returns whether the peer is to hibernate.
    pub(super) fn seek_agreement(&mut self, work: Work) -> bool {
        let links = self.ctx.links();
        self.hibernation.watches.retain(|watch| watch.is_live(&links));
        let has_agreed = |id| self.hibernation.watches.iter().any(|watch| watch.peer == id);
        let others = self.meta.region.peers.iter().filter(|peer| peer.id != self.meta.peer.id && !has_agreed(peer.id));
        let (down, undecided): (Vec<metapb::Peer>, Vec<metapb::Peer>) =
            others.copied().partition(|peer| self.is_down(&links, peer));
        let can_agree = |peer: &metapb::Peer| links.is_reachable(StoreId(peer.store_id));
        if !work.can_serve || !work.is_quiescent || !undecided.iter().all(can_agree) {
            return false;
        }
        let sends = !self.hibernation.is_offering;
        for follower in undecided.iter().filter(|_| sends) {
            self.send_extra(*follower, ExtraMessageType::MsgHibernateRequest, false);
        }
        if !undecided.is_empty() || !self.has_live_quorum(&links) {
            return false;
        }
        for follower in self.meta.region.peers.iter().filter(|peer| sends && has_agreed(peer.id)) {
            self.send_extra(*follower, ExtraMessageType::MsgHibernateRequest, true);
        }
        let absent = |peer: &metapb::Peer| Watch { peer: peer.id, store: StoreId(peer.store_id), agreed: None };
        self.hibernation.watches.extend(down.iter().map(absent));
        true
    }

    /// Returns whether `follower` is silent, and beacons will show when its store recovers.
    fn is_down(&self, links: &Links, follower: &metapb::Peer) -> bool {
        !links.is_healthy(StoreId(follower.store_id))
            && !self.replication.contacts.seen_within(follower.id, self.now, self.ctx.config.election_timeout())
    }

    /// Handles a hibernation request or response of a peer that is awake. Returns whether it is to hibernate.
    pub(super) fn step_agreement(&mut self, work: Work, from: metapb::Peer, message: &RaftMessage) -> bool {
        let Ok(agreement) = Agreement::decode(message.extra_ctx.clone()) else { return false };
        let Some(watch) = self.watch_for(from, agreement) else { return false };
        let kind = message.extra_msg.as_ref().map(ExtraMessage::r#type);
        if kind == Some(ExtraMessageType::MsgHibernateResponse) {
            self.record_agreement(watch);
        } else if !self.is_leader() && self.raft.leader() == Some(from.id.into()) {
            self.hibernation.was_asked = true;
            if !self.may_agree(work) {
                return false;
            }
            if agreement.is_final {
                self.hibernation.watches = vec![watch];
                return true;
            }
            self.send_extra(from, ExtraMessageType::MsgHibernateResponse, false);
        }
        false
    }

    /// Handles the `agreement` in the `context` of a heartbeat or its response. Returns whether it is from this
    /// follower's leader.
    pub(super) fn step_offer(&mut self, work: Work, from: metapb::Peer, agreement: Agreement, context: &Bytes) -> bool {
        let watch = self.watch_for(from, agreement).filter(|_| self.hibernation.is_awake());
        if self.raft.is_leader() {
            watch.into_iter().for_each(|watch| self.record_agreement(watch));
            return false;
        }
        if agreement.term != self.raft.term() || self.raft.leader() != Some(from.id.into()) {
            return false;
        }
        let is_calm = self.hibernation.calm_ticks >= self.ctx.config.raft.election_ticks && !work.is_busy();
        // A heartbeat commits only what this follower has acknowledged, so it may need another one.
        let is_complete = agreement.is_final && self.raft.committed() == agreement.index;
        if let Some(leader) = watch.filter(|_| is_complete && self.ctx.config.hibernates && is_calm) {
            let Agreement { term, index, .. } = agreement;
            let offer = Offer { term, index, hash: reported_hash_at(context, index), leader };
            (self.hibernation.was_asked, self.hibernation.offer) = (true, Some(Box::new(offer)));
        }
        true
    }

    /// Returns the watch of `from`, if its shard is live and it has the same term and last index.
    fn watch_for(&self, from: metapb::Peer, agreement: Agreement) -> Option<Watch> {
        let store = StoreId(from.store_id);
        let shard = self.ctx.links.borrow().shard(store, agreement.shard).copied().filter(|shard| shard.is_live)?;
        let is_current = (agreement.term, agreement.index) == (self.raft.term(), self.raft.last_index());
        is_current.then_some(Watch { peer: from.id, store, agreed: Some((agreement.shard, shard.session)) })
    }

    fn record_agreement(&mut self, follower: Watch) {
        if self.is_leader() && self.raft.matched(follower.peer.into()) == Some(self.raft.last_index()) {
            self.hibernation.watches.retain(|watch| watch.peer != follower.peer);
            self.hibernation.watches.push(follower);
        }
    }

    /// Returns whether this follower has reached the state in which its leader made an offer, and so is to hibernate.
    pub(super) fn follow_offer(&mut self, work: Work) -> bool {
        let (is_idle, own) = (!work.is_busy() && work.is_quiescent, self.meta.apply_hash.record());
        let Some(offer) = self.hibernation.offer.take_if(|_| is_idle) else { return false };
        let state = (self.raft.term(), self.raft.leader(), self.meta.applied_index);
        if state != (offer.term, Some(offer.leader.peer.into()), offer.index) || offer.hash != own {
            // Only further heartbeats can decide a mismatch.
            self.hibernation.postpone();
            self.wake_leader();
        } else if offer.leader.is_live(&self.ctx.links.borrow()) {
            self.hibernation.watches = vec![offer.leader];
            return true;
        }
        false
    }

    fn may_agree(&self, work: Work) -> bool {
        let is_idle = self.hibernation.idle_ticks >= self.ctx.config.raft.election_ticks;
        self.ctx.config.hibernates && is_idle && !work.is_busy() && work.is_quiescent
    }

    /// Wakes this follower's leader if its heartbeats have stopped.
    pub(super) fn wake_silent_leader(&self) {
        let silent_ticks = self.ctx.config.ticks_in(self.now.since(self.role.leader_seen_at));
        if silent_ticks
            >= MISSED_HEARTBEATS
                * self.ctx.config.raft.heartbeat_ticks
                * (1 + ticks_skipped_by(self.leader_peer(), self.ctx))
        {
            self.wake_leader();
        }
    }

    pub(super) fn wake_leader(&self) {
        if let Some(leader) = self.leader_peer() {
            self.send_extra(leader, ExtraMessageType::MsgRegionWakeUp, false);
        }
    }

    /// Sends a message without a Raft payload. `is_final` matters only in a hibernation request.
    pub(crate) fn send_extra(&self, to: metapb::Peer, kind: ExtraMessageType, is_final: bool) {
        let message = RaftMessage {
            region_id: self.meta.region.id,
            from_peer: Some(self.meta.peer),
            to_peer: Some(to),
            region_epoch: self.meta.region.region_epoch,
            extra_msg: Some(ExtraMessage { r#type: kind as i32, ..Default::default() }),
            extra_ctx: Agreement::of(self.ctx, self.raft, is_final).encode_to_vec().into(),
            ..Default::default()
        };
        add(&self.ctx.metrics.raft_sent_total, 1);
        self.ctx.transport.send_raft(StoreId(to.store_id), message);
    }
}
