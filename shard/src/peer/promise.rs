//! A follower's [promise](crate::beacon::promises) to its leader, and the lease that a quorum of them supports.
//!
//! A follower promises when it gets a heartbeat, and keeps the promise while it hibernates. It withdraws it by itself
//! when it is awake and misses heartbeats, so no election depends on a message from the old leader.

use base::{Instant, StoreId, UnixTime};
use executor::Clocks;
use proto::metapb;

use crate::beacon::PromiseRecord;
use crate::beacon::cluster_time::LeaseTime;
use crate::context::ShardContext;
use crate::peer::agreement::ticks_skipped_by;
use crate::peer::force::Force;
use crate::peer::lease::no_vote_period;
use crate::peer::state::RoleState;
use crate::peer::state::{PeerState, Phase};
use crate::types::InjectedBug;

impl PeerState {
    /// Promises to elect no successor to the current leader, which runs on `shard` of `store`.
    pub(super) fn promise(&mut self, ctx: &ShardContext, store: StoreId, shard: u32) {
        let links = ctx.links.borrow();
        let Some(promises) = links.promises(store).filter(|_| self.may_promise()) else { return };
        let record =
            PromiseRecord { region: self.meta.region.id, peer: self.meta.peer.id, term: self.raft.term(), shard };
        if !self.role.promise.as_ref().is_some_and(|promise| promise.record == record && promises.holds(promise)) {
            self.withdraw_promise(ctx);
            self.role.promise = (!promises.is_backlogged()).then(|| Box::new(promises.give(record)));
        }
    }

    pub(super) fn may_promise(&self) -> bool {
        self.phase == Phase::Serving && self.force == Force::Off && !self.removal.pending_remove
    }

    /// Withdraws the promise if its leader is deposed, or has been silent for half of an election timeout.
    pub(crate) fn review_promise(&mut self, ctx: &ShardContext) {
        let Some(promise) = &self.role.promise else { return };
        let term = promise.record.term;
        let is_overdue = |skipped: u32| {
            2 * executor::now().since(self.role.leader_seen_at) >= ctx.config.election_timeout() * (1 + skipped)
        };
        let is_silent = 2 * self.raft.silent_ticks() >= ctx.config.raft.election_ticks
            && Some(ticks_skipped_by(self.leader_peer(), ctx)).filter(|skipped| *skipped > 0).is_none_or(is_overdue);
        if is_silent && self.hibernation.was_asked {
            self.hibernator(ctx, executor::now()).wake_leader();
        }
        if is_silent || term != self.raft.term() || self.raft.leader().is_none() || !self.may_promise() {
            self.withdraw_promise(ctx);
        }
    }

    /// Withdraws the promise, and counts its last renewal as a heartbeat.
    pub(crate) fn withdraw_promise(&mut self, ctx: &ShardContext) {
        let Some(mut promise) = self.role.promise.take() else { return };
        if ctx.config.is_injected(InjectedBug::WithdrawalNotSent) {
            promise.record.region = 0;
        }
        let is_ignored = [InjectedBug::WithdrawalIgnoresLease, InjectedBug::WokenPeerVotesAtOnce]
            .into_iter()
            .any(|bug| ctx.config.is_injected(bug));
        let Some(renewed_at) = promise.withdraw().filter(|_| !is_ignored) else { return };
        self.role.leader_seen_at = self.role.leader_seen_at.max(renewed_at);
        self.role.no_vote_until = self.role.no_vote_until.max(renewed_at + no_vote_period(&ctx.config));
        self.raft.limit_silent_ticks(ctx.config.ticks_in(executor::now().since(renewed_at)).saturating_add(1));
    }

    /// Returns the latest time from which the promises of a quorum support this leader's lease.
    pub(super) fn promised_since(&self, ctx: &ShardContext) -> Option<LeaseTime> {
        let (links, region, own) = (ctx.links.borrow(), &self.meta.region, self.meta.peer.id);
        let start_of = |peer: &metapb::Peer| {
            let record = PromiseRecord { region: region.id, peer: peer.id, term: self.role.term, shard: ctx.id.0 };
            let store = StoreId(peer.store_id);
            let mut start = links.promises(store)?.lease_start(record)?;
            if ctx.config.is_injected(InjectedBug::PromiseStartsAtResponse) {
                let delay =
                    executor::clocks().boottime.since(start.clocks.boottime).saturating_sub(links.silence(store)?);
                let Clocks { boottime, monotonic_raw, wall } = start.clocks;
                let wall = UnixTime(wall.0 + delay.as_nanos() as u64);
                let clocks = Clocks { boottime: boottime + delay, monotonic_raw: monotonic_raw + delay, wall };
                start = LeaseTime { clocks, pd_ms: start.pd_ms_after(delay) };
            }
            Some((peer.id, start))
        };
        let starts: Vec<(u64, LeaseTime)> = region.peers.iter().filter_map(start_of).collect();
        let has_quorum = |start: &LeaseTime| {
            let supports =
                |id| starts.iter().any(|(peer, since)| *peer == id && since.clocks.boottime >= start.clocks.boottime);
            super::is_quorum(region, |id| id == own || supports(id))
                || ctx.config.is_injected(InjectedBug::PromisesWithoutQuorum)
        };
        starts.iter().map(|(_, start)| *start).filter(has_quorum).max_by_key(|start| start.clocks.boottime)
    }
}

impl RoleState {
    /// Returns whether no lease can rest on this peer's promise, or on its responses before a migration.
    pub(crate) fn may_vote(&self, now: Instant) -> bool {
        self.promise.is_none() && now >= self.no_vote_until
    }
}
