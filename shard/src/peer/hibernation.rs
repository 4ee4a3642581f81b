//! A peer's hibernation: an idle region gets no ticks, so it sends no heartbeats and holds no elections.
//!
//! ```text
//!             all peers agree                  a watched shard is lost or has a new session
//!   Awake ─────────────────────▶ Hibernating ──────────────────────────────────────────────▶ Queued
//!     ▲                               │      ◀──────── it returns in the same session ──────── │
//!     │                               │ a request or a message                                 │ the same, or its turn
//!     └───────────────────────────────┴────────────────────────────────────────────────────────┘
//! ```
//!
//! Withholding ticks only delays votes, which is always safe. A waking follower makes up for missed ticks, but never
//! for more than have really passed since its leader's last message. It therefore keeps its promise to the lease.

use std::cell::Cell;
use std::num::NonZeroU64;

use base::{Instant, PeerId, StoreId};
use raftstore::Input as RaftInput;

use crate::beacon::{Links, RemoteShard, Session};
use crate::context::ShardContext;
use crate::peer::agreement::Offer;
use crate::peer::cut_off::CutOff;
use crate::peer::force::Force;
use crate::peer::quorum::is_quorum;
use crate::peer::state::{PeerState, Phase};
use crate::types::InjectedBug;

/// A region hibernates after this many election timeouts without activity.
const IDLE_TIMEOUTS: u32 = 2;
/// A region that gets more entries than this in one tick is not calm, and stays awake between its writes.
const CALM_ENTRIES_MAX: u64 = 4;
/// Ticks after a write for which a calm leader's heartbeats offer to hibernate. Two round trips are added.
const OFFER_TICKS: u32 = 3;
/// A peer without a leader gives way to queued peers after this many election timeouts.
const SEARCH_TIMEOUTS: u32 = 4;

/// Whether a peer gets ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Wakefulness {
    #[default]
    Awake,
    /// It relies on the beacons of the watched shards.
    Hibernating,
    /// It has work to do, and waits for its turn to wake up.
    Queued,
}

/// Another peer that a hibernating peer relies on: a follower's leader, or any follower of a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Watch {
    pub(super) peer: u64,
    pub(super) store: StoreId,
    /// Its shard, and that shard's session at the agreement. `None` for a follower whose store was down.
    pub(super) agreed: Option<(u32, Session)>,
}

impl Watch {
    fn shard<'a>(&self, links: &'a Links) -> Option<&'a RemoteShard> {
        links.shard(self.store, self.agreed?.0)
    }

    /// Returns the watched shard if it has not started a new session. It may be lost.
    fn same_session<'a>(&self, links: &'a Links) -> Option<&'a RemoteShard> {
        self.shard(links).filter(|shard| self.agreed.is_some_and(|(_, session)| session == shard.session))
    }

    /// Returns whether the peer is live, in the session in which it agreed.
    pub(super) fn is_live(&self, links: &Links) -> bool {
        self.same_session(links).is_some_and(|shard| shard.is_live)
    }

    /// Returns whether the peer is back after an absence in which it may have missed or forgotten something.
    fn has_returned(&self, links: &Links) -> bool {
        if self.agreed.is_some() { self.same_session(links).is_none() } else { links.is_healthy(self.store) }
    }

    /// Returns the ticks for which the peer has been silent, taking its shard's beacons for heartbeats.
    fn silent_ticks(&self, links: &Links) -> u32 {
        let is_same_process =
            |shard: &&RemoteShard| self.agreed.is_some_and(|(_, old)| old.incarnation == shard.session.incarnation);
        self.shard(links).filter(is_same_process).map_or(u32::MAX, |shard| shard.silent_rounds)
    }
}

