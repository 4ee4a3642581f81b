//! Connects a peer to its [`Hibernator`]: tells it the peer's work, and carries out what it decides.

use base::{Instant, StoreId};
use bytes::Bytes;
use prost::Message as _;
use proto::metapb;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::MessageType;

use crate::context::ShardContext;
use crate::peer::agreement::{Agreement, HeartbeatContext};
use crate::peer::force::Force;
use crate::peer::health::Health;
use crate::peer::hibernation::{Hibernator, Wakefulness, Work};
use crate::peer::state::{PeerState, Phase};

impl PeerState {
    pub(crate) fn hibernator<'a>(&'a mut self, ctx: &'a ShardContext, now: Instant) -> Hibernator<'a> {
        let PeerState { hibernation, raft, role, replication, meta, .. } = self;
        Hibernator { ctx, hibernation, raft, role, replication, meta, now }
    }

    /// The work that needs ticks must depend on no state that changes behind `&self`.
    fn work(&self, now: Instant) -> Work {
        // No peer under repair agrees to hibernate, so its later report was lost or overtaken. PD would see it as
        // pending until the next heartbeats.
        let has_outdated_report = || {
            let mut agreed = self.hibernation.watches.iter().filter(|watch| watch.agreed.is_some());
            agreed.any(|watch| matches!(self.repair.health_of(watch.peer), Health::Impaired | Health::Corrupt))
        };
        let has_other = self.phase != Phase::Serving
            || self.is_merging()
            || !self.merging.parked.is_empty()
            || self.imports.paused.is_some()
            || self.repair.waits_until.is_some()
            || (self.repair.is_under_repair() && self.meta.region.peers.len() > 1)
            || (self.is_leader() && (has_outdated_report() || self.consistency.must_not_lead(&self.meta)))
            || self.removal.pending_remove
            || !self.removal.conf_change_durable
            || self.force != Force::Off
            || self.role.reclaim_ticks > 0
            || self.consistency.has_hash_mismatch()
            || self.migration.permits.is_any_granted(now)
            || self.replication.snapshots.values().any(|until| now < *until);
        Work {
            has_proposals: !self.proposals.waiting.is_empty(),
            has_other,
            has_reads: self.lease.is_in_use(),
            is_quiescent: self.raft.is_quiescent() && self.lease.is_idle(),
            can_serve: self.can_serve(),
            is_forced: self.force != Force::Off,
        }
    }

    /// Returns whether the peer hibernates although it needs ticks. `PeersMut` queues such a peer.
    pub(crate) fn hibernates_with_work(&self) -> bool {
        let needs_ticks = |work: Work| work.has_proposals || work.has_other;
        self.hibernation.state == Wakefulness::Hibernating && needs_ticks(self.work(executor::now()))
    }

    /// Runs before the tick of a peer that is awake, and may put it to sleep. `has_backlog`: other peers are queued.
    pub(crate) fn tick_hibernation(&mut self, ctx: &ShardContext, has_backlog: bool) {
        let now = executor::now();
        self.lease.age();
        self.hibernator(ctx, now).review_unheard_leader();
        self.review_promise(ctx);
        let work = self.work(now);
        if self.hibernator(ctx, now).tick(work, has_backlog) {
            self.hibernate(ctx, now);
        }
    }

    /// Handles a hibernation request or response of a peer that is awake.
    pub(crate) fn step_agreement(&mut self, ctx: &ShardContext, from: metapb::Peer, message: &RaftMessage) {
        let now = executor::now();
        let work = self.work(now);
        if self.hibernator(ctx, now).step_agreement(work, from, message) {
            self.hibernate(ctx, now);
        }
    }

    /// Stops the ticks, and frees the memory that only an active peer needs.
    fn hibernate(&mut self, ctx: &ShardContext, now: Instant) {
        if self.is_leader() {
            self.replication.lag.settle(self.raft.committed());
            self.report_if_pending_changed(ctx);
        }
        self.hibernator(ctx, now).fall_asleep();
        self.raft.release_memory();
        self.raft.share_region(&self.meta.region);
        self.consistency.hash_checkpoints = Default::default();
        // An emptied map keeps its last node.
        self.proposals.waiting = Default::default();
        self.replication.snapshots = Default::default();
        self.consistency.clear_hash_reports();
        self.release_unused_state();
    }

    /// Resumes the ticks of a sleeping peer. Returns whether it may campaign, because its leader has been silent for an
    /// election timeout.
    pub(crate) fn wake(&mut self, ctx: &ShardContext) -> bool {
        let now = executor::now();
        let has_lost_leader = self.hibernator(ctx, now).wake();
        self.review_promise(ctx);
        has_lost_leader && self.role.may_vote(now)
    }

    /// Appends a [`HeartbeatContext`] to the `extra_ctx` of a message of this `kind`, if it needs one.
    pub(super) fn with_heartbeat_context(&self, ctx: &ShardContext, kind: MessageType, context: Bytes) -> Bytes {
        let write_rate = ctx.follower_limits.requested().filter(|_| kind == MessageType::MsgHeartbeatResponse);
        let offers = match kind {
            MessageType::MsgHeartbeat if self.raft.is_leader() => Some(
                self.hibernation.is_offering && self.can_serve() && self.raft.is_quiescent() && self.lease.is_idle(),
            ),
            MessageType::MsgHeartbeatResponse if self.hibernation.offer.is_some() => Some(false),
            _ if write_rate.is_some() => None,
            _ => return context,
        };
        let own =
            HeartbeatContext { agreement: offers.map(|offers| Agreement::of(ctx, &self.raft, offers)), write_rate };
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
        let now = executor::now();
        let work = self.work(now);
        if self.hibernator(ctx, now).step_offer(work, from, agreement, context) {
            self.promise(ctx, StoreId(from.store_id), agreement.shard);
        }
    }
}
