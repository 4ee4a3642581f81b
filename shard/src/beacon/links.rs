//! What a node knows about the other stores from their beacons: which shards are live, and the round trip.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Instant, StoreId};
use proto::{disk_usage, metapb};
use raftstore::RoundTrip;

use crate::beacon::cluster_time::ClockOffset;
use crate::beacon::log_latency::is_much_slower;
use crate::beacon::promises::Promises;

/// A shard that has missed at most this many beacons counts as heard just now.
const RECENT_ROUNDS: u32 = 2;

/// A period in which hibernating peers can rely on a remote shard. A restart starts the next one. So does the end of a
/// hang or a partition, if a region on both stores changed its membership meanwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Session {
    /// Identifies the store's process.
    pub(crate) incarnation: u64,
    pub(super) number: u32,
}

/// A shard of another store.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RemoteShard {
    pub(crate) session: Session,
    /// The shard's last epoch in a beacon.
    pub(super) epoch: u32,
    /// The count of membership changes in the last beacon that showed the shard running.
    pub(super) membership_changes: u32,
    /// Rounds since a beacon last showed the shard running.
    pub(crate) silent_rounds: u32,
    pub(crate) is_live: bool,
    pub(super) seen_at: Instant,
}

impl RemoteShard {
    /// Returns when the shard was last known to run.
    pub(crate) fn last_seen(&self, now: Instant) -> Instant {
        if self.is_live && self.silent_rounds <= RECENT_ROUNDS { now } else { self.seen_at }
    }
}

/// A longer round trip is a stall, which should prolong no wait.
const LONGEST_ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

/// The state of the link to one store.
#[derive(Clone, Debug, Default)]
pub(super) struct Link {
    /// Identifies the store's process; 0 before its first beacon.
    pub(super) incarnation: u64,
    /// The send time in the store's last beacon, on its clock.
    pub(super) sent_nanos: u64,
    pub(super) received_at: Instant,
    /// Rounds since that beacon.
    pub(super) silent_rounds: u32,
    pub(super) round_trip: RoundTrip,
    /// The last sample of that, which includes the time in queues.
    pub(super) last_round_trip: Duration,
    /// The most ticks that the store's awake peers skip between two of their own.
    pub(super) skipped_ticks: u32,
    pub(super) disk_usage: disk_usage::DiskUsage,
    /// Counts the conf changes and merges that this node has applied in regions with a peer on the store.
    pub(super) membership_changes: u32,
    /// Indexed by shard id.
    pub(super) shards: Vec<RemoteShard>,
    /// How many of them the store still has.
    pub(super) shard_count: usize,
    pub(super) promises: Promises,
    /// The typical duration of the store's log writes, if it has had enough of them.
    pub(super) log_latency: Option<Duration>,
    pub(super) lacks_pd: Option<bool>,
    /// The store's wall clock, if its last beacon had it.
    pub(super) clock: Option<ClockOffset>,
}

/// The links to all known stores.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    /// Changes whenever a shard is lost, returns or starts a session, or a store's disk usage changes.
    pub(crate) generation: u64,
    pub(super) stores: BTreeMap<StoreId, Link>,
    /// The typical duration of this node's log writes.
    pub(super) log_latency: Option<Duration>,
}

impl Links {
    /// Returns whether the node shares no region with another store.
    pub(crate) fn is_empty(&self) -> bool {
        self.stores.is_empty()
    }

    /// Returns the time since the last beacon from `store`.
    pub(crate) fn silence(&self, store: StoreId) -> Option<Duration> {
        self.stores.get(&store).map(|link| executor::now().since(link.received_at))
    }

    pub(crate) fn shard(&self, store: StoreId, shard: u32) -> Option<&RemoteShard> {
        self.stores.get(&store)?.shards.get(shard as usize)
    }

    pub(crate) fn promises(&self, store: StoreId) -> Option<&Promises> {
        self.stores.get(&store).map(|link| &link.promises)
    }

