//! Chooses the peer for the next attempt: client-go's replica selector, without labels, proxies and load scores.

use std::rc::Rc;

use proto::metapb;

use super::region_cache::CachedRegion;
use super::store::Store;

/// Attempts at the leader before the followers are tried. Each follower gets one attempt.
const LEADER_ATTEMPTS: u32 = 10;

/// The first target of a request. Peer numbers are taken modulo the number of peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Leader,
    /// Sends a leader request to this peer, like a client with a stale region cache.
    AsLeader(usize),
    ReplicaRead(usize),
    StaleRead(usize),
}

/// One peer, and its state within one request.
pub(super) struct Replica {
    pub(super) peer: metapb::Peer,
    attempts: u32,
    pub(super) is_not_leader: bool,
    /// The peer returned DataIsNotReady for a stale read. It may get a second attempt, as a replica read.
    pub(super) is_data_not_ready: bool,
    /// The peer returned ServerIsBusy, and the sender skipped the backoff to try other peers. The sender must back off
    /// before its next attempt at this peer.
    pub(super) is_busy: bool,
    is_reachable: bool,
}

/// The state of one request in one region.
pub(super) struct Selector {
    pub(super) cached: Rc<CachedRegion>,
    pub(super) route: Route,
    pub(super) replicas: Vec<Replica>,
    attempts: u32,
}

/// The peer index and read mode of an attempt.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) index: usize,
    pub(super) is_replica_read: bool,
    pub(super) is_stale_read: bool,
}

impl Selector {
    pub(super) fn new(cached: Rc<CachedRegion>, route: Route) -> Selector {
        let replica = |peer: &metapb::Peer| Replica {
            peer: *peer,
            attempts: 0,
            is_not_leader: false,
            is_data_not_ready: false,
            is_busy: false,
            is_reachable: true,
        };
        Selector { replicas: cached.region.peers.iter().map(replica).collect(), cached, route, attempts: 0 }
    }

    /// Returns the next target, or `None` if the region must be located again. `store` looks up cached stores.
    pub(super) fn next(&mut self, store: impl Fn(u64) -> Option<Rc<Store>>) -> Option<Target> {
        if self.attempts > 0 && !self.cached.is_valid() && !self.has_untried_leader() {
            return None;
        }
        for replica in &mut self.replicas {
            replica.is_reachable = store(replica.peer.store_id).is_none_or(|store| store.is_reachable());
        }
        let Some(target) = self.choose() else {
            self.cached.invalidate();
            return None;
        };
        self.attempts += 1;
        self.replicas[target.index].attempts += 1;
        Some(target)
    }

    fn choose(&self) -> Option<Target> {
        let (leader, count) = (self.cached.leader.get(), self.replicas.len());
        let plain = |index| Target { index, is_replica_read: false, is_stale_read: false };
        let replica_read = |index| Target { is_replica_read: true, ..plain(index) };
        match (self.route, self.attempts) {
            (Route::AsLeader(number), 0) => Some(plain(number % count)),
            (Route::ReplicaRead(number), 0) => Some(replica_read(number % count)),
            (Route::StaleRead(number), 0) => Some(Target { is_stale_read: true, ..plain(number % count) }),
            (Route::StaleRead(_), 1) if self.is_leader_candidate() && self.replicas[leader].attempts == 0 => {
                Some(plain(leader))
            }
            (Route::ReplicaRead(_) | Route::StaleRead(_), _) => self.any_untried().map(replica_read),
            _ if self.is_leader_candidate() => Some(plain(leader)),
            _ => self.any_untried().map(plain),
        }
    }

    pub(super) fn is_leader_candidate(&self) -> bool {
        let leader = &self.replicas[self.cached.leader.get()];
        leader.is_reachable && leader.attempts < LEADER_ATTEMPTS && !leader.is_not_leader
    }

    /// Returns whether the request is routed to the leader and has not been sent to it yet.
    pub(super) fn has_untried_leader(&self) -> bool {
        self.route == Route::Leader && self.replicas[self.cached.leader.get()].attempts == 0
    }

    fn any_untried(&self) -> Option<usize> {
        let is_candidate = |index: &usize| {
            let replica = &self.replicas[*index];
            replica.is_reachable && replica.attempts <= u32::from(replica.is_data_not_ready)
        };
        let candidates: Vec<usize> = (0..self.replicas.len()).filter(is_candidate).collect();
        let draw = || executor::with_rng(|prng| prng.below(candidates.len() as u64)) as usize;
        (!candidates.is_empty()).then(|| candidates[draw()])
    }

    /// Follows the hint of a NotLeader error. Invalidates the region if the cache lacks that peer.
    pub(super) fn follow(&mut self, leader: &metapb::Peer) {
        let Some(index) = self.replicas.iter().position(|replica| replica.peer.id == leader.id) else {
            return self.cached.invalidate();
        };
        let replica = &mut self.replicas[index];
        if replica.is_reachable {
            replica.attempts = replica.attempts.min(LEADER_ATTEMPTS - 1);
            replica.is_not_leader = false;
            self.cached.leader.set(index);
            self.route = Route::Leader;
        }
    }
}
