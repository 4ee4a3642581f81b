//! Keeps an idle region quiet while one of its peers is cut off from the leader.
//!
//! That peer campaigns for as long as the fault lasts. Its first pre-vote wakes the other followers, because beacons show
//! only that the leader's shard runs, not that the leader still leads. If the region hibernates again, the leader has
//! proved that it does, and the followers ignore further pre-votes. The candidate sends them less and less often.
//!
//! Both rules only delay elections, which is always safe.
//!
//! A learner never campaigns, and remembers its leader. Its calls, probes, repeated ReadIndex requests and requests for a
//! fence back off too.
//! If it has missed an election, it calls a follower, which treats those calls like pre-votes.

use base::{Instant, StoreId};
use proto::metapb::RegionEpoch;

use crate::context::ShardContext;
use crate::peer::hibernation::{Hibernation, Hibernator, Wakefulness};
use crate::types::InjectedBug;

/// A peer backs off after this many election timeouts without any message.
const PROMPT_TIMEOUTS: u32 = 4;
/// The longest backoff, in election timeouts.
const BACKOFF_TIMEOUTS_MAX: u32 = 8;
/// A pre-vote within this many election timeouts of the last one is a repetition. A candidate may be queued in between.
const REPETITION_TIMEOUTS: u32 = 60;

/// What a peer knows about failing campaigns, since its term or leader last changed.
#[derive(Default)]
pub(super) struct CutOff {
    /// Until then a pre-vote or a call from another peer is a repetition.
    repeats_until: Instant,
    /// Ticks without a message, during which the number of `lost_peers` has not changed.
    silent_ticks: u32,
    lost_peers: u32,
}

/// A merge target's requests for a fence, none of which has had an effect.
#[derive(Default)]
pub(crate) struct FenceRequests {
    /// The target's epoch and term at those requests.
    sent_in: (RegionEpoch, u64),
    pause_ticks: u32,
    next: Instant,
}

impl FenceRequests {
    /// Returns whether this merge target may ask its leader for a fence now. Each request doubles the pause, whatever
    /// beacons show: a target that sleeps through an election asks a live peer that no longer leads.
    pub(crate) fn take(&mut self, ctx: &ShardContext, sent_in: (RegionEpoch, u64), now: Instant) -> bool {
        if self.sent_in != sent_in {
            *self = FenceRequests { sent_in, ..Default::default() };
        }
        if now < self.next {
            return false;
        }
        self.pause_ticks = (2 * self.pause_ticks + 1).min(BACKOFF_TIMEOUTS_MAX * ctx.config.raft.election_ticks);
        self.next = now + self.pause_ticks * ctx.config.tick;
        true
    }
}

impl Hibernation {
    /// Ends the backoff, because a message has arrived.
    pub(crate) fn end_backoff(&mut self) {
        self.cut_off.silent_ticks = 0;
    }

    /// Returns the ticks by which the next campaign, call, probe or repetition of a request is delayed.
    pub(crate) fn backoff_ticks(&self, ctx: &ShardContext) -> u32 {
        let timeout = ctx.config.raft.election_ticks;
        (self.cut_off.silent_ticks.saturating_sub(PROMPT_TIMEOUTS * timeout) / 2).min(BACKOFF_TIMEOUTS_MAX * timeout)
    }
}

impl Hibernator<'_> {
    /// Records a pre-vote request for `term`, or a call to wake up. Returns whether this peer drops it without waking.
    pub(crate) fn sleeps_through(&mut self, from: u64, term: u64) -> bool {
        let until = self.now + REPETITION_TIMEOUTS * self.ctx.config.election_timeout();
        let is_repeated = self.now < std::mem::replace(&mut self.hibernation.cut_off.repeats_until, until);
        is_repeated
            && self.hibernation.state == Wakefulness::Hibernating
            && !self.is_leader()
            && term <= self.raft.term().saturating_add(1)
            && self
                .hibernation
                .watches
                .first()
                .is_some_and(|leader| leader.peer != from && leader.is_live(&self.ctx.links()))
            && !self.ctx.config.is_injected(InjectedBug::PreVotesWakeFollowers)
    }

    /// Counts a tick. The backoff grows only while beacons explain the silence, and ends when a store is lost or returns.
    pub(super) fn tick_backoff(&mut self, is_forced: bool) {
        let CutOff { silent_ticks, lost_peers, .. } = &mut self.hibernation.cut_off;
        *silent_ticks = silent_ticks.saturating_add(1);
        if *silent_ticks >= self.ctx.config.raft.election_ticks {
            let (links, stores) = (self.ctx.links(), self.meta.region.peers.iter().map(|peer| StoreId(peer.store_id)));
            let lost = stores.filter(|store| links.has_sent_beacon(*store) && !links.is_healthy(*store)).count() as u32;
            if std::mem::replace(lost_peers, lost) != lost || lost == 0 || is_forced || self.raft.is_leader() {
                *silent_ticks = 0;
            }
        }
    }
}