    /// Returns whether any shard of `store` is live. That is never so for a release without beacons.
    pub(crate) fn is_reachable(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|link| link.shards.iter().any(|shard| shard.is_live))
    }

    /// Returns whether a beacon of `store` has arrived since this node started.
    pub(crate) fn has_sent_beacon(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|link| link.incarnation != 0)
    }

    /// Returns whether all shards of `store` are live.
    pub(crate) fn is_healthy(&self, store: StoreId) -> bool {
        let are_live = |link: &Link| link.shards.iter().take(link.shard_count).all(|shard| shard.is_live);
        self.is_reachable(store) && are_live(&self.stores[&store])
    }

    /// Returns the ids of the stores that are not [healthy](Links::is_healthy).
    pub(crate) fn unhealthy_stores(&self) -> Vec<u64> {
        self.stores.keys().filter(|store| !self.is_healthy(**store)).map(|store| store.0).collect()
    }

    /// Returns whether a store has reported a membership change since `earlier`.
    pub(crate) fn has_membership_changed(&self, earlier: &Links) -> bool {
        let counts = |links: &Links| -> Vec<u32> {
            links.stores.values().flat_map(|link| &link.shards).map(|shard| shard.membership_changes).collect()
        };
        counts(self) != counts(earlier)
    }

    /// Returns the most ticks that a peer on `store` skips between two of its own; 0 unless all its shards are live.
    pub(crate) fn skipped_ticks(&self, store: StoreId) -> u32 {
        let link = self.stores.get(&store).filter(|link| link.skipped_ticks > 0 && self.is_healthy(store));
        link.map_or(0, |link| link.skipped_ticks)
    }

    /// Returns the longest measured round trip to the stores of `region`.
    pub(crate) fn round_trip(&self, region: &metapb::Region) -> Duration {
        let links = region.peers.iter().filter_map(|peer| self.stores.get(&StoreId(peer.store_id)));
        links.map(|link| link.round_trip.estimate()).max().unwrap_or_default()
    }

    /// Returns the longest current round trip to a reachable store.
    pub(super) fn longest_round_trip(&self) -> Duration {
        let reachable = self.stores.iter().filter(|(store, _)| self.is_reachable(**store));
        reachable.map(|(_, link)| link.last_round_trip).max().unwrap_or_default().min(LONGEST_ROUND_TRIP_MAX)
    }

    /// Returns the round trip within which a quorum of `region` responds.
    pub(crate) fn quorum_round_trip(&self, region: &metapb::Region) -> Duration {
        let to = |peer: &metapb::Peer| {
            self.stores.get(&StoreId(peer.store_id)).map(|link| link.round_trip.estimate()).unwrap_or_default()
        };
        let suffices = |limit: &Duration| raftstore::membership::has_quorum(region, |peer| to(peer) <= *limit);
        region.peers.iter().map(to).filter(suffices).min().unwrap_or_default()
    }

    /// Returns whether the log of `store` is much faster than this node's; `None` if that is unknown.
    pub(crate) fn has_faster_log(&self, store: StoreId) -> Option<bool> {
        let (own, other) = (self.log_latency?, self.stores.get(&store)?.log_latency?);
        self.is_reachable(store).then(|| is_much_slower(own, other))
    }

    /// Returns whether `store` reports that it gets no timestamps from PD; `None` for an older release.
    pub(crate) fn lacks_pd(&self, store: StoreId) -> Option<bool> {
        self.stores.get(&store)?.lacks_pd
    }

    /// Returns whether most other stores have a much faster log.
    pub(super) fn is_log_slow(&self) -> bool {
        let compared = self.stores.keys().filter_map(|store| self.has_faster_log(*store));
        2 * compared.clone().filter(|is_faster| *is_faster).count() > compared.count()
    }

    /// Returns the disk usage of each store that has sent a beacon.
    pub(crate) fn disk_usages(&self) -> impl Iterator<Item = (StoreId, disk_usage::DiskUsage)> {
        self.stores.iter().filter(|(_, link)| link.incarnation != 0).map(|(store, link)| (*store, link.disk_usage))
    }
}

#[cfg(test)]
impl Links {
    /// Gives `store` one shard, whose beacons have stopped unless it `is_live`.
    pub(crate) fn set_store(&mut self, store: StoreId, incarnation: u64, is_live: bool) {
        let (session, silent_rounds) = (Session { incarnation, number: 0 }, if is_live { 0 } else { u32::MAX });
        let shards = vec![RemoteShard { session, silent_rounds, is_live, ..RemoteShard::default() }];
        self.stores.insert(store, Link { incarnation, shards, shard_count: 1, ..Link::default() });
    }
}