/// A peer's hibernation state.
#[derive(Default)]
pub(crate) struct Hibernation {
    pub(crate) state: Wakefulness,
    /// Ticks since the peer woke up, was used, or its log changed.
    pub(super) idle_ticks: u32,
    /// Like `idle_ticks`, but occasional data writes do not restart it.
    pub(crate) calm_ticks: u32,
    /// This leader's heartbeats offer to hibernate.
    pub(super) is_offering: bool,
    /// The offer in the last message of this follower's leader, if the follower has accepted it.
    pub(crate) offer: Option<Box<Offer>>,
    /// The last log index at the previous tick.
    last_index: u64,
    /// While a leader is awake, the followers that have agreed so far.
    pub(super) watches: Vec<Watch>,
    /// This follower's leader has asked to hibernate in this term, so its silence need not mean that it is gone.
    pub(super) was_asked: bool,
    pub(super) woken_at: Instant,
    /// The leader of a follower that has not heard from it since waking, and the time of its last message.
    unheard_leader: Option<Box<(Watch, Instant)>>,
    pub(super) cut_off: CutOff,
    /// The peer is queued only for the state of its links, and goes back to sleep if they recover.
    is_queued_for_links: bool,
    /// A request has queued an input that wakes the peer.
    pub(crate) is_wake_requested: Cell<bool>,
    /// An applied index at which the region had no prewrite locks.
    pub(crate) lock_free_index: Option<NonZeroU64>,
    /// When the peer last adopted a resolved timestamp. That shows that it has a leader and all of its entries.
    pub(crate) resolved_at: Instant,
}

impl Hibernation {
    pub(crate) fn is_awake(&self) -> bool {
        self.state == Wakefulness::Awake
    }

    /// Queues a sleeping peer to wake up, whatever its links show later.
    pub(crate) fn queue(&mut self) {
        (self.state, self.is_queued_for_links) = (Wakefulness::Queued, false);
    }

    /// Restarts the idle period of a peer that is awake, and discards the agreements so far.
    pub(crate) fn postpone(&mut self) {
        (self.calm_ticks, self.offer) = (0, None);
        self.restart_idle_period();
    }

    fn restart_idle_period(&mut self) {
        (self.idle_ticks, self.is_offering) = (0, false);
        self.watches.clear();
    }

    /// Forgets the agreements after a change of term or leader.
    pub(crate) fn reset(&mut self) {
        (self.was_asked, self.cut_off, self.unheard_leader) = (false, CutOff::default(), None);
        self.postpone();
    }

    /// Records a heartbeat or an append, after it has woken the peer.
    pub(crate) fn hear_leader(&mut self) {
        (self.offer, self.unheard_leader) = (None, None);
    }
}

impl PeerState {
    /// Runs before the tick of a peer that is awake, and may put it to sleep. `has_backlog`: other peers are queued.
    pub(crate) fn tick_hibernation(&mut self, ctx: &ShardContext, has_backlog: bool) {
        self.lease.age();
        self.review_unheard_leader(ctx);
        self.review_promise(ctx);
        let last_index = self.raft.last_index();
        let entries = std::mem::replace(&mut self.hibernation.last_index, last_index).abs_diff(last_index);
        if entries > CALM_ENTRIES_MAX || self.lease.is_in_use() || self.has_work_besides_proposals() {
            self.hibernation.postpone();
        } else if entries > 0 || self.has_work() {
            self.hibernation.restart_idle_period();
        }
        self.hibernation.calm_ticks = self.hibernation.calm_ticks.saturating_add(1);
        self.hibernation.idle_ticks = self.hibernation.idle_ticks.saturating_add(1);
        let idle_timeouts = self.hibernation.idle_ticks / ctx.config.raft.election_ticks;
        self.tick_backoff(ctx);
        // A learner never campaigns, so it would otherwise call a lost leader on every tick.
        let is_call_due = self.hibernation.idle_ticks.is_multiple_of(self.backoff_ticks(ctx) + 1);
        if self.hibernation.was_asked && is_call_due {
            self.wake_silent_leader(ctx);
        }
        if self.role.leader.is_none() && has_backlog && idle_timeouts >= SEARCH_TIMEOUTS {
            self.hibernation.queue();
        } else if ctx.config.hibernates && self.is_leader() {
            let offer_ticks = OFFER_TICKS + ctx.config.distance_ticks(self.replication.round_trip);
            self.hibernation.is_offering = self.is_calm(ctx) && self.hibernation.idle_ticks <= offer_ticks;
            if self.hibernation.is_offering || idle_timeouts >= IDLE_TIMEOUTS {
                self.seek_agreement(ctx);
            }
        } else {
            self.follow_offer(ctx);
        }
    }

