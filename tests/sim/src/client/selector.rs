//! Which peer of a region gets the next attempt: client-go's replica selector, without labels, proxies and load scores.

use std::rc::Rc;

use proto::metapb;

use super::region_cache::CachedRegion;
use super::store::Store;

/// Attempts at a leader before its followers are tried. Each of them gets one.
const LEADER_ATTEMPTS: u32 = 10;

/// Where a request goes first. A peer's number counts modulo the number of peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Leader,
    /// To this peer, as a client does that takes it for the leader.
    AsLeader(usize),
    ReplicaRead(usize),
    StaleRead(usize),
}

/// One peer, and what a request has learned of it.
pub(super) struct Replica {
    pub(super) peer: metapb::Peer,
    attempts: u32,
    pub(super) is_not_leader: bool,
    pub(super) has_no_data_yet: bool,
    /// It was busy, and the request went on without a wait. The wait is due before the next attempt here.
    pub(super) is_busy: bool,
    is_reachable: bool,
}

/// The state of one request in one region.
pub(super) struct Selector {
    pub(super) place: Rc<CachedRegion>,
    pub(super) route: Route,
    pub(super) replicas: Vec<Replica>,
    attempts: u32,
}

/// An attempt's peer, by its index, and how it is asked.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) at: usize,
    pub(super) is_replica_read: bool,
    pub(super) is_stale_read: bool,
}

impl Selector {
    pub(super) fn new(place: Rc<CachedRegion>, route: Route) -> Selector {
        let replica = |peer: &metapb::Peer| Replica {
            peer: *peer,
            attempts: 0,
            is_not_leader: false,
            has_no_data_yet: false,
            is_busy: false,
            is_reachable: true,
        };
        Selector { replicas: place.region.peers.iter().map(replica).collect(), place, route, attempts: 0 }
    }

    /// The next target, or `None` if the region must be located again. `store` finds the stores that the client knows.
    pub(super) fn next(&mut self, store: impl Fn(u64) -> Option<Rc<Store>>) -> Option<Target> {
        if self.attempts > 0 && !self.place.is_valid() && !self.has_untried_leader() {
            return None;
        }
        for replica in &mut self.replicas {
            replica.is_reachable = store(replica.peer.store_id).is_none_or(|store| store.is_reachable());
        }
        let Some(target) = self.choose() else {
            self.place.invalidate();
            return None;
        };
        self.attempts += 1;
        self.replicas[target.at].attempts += 1;
        Some(target)
    }

    fn choose(&self) -> Option<Target> {
        let (leader, count) = (self.place.leader.get(), self.replicas.len());
        let plain = |at| Target { at, is_replica_read: false, is_stale_read: false };
        let replica_read = |at| Target { is_replica_read: true, ..plain(at) };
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
        let leader = &self.replicas[self.place.leader.get()];
        leader.is_reachable && leader.attempts < LEADER_ATTEMPTS && !leader.is_not_leader
    }

    /// Whether the request is for the leader now, and has not been there.
    pub(super) fn has_untried_leader(&self) -> bool {
        self.route == Route::Leader && self.replicas[self.place.leader.get()].attempts == 0
    }

    fn any_untried(&self) -> Option<usize> {
        let is_candidate = |at: &usize| {
            let replica = &self.replicas[*at];
            replica.is_reachable && replica.attempts <= u32::from(replica.has_no_data_yet)
        };
        let candidates: Vec<usize> = (0..self.replicas.len()).filter(is_candidate).collect();
        let draw = || executor::with_rng(|prng| prng.below(candidates.len() as u64)) as usize;
        (!candidates.is_empty()).then(|| candidates[draw()])
    }

    /// Follows the hint of a NotLeader error. A peer that the cache lacks invalidates the region.
    pub(super) fn follow(&mut self, leader: &metapb::Peer) {
        let Some(at) = self.replicas.iter().position(|replica| replica.peer.id == leader.id) else {
            return self.place.invalidate();
        };
        let replica = &mut self.replicas[at];
        if replica.is_reachable {
            replica.attempts = replica.attempts.min(LEADER_ATTEMPTS - 1);
            replica.is_not_leader = false;
            self.place.leader.set(at);
            self.route = Route::Leader;
        }
    }
}
