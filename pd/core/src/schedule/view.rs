//! The read-only view of stores and regions on which scheduling decisions are based.

use super::config::ScheduleConfig;
use super::fit::{Fit, Layout};
use super::labels::RegionLabels;
use super::rules::PlacementRules;
use crate::region_tree::{Region, RegionTree};
use base::Instant;
use proto::metapb::{Peer, PeerRole, StoreState};
use std::collections::BTreeMap;
use std::time::Duration;

/// A store without a heartbeat for this long gets no new peers, and its peers count as unhealthy.
pub const DISCONNECTED_AFTER: Duration = Duration::from_secs(20);
/// A store with at least this slow score is slow (1 is healthy, 100 the worst).
const SLOW_SCORE: u64 = 80;

/// One store, according to its metadata and heartbeats.
#[derive(Clone, Debug, Default)]
pub struct StoreView {
    /// The store id.
    pub id: u64,
    /// Up, offline or tombstone.
    pub state: StoreState,
    /// Time of the last heartbeat or registration, or the start of this PD leader's term if there was none since.
    pub last_heartbeat: Instant,
    /// How long the store had already been silent when this PD leader's term started; zero after its first contact.
    pub silent_before: Duration,
    /// Whether the store has sent a heartbeat in this PD leader's term.
    pub has_reported: bool,
    /// The labels, with lower-case keys.
    pub labels: BTreeMap<String, String>,
    /// Capacity in bytes; 0 if unknown.
    pub capacity: u64,
    /// Free space in bytes.
    pub available: u64,
    /// The largest of its counts of sending, receiving and applying snapshots.
    pub snapshots: u64,
    /// Whether the store reports that it is overloaded or about to stop.
    pub is_busy: bool,
    /// The slow score that the store reports.
    pub slow_score: u64,
}

impl StoreView {
    /// Returns whether the store is neither offline nor a tombstone.
    pub fn is_up(&self) -> bool {
        self.state == StoreState::Up
    }

    /// Returns whether the store has sent a heartbeat recently.
    pub fn is_connected(&self, now: Instant) -> bool {
        self.has_reported && self.state != StoreState::Tombstone && now.since(self.last_heartbeat) < DISCONNECTED_AFTER
    }

    /// Returns whether the store has been silent long enough for its replicas to be replaced.
    pub fn is_down(&self, now: Instant, config: &ScheduleConfig) -> bool {
        now.since(self.last_heartbeat) + self.silent_before >= config.max_store_down_time.max(DISCONNECTED_AFTER)
    }

    /// Returns the value of a label, or an empty string.
    pub fn label(&self, key: &str) -> &str {
        let is_lower_case = key.bytes().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase());
        let value = if is_lower_case { self.labels.get(key) } else { self.labels.get(&key.to_lowercase()) };
        value.map_or("", String::as_str)
    }

    /// Returns whether this is a TiKV store. Columnar engines get their replicas by other means.
    pub fn is_tikv(&self) -> bool {
        matches!(self.label("engine"), "" | "tikv")
    }

    /// Returns whether the store is too full for a new peer.
    pub fn is_low_on_space(&self, config: &ScheduleConfig) -> bool {
        self.capacity > 0 && (self.available as f64) < self.capacity as f64 * (1.0 - config.low_space_ratio)
    }

    /// Returns whether the store reports that it is slow.
    pub fn is_slow(&self) -> bool {
        self.slow_score >= SLOW_SCORE
    }
}

/// A borrowed view of the cluster at one instant.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Cluster<'a> {
    pub now: Instant,
    pub config: &'a ScheduleConfig,
    /// Every store, tombstones included.
    pub stores: &'a BTreeMap<u64, StoreView>,
    pub labels: &'a RegionLabels,
    pub rules: &'a PlacementRules,
    pub region_tree: &'a RegionTree,
}

impl<'a> Cluster<'a> {
    /// Returns the number of TiKV stores whose state is Up and that have not been silent for `max-store-down-time`.
    pub fn live_stores(&self) -> usize {
        let live = |store: &&StoreView| store.is_up() && store.is_tikv() && !store.is_down(self.now, self.config);
        self.stores.values().filter(live).count()
    }

    /// Returns whether there are at least `max-replicas` live stores. Otherwise the default rule places no peers.
    pub fn has_stores_for_replicas(&self) -> bool {
        self.live_stores() as u64 >= self.config.max_replicas
    }

    /// Returns whether a peer's store is connected and the leader does not report the peer as down.
    pub fn is_reachable(&self, region: &Region, peer: &Peer) -> bool {
        let connected = self.stores.get(&peer.store_id).is_some_and(|store| store.is_connected(self.now));
        connected && !region.down_peers.iter().any(|down| down.peer.is_some_and(|down| down.id == peer.id))
    }

    /// Returns whether `peer` is reachable and not pending.
    pub fn is_healthy(&self, region: &Region, peer: &Peer) -> bool {
        self.is_reachable(region, peer) && !is_pending(region, peer.id)
    }

    /// Returns whether more than half of `voters` are healthy.
    pub fn has_quorum(&self, region: &Region, voters: &[Peer]) -> bool {
        let healthy = voters.iter().filter(|peer| self.is_healthy(region, peer)).count();
        healthy * 2 > voters.len()
    }

    /// Returns whether a store has an evict-leader scheduler.
    pub fn is_evicted(&self, store: u64) -> bool {
        self.config.schedulers.evict_leader.contains(&store)
    }

    /// Returns the best assignment of a region's peers to its rules.
    pub fn fit(&self, region: &Region) -> Fit<'a> {
        Layout::of(self, region).fit()
    }

    /// Returns the region with `id`.
    pub fn region(&self, id: u64) -> Option<&'a Region> {
        self.region_tree.by_id(id).map(std::rc::Rc::as_ref)
    }
}

/// Returns the voters; in a joint configuration, those of the incoming one.
pub fn voters(region: &Region) -> Vec<Peer> {
    let votes = |peer: &&Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter);
    region.meta.peers.iter().filter(votes).copied().collect()
}

/// Returns whether the region is in a joint configuration.
pub fn is_joint(region: &Region) -> bool {
    region.meta.peers.iter().any(|peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter))
}

/// Returns whether a peer is waiting for a snapshot.
pub fn is_pending(region: &Region, peer: u64) -> bool {
    region.pending_peers.iter().any(|pending| pending.id == peer)
}

/// Returns the region's peer on `store`.
pub fn peer_on(region: &Region, store: u64) -> Option<&Peer> {
    region.meta.peers.iter().find(|peer| peer.store_id == store)
}

/// Returns whether `peer` is the leader.
pub fn is_leader_peer(region: &Region, peer: &Peer) -> bool {
    region.leader.is_some_and(|leader| leader.id == peer.id)
}