    /// Returns whether this replicated region has had nothing but occasional data writes for an idle period.
    fn is_calm(&self, ctx: &ShardContext) -> bool {
        self.hibernation.calm_ticks >= IDLE_TIMEOUTS * ctx.config.raft.election_ticks
            && self.meta.region.peers.len() > 1
            && ctx.resources.version_gate.may_send(proto::Level::V0_3)
    }

    /// Returns whether the write that has just woken this leader is in flight. A heartbeat could not commit it yet.
    pub(crate) fn delays_heartbeat(&self, ctx: &ShardContext) -> bool {
        self.hibernation.is_offering
            && !self.proposals.waiting.is_empty()
            && executor::now().since(self.hibernation.woken_at) < ctx.config.tick / 2
    }

    /// Returns whether the peer has work, or serves reads under its lease.
    pub(super) fn is_busy(&self) -> bool {
        self.lease.is_in_use() || self.has_work()
    }

    /// Returns whether the peer hibernates although it needs ticks. `PeersMut` queues such a peer.
    pub(crate) fn hibernates_with_work(&self) -> bool {
        self.hibernation.state == Wakefulness::Hibernating && self.has_work()
    }

    /// Returns whether the peer has work that needs ticks. This must depend on no state that changes behind `&self`.
    fn has_work(&self) -> bool {
        !self.proposals.waiting.is_empty() || self.has_work_besides_proposals()
    }

    fn has_work_besides_proposals(&self) -> bool {
        let now = executor::now();
        self.phase != Phase::Serving
            || self.is_merging()
            || !self.merging.parked.is_empty()
            || self.imports.paused.is_some()
            || self.repair.waits_until.is_some()
            || (self.is_under_repair() && self.meta.region.peers.len() > 1)
            || self.has_outdated_health_report()
            || (self.is_leader() && self.must_not_lead())
            || self.removal.pending_remove
            || !self.removal.conf_change_durable
            || self.force != Force::Off
            || self.role.reclaim_ticks > 0
            || self.has_hash_mismatch()
            || self.migration.permits.is_any_granted(now)
            || self.replication.snapshots.values().any(|until| now < *until)
    }

    /// Stops the ticks, and frees the memory that only an active peer needs.
    pub(super) fn hibernate(&mut self, ctx: &ShardContext) {
        self.hibernation.state = Wakefulness::Hibernating;
        self.hibernation.unheard_leader = None;
        self.hibernation.watches.shrink_to_fit();
        self.mark_live_followers(&ctx.links());
        self.raft.release_memory();
        self.raft.share_region(&self.meta.region);
        self.consistency.hash_checkpoints = Default::default();
        // An emptied map keeps its last node.
        self.proposals.waiting = Default::default();
        self.replication.snapshots = Default::default();
        self.clear_hash_reports();
        self.release_unused_state();
    }

    /// Tells Raft which followers could take over the leadership.
    fn mark_live_followers(&mut self, links: &Links) {
        for watch in &self.hibernation.watches {
            self.raft.set_active(PeerId(watch.peer), watch.is_live(links));
        }
    }

    /// Queues a hibernating peer if the changed `links` require that, or takes it off the queue if they no longer do.
    pub(crate) fn review_links(&mut self, ctx: &ShardContext, links: &Links) {
        let Hibernation { state, is_queued_for_links, .. } = self.hibernation;
        if state == Wakefulness::Hibernating || (state == Wakefulness::Queued && is_queued_for_links) {
            let must_wake = self.must_wake_for(ctx, links);
            self.hibernation.state = if must_wake { Wakefulness::Queued } else { Wakefulness::Hibernating };
            self.hibernation.is_queued_for_links = must_wake;
        }
    }

