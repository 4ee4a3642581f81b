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
use proto::metapb;
use raftstore::Input as RaftInput;

use crate::beacon::{Links, RemoteShard, Session};
use crate::context::ShardContext;
use crate::peer::agreement::Offer;
use crate::peer::cut_off::CutOff;
use crate::peer::messages::Contacts;
use crate::peer::meta::PeerMeta;
use crate::peer::quorum::is_quorum;
use crate::peer::state::{Replication, RoleState};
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

    /// Returns whether the write that has woken this leader is recent. A heartbeat could not commit it yet.
    pub(crate) fn has_just_woken(&self, ctx: &ShardContext, now: Instant) -> bool {
        self.is_offering && now.since(self.woken_at) < ctx.config.tick / 2
    }

    /// Returns the followers that hibernate with this leader and are live, with their stores.
    pub(crate) fn live_followers(&self, links: &Links) -> Vec<(PeerId, StoreId)> {
        let live = self.watches.iter().filter(|watch| watch.is_live(links));
        live.map(|watch| (PeerId(watch.peer), watch.store)).collect()
    }

    /// Counts the beacons of a sleeping leader's followers as messages from them.
    pub(super) fn credit_beacons(&self, contacts: &mut Contacts, links: &Links, now: Instant) {
        for watch in self.watches.iter().filter(|watch| watch.agreed.is_some()) {
            // After a new session, the follower is neither known to be up nor to be down.
            contacts.credit(watch.peer, watch.same_session(links).map(|shard| shard.last_seen(now)));
        }
    }
}

/// What the rest of a peer is doing, as far as its hibernation depends on it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    /// Proposals wait for their entries.
    pub(super) has_proposals: bool,
    /// Something else needs ticks, such as a merge, an import or a repair.
    pub(super) has_other: bool,
    /// The peer serves reads under its lease.
    pub(super) has_reads: bool,
    /// Neither Raft nor the lease waits for anything.
    pub(super) is_quiescent: bool,
    pub(super) can_serve: bool,
    /// An unsafe recovery acts on the peer.
    pub(super) is_forced: bool,
}

impl Work {
    pub(super) fn is_busy(self) -> bool {
        self.has_proposals || self.has_other || self.has_reads
    }
}

/// Decides at `now` whether a peer sleeps. It borrows only the parts that it needs, and learns of the others as [`Work`].
pub(crate) struct Hibernator<'a> {
    pub(super) ctx: &'a ShardContext,
    pub(super) hibernation: &'a mut Hibernation,
    pub(super) raft: &'a mut raftstore::Peer,
    pub(super) role: &'a mut RoleState,
    pub(super) replication: &'a mut Replication,
    pub(super) meta: &'a PeerMeta,
    pub(super) now: Instant,
}

