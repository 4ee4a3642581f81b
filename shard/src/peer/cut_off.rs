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
use raftstore::epoch::epoch_of;

use crate::context::ShardContext;
use crate::peer::force::Force;
use crate::peer::hibernation::Wakefulness;
use crate::peer::state::PeerState;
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

impl PeerState {
    /// Records a pre-vote request for `term`, or a call to wake up. Returns whether this peer drops it without waking.
    pub(crate) fn sleeps_through(&mut self, ctx: &ShardContext, from: u64, term: u64) -> bool {
        let now = executor::now();
        let until = now + REPETITION_TIMEOUTS * ctx.config.election_timeout();
        let is_repeated = now < std::mem::replace(&mut self.hibernation.cut_off.repeats_until, until);
        is_repeated
            && self.hibernation.state == Wakefulness::Hibernating
            && !self.is_leader()
            && term <= self.raft.term().saturating_add(1)
            && self
                .hibernation
                .watches
                .first()
                .is_some_and(|leader| leader.peer != from && leader.is_live(&ctx.links()))
            && !ctx.config.is_injected(InjectedBug::PreVotesWakeFollowers)
    }

    /// Ends the backoff, because a message has arrived.
    pub(crate) fn end_backoff(&mut self) {
        self.hibernation.cut_off.silent_ticks = 0;
    }

    /// Counts a tick. The backoff grows only while beacons explain the silence, and ends when a store is lost or returns.
    pub(super) fn tick_backoff(&mut self, ctx: &ShardContext) {
        let CutOff { silent_ticks, lost_peers, .. } = &mut self.hibernation.cut_off;
        *silent_ticks = silent_ticks.saturating_add(1);
        if *silent_ticks >= ctx.config.raft.election_ticks {
            let (links, stores) = (ctx.links(), self.meta.region.peers.iter().map(|peer| StoreId(peer.store_id)));
            let lost = stores.filter(|store| links.has_sent_beacon(*store) && !links.is_healthy(*store)).count() as u32;
            if std::mem::replace(lost_peers, lost) != lost
                || lost == 0
                || self.force != Force::Off
                || self.raft.is_leader()
            {
                *silent_ticks = 0;
            }
        }
    }

    /// Returns whether this merge target may ask its leader for a fence now. Each request doubles the pause, whatever
    /// beacons show: a target that sleeps through an election asks a live peer that no longer leads.
    pub(crate) fn take_fence_request(&mut self, ctx: &ShardContext) -> bool {
        let (now, sent_in) = (executor::now(), (epoch_of(&self.meta.region), self.raft.term()));
        let requests = &mut self.merging.fence_requests;
        if requests.sent_in != sent_in {
            *requests = FenceRequests { sent_in, ..Default::default() };
        }
        if now < requests.next {
            return false;
        }
        requests.pause_ticks =
            (2 * requests.pause_ticks + 1).min(BACKOFF_TIMEOUTS_MAX * ctx.config.raft.election_ticks);
        requests.next = now + requests.pause_ticks * ctx.config.tick;
        true
    }

    /// Returns the ticks by which the next campaign, call, probe or repetition of a request is delayed.
    pub(crate) fn backoff_ticks(&self, ctx: &ShardContext) -> u32 {
        let timeout = ctx.config.raft.election_ticks;
        (self.hibernation.cut_off.silent_ticks.saturating_sub(PROMPT_TIMEOUTS * timeout) / 2)
            .min(BACKOFF_TIMEOUTS_MAX * timeout)
    }
}