    /// Returns whether a sleeping peer must wake up. A leader sleeps through the loss of a minority.
    fn must_wake_for(&mut self, ctx: &ShardContext, links: &Links) -> bool {
        if !self.is_leader() {
            let is_lost = !self.hibernation.watches.iter().all(|leader| leader.is_live(links));
            return is_lost && !ctx.config.is_injected(InjectedBug::HibernationIgnoresLostLeader);
        }
        self.mark_live_followers(links);
        self.hibernation.watches.iter().any(|watch| watch.has_returned(links)) || !self.has_live_quorum(links)
    }

    pub(super) fn has_live_quorum(&self, links: &Links) -> bool {
        let is_live = |id| self.hibernation.watches.iter().any(|watch| watch.peer == id && watch.is_live(links));
        is_quorum(&self.meta.region, |id| id == self.meta.peer.id || is_live(id))
    }

    /// Returns the followers that hibernate with this leader and are live, with their stores.
    pub(crate) fn live_followers(&self, links: &Links) -> Vec<(PeerId, StoreId)> {
        let live = self.hibernation.watches.iter().filter(|watch| watch.is_live(links));
        live.map(|watch| (PeerId(watch.peer), watch.store)).collect()
    }

    /// Counts the beacons of a sleeping leader's followers as messages from them.
    pub(super) fn credit_beacons(&mut self, links: &Links) {
        let now = executor::now();
        for watch in self.hibernation.watches.iter().filter(|watch| watch.agreed.is_some()) {
            // After a new session, the follower is neither known to be up nor to be down.
            self.replication.contacts.credit(watch.peer, watch.same_session(links).map(|shard| shard.last_seen(now)));
        }
    }

    /// Resumes the ticks of a sleeping peer. Returns whether its leader has been silent for an election timeout.
    pub(crate) fn wake(&mut self, ctx: &ShardContext) -> bool {
        let (links, now) = (ctx.links(), executor::now());
        let mut silent_ticks = 0;
        if self.is_leader() {
            self.credit_beacons(&links);
        } else {
            let (leader, heard_at) = (self.hibernation.watches.first().copied(), self.role.leader_seen_at);
            silent_ticks = leader_silence(ctx, &links, leader, heard_at);
            self.hibernation.unheard_leader =
                leader.filter(|leader| leader.is_live(&links)).map(|leader| Box::new((leader, heard_at)));
            self.wake_silent_leader(ctx);
            if let Some(shard) = leader.and_then(|leader| leader.shard(&links)) {
                // The leader was not missing while its shard was live. A later time only delays votes.
                self.role.leader_seen_at = self.role.leader_seen_at.max(shard.last_seen(now));
            }
        }
        self.raft.handle(RaftInput::Resume { silent_ticks });
        (self.hibernation.state, self.hibernation.woken_at) = (Wakefulness::Awake, now);
        self.hibernation.postpone();
        self.review_promise(ctx);
        silent_ticks >= ctx.config.raft.election_ticks + ctx.config.raft.election_delay_ticks && self.may_vote(now)
    }

    /// Makes up for missed ticks if the leader turns out to have been lost when this follower woke. Beacons show a hung
    /// shard as live for an election timeout, which would otherwise start again.
    fn review_unheard_leader(&mut self, ctx: &ShardContext) {
        let Some(&(leader, heard_at)) = self.hibernation.unheard_leader.as_deref() else { return };
        let links = ctx.links();
        if !leader.is_live(&links) && executor::now() >= self.role.no_vote_until {
            self.hibernation.unheard_leader = None;
            self.raft.handle(RaftInput::Resume { silent_ticks: leader_silence(ctx, &links, Some(leader), heard_at) });
        }
    }
}

/// Returns the ticks for which neither a message nor a beacon has come from the leader.
fn leader_silence(ctx: &ShardContext, links: &Links, leader: Option<Watch>, heard_at: Instant) -> u32 {
    if ctx.config.is_injected(InjectedBug::WokenPeerVotesAtOnce) {
        return u32::MAX;
    }
    let without_message = ctx.config.ticks_in(executor::now().since(heard_at));
    without_message.min(leader.map_or(u32::MAX, |leader| leader.silent_ticks(links)))
}