impl Hibernator<'_> {
    pub(super) fn is_leader(&self) -> bool {
        self.role.leader == Some(self.meta.peer.id)
    }

    pub(super) fn leader_peer(&self) -> Option<metapb::Peer> {
        self.meta.region.peers.iter().find(|peer| Some(peer.id) == self.role.leader).copied()
    }

    /// Counts a tick of a peer that is awake, and returns whether it is to hibernate. `has_backlog`: others are queued.
    pub(super) fn tick(&mut self, work: Work, has_backlog: bool) -> bool {
        let (config, last_index) = (&self.ctx.config, self.raft.last_index());
        let entries = std::mem::replace(&mut self.hibernation.last_index, last_index).abs_diff(last_index);
        if entries > CALM_ENTRIES_MAX || work.has_reads || work.has_other {
            self.hibernation.postpone();
        } else if entries > 0 || work.has_proposals {
            self.hibernation.restart_idle_period();
        }
        self.hibernation.calm_ticks = self.hibernation.calm_ticks.saturating_add(1);
        self.hibernation.idle_ticks = self.hibernation.idle_ticks.saturating_add(1);
        let idle_timeouts = self.hibernation.idle_ticks / config.raft.election_ticks;
        self.tick_backoff(work.is_forced);
        // A learner never campaigns, so it would otherwise call a lost leader on every tick.
        let is_call_due = self.hibernation.idle_ticks.is_multiple_of(self.hibernation.backoff_ticks(self.ctx) + 1);
        if self.hibernation.was_asked && is_call_due {
            self.wake_silent_leader();
        }
        if self.role.leader.is_none() && has_backlog && idle_timeouts >= SEARCH_TIMEOUTS {
            self.hibernation.queue();
            false
        } else if config.hibernates && self.is_leader() {
            let offer_ticks = OFFER_TICKS + config.distance_ticks(self.replication.round_trip);
            self.hibernation.is_offering = self.is_calm() && self.hibernation.idle_ticks <= offer_ticks;
            (self.hibernation.is_offering || idle_timeouts >= IDLE_TIMEOUTS) && self.seek_agreement(work)
        } else {
            self.follow_offer(work)
        }
    }

    /// Stops the ticks.
    pub(super) fn fall_asleep(&mut self) {
        assert!(self.is_leader() || self.hibernation.watches.len() == 1, "a sleeping follower watches its leader");
        self.hibernation.state = Wakefulness::Hibernating;
        self.hibernation.unheard_leader = None;
        self.hibernation.watches.shrink_to_fit();
        self.mark_live_followers(&self.ctx.links());
    }

    /// Returns whether this replicated region has had nothing but occasional data writes for an idle period.
    fn is_calm(&self) -> bool {
        self.hibernation.calm_ticks >= IDLE_TIMEOUTS * self.ctx.config.raft.election_ticks
            && self.meta.region.peers.len() > 1
    }

    /// Tells Raft which followers could take over the leadership.
    fn mark_live_followers(&mut self, links: &Links) {
        for watch in &self.hibernation.watches {
            self.raft.set_active(PeerId(watch.peer), watch.is_live(links));
        }
    }

    /// Queues a hibernating peer if the changed `links` require that, or takes it off the queue if they no longer do.
    pub(crate) fn review_links(&mut self, links: &Links) {
        let Hibernation { state, is_queued_for_links, .. } = *self.hibernation;
        if state == Wakefulness::Hibernating || (state == Wakefulness::Queued && is_queued_for_links) {
            let must_wake = self.must_wake_for(links);
            self.hibernation.state = if must_wake { Wakefulness::Queued } else { Wakefulness::Hibernating };
            self.hibernation.is_queued_for_links = must_wake;
        }
    }

    /// Returns whether a sleeping peer must wake up. A leader sleeps through the loss of a minority.
    fn must_wake_for(&mut self, links: &Links) -> bool {
        if !self.is_leader() {
            let is_lost = !self.hibernation.watches.iter().all(|leader| leader.is_live(links));
            return is_lost && !self.ctx.config.is_injected(InjectedBug::HibernationIgnoresLostLeader);
        }
        self.mark_live_followers(links);
        self.hibernation.watches.iter().any(|watch| watch.has_returned(links)) || !self.has_live_quorum(links)
    }

    pub(super) fn has_live_quorum(&self, links: &Links) -> bool {
        let is_live = |id| self.hibernation.watches.iter().any(|watch| watch.peer == id && watch.is_live(links));
        is_quorum(&self.meta.region, |id| id == self.meta.peer.id || is_live(id))
    }

    /// Resumes the ticks of a sleeping peer. Returns whether its leader has been silent for an election timeout.
    pub(super) fn wake(&mut self) -> bool {
        let (links, now) = (self.ctx.links(), self.now);
        let mut silent_ticks = 0;
        if self.is_leader() {
            self.hibernation.credit_beacons(&mut self.replication.contacts, &links, now);
        } else {
            let (leader, heard_at) = (self.hibernation.watches.first().copied(), self.role.leader_seen_at);
            silent_ticks = leader_silence(self.ctx, &links, leader, heard_at);
            self.hibernation.unheard_leader =
                leader.filter(|leader| leader.is_live(&links)).map(|leader| Box::new((leader, heard_at)));
            self.wake_silent_leader();
            if let Some(shard) = leader.and_then(|leader| leader.shard(&links)) {
                // The leader was not missing while its shard was live. A later time only delays votes.
                self.role.leader_seen_at = self.role.leader_seen_at.max(shard.last_seen(now));
            }
        }
        self.raft.handle(RaftInput::Resume { silent_ticks });
        (self.hibernation.state, self.hibernation.woken_at) = (Wakefulness::Awake, now);
        self.hibernation.postpone();
        silent_ticks >= self.ctx.config.raft.election_ticks + self.ctx.config.raft.election_delay_ticks
    }

    /// Makes up for missed ticks if the leader turns out to have been lost when this follower woke. Beacons show a hung
    /// shard as live for an election timeout, which would otherwise start again.
    pub(super) fn review_unheard_leader(&mut self) {
        let Some(&(leader, heard_at)) = self.hibernation.unheard_leader.as_deref() else { return };
        let links = self.ctx.links();
        if !leader.is_live(&links) && self.now >= self.role.no_vote_until {
            self.hibernation.unheard_leader = None;
            self.raft
                .handle(RaftInput::Resume { silent_ticks: leader_silence(self.ctx, &links, Some(leader), heard_at) });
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
