//! Counts the unhealthy regions in the background, so that a scrape only reads the totals.

use super::LeaderState;
use super::checks::CHECKS;
use crate::health::{RegionFacts, RegionFault};
use pd_client::Difference;
use pd_core::region_tree::Region;
use pd_core::schedule::DISCONNECTED_AFTER;
use proto::metapb::StoreState;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// How often the stores are checked. A change among the connected ones starts a count at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Otherwise the pause between two counts is this long per region: 50 s for a million.
const PAUSE_PER_REGION: Duration = Duration::from_micros(50);
/// Regions counted between two yields to other tasks.
const BATCH: usize = 64;
/// A region without a heartbeat for this long has no leader. Leaders report every minute by default.
const LEADERLESS_AFTER_S: u64 = 300;
/// Differences between replicas that the metrics and the console name.
const DIFFERENCES_MAX: usize = 100;

/// The numbers of unhealthy regions. A region can count in several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegionHealth {
    /// All regions that were checked.
    pub(crate) checked: u64,
    /// Regions whose reachable voters form no quorum.
    pub(crate) unavailable: u64,
    /// Regions with fewer reachable, caught-up voters or peers than their placement rules ask for.
    pub(crate) under_replicated: u64,
    /// Regions without a leader that is known, connected and reporting.
    pub(crate) leaderless: u64,
    /// Regions whose worst fault is each of [`RegionFault::ALL`].
    pub(crate) by_worst_fault: [usize; RegionFault::ALL.len()],
    /// Key ranges without a region.
    pub(crate) holes: usize,
    /// Regions that meet each of [`CHECKS`].
    pub(crate) by_check: [u64; CHECKS.len()],
}

impl RegionHealth {
    /// Counts a region whose rules ask for `wanted` voters and peers.
    fn add(
        &mut self,
        region: &Region,
        wanted: (usize, usize),
        kept_stores: &[u64],
        connected: &BTreeSet<u64>,
        now_s: u64,
    ) {
        let facts = RegionFacts {
            peers: &region.meta.peers,
            leader: region.leader.filter(|_| !is_silent(region, now_s)),
            down_peers: &region.down_peers,
            pending_peers: &region.pending_peers,
            kept_stores,
            is_in_flashback: region.meta.is_in_flashback,
            wanted,
        };
        let faults @ [unavailable, leaderless, _, under_replicated] =
            RegionFault::ALL.map(|fault| facts.has(fault, connected));
        self.checked += 1;
        self.unavailable += u64::from(unavailable);
        self.under_replicated += u64::from(under_replicated);
        self.leaderless += u64::from(leaderless);
        if let Some(worst) = faults.iter().position(|has_fault| *has_fault) {
            self.by_worst_fault[worst] += 1;
        }
    }
}

/// Returns whether the leader that PD knows has stopped reporting the region.
pub(crate) fn is_silent(region: &Region, now_s: u64) -> bool {
    region.leader.is_some() && now_s.saturating_sub(region.reported_s) >= LEADERLESS_AFTER_S
}

/// Keeps [`super::Regions::health`] current until the term ends.
pub(crate) async fn watch_region_health(leader_state: Rc<LeaderState>) {
    let (mut counted_with, mut due) = (BTreeSet::new(), executor::now());
    loop {
        let connected = connected_stores(&leader_state);
        if connected != counted_with || executor::now() >= due {
            leader_state.regions.health.set(Some(count_regions(&leader_state, &connected).await));
            let regions = u32::try_from(leader_state.regions.tree().len()).unwrap_or(u32::MAX);
            (counted_with, due) = (connected, executor::now() + PAUSE_PER_REGION * regions);
        }
        executor::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the first of the differences between replicas that the nodes have recorded.
pub(crate) fn differences(leader_state: &LeaderState) -> Vec<Difference> {
    let state = leader_state.peek();
    let records = state.space().prefix(Difference::PREFIX.as_bytes()).take(DIFFERENCES_MAX);
    records.filter_map(|(_, record)| Difference::decode(&record.value)).collect()
}

/// Returns the stores that are not known to be silent. A new leader gives them time to report.
fn connected_stores(leader_state: &LeaderState) -> BTreeSet<u64> {
    let stores = leader_state.peek().stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
    stores.map(|store| store.id).filter(|id| leader_state.stores.silence(*id) < DISCONNECTED_AFTER).collect()
}

async fn count_regions(leader_state: &LeaderState, connected: &BTreeSet<u64>) -> RegionHealth {
    let (mut health, mut cursor) = (RegionHealth::default(), 0);
    health.holes += usize::from(leader_state.regions.tree().by_key(b"").is_none());
    while let Some(last) = count_batch(leader_state, cursor, connected, &mut health) {
        cursor = last;
        executor::yield_now().await;
    }
    health
}

/// Counts the next regions with an id above `cursor`. Returns the last id, or `None` if there is no such region.
fn count_batch(
    leader_state: &LeaderState,
    cursor: u64,
    connected: &BTreeSet<u64>,
    health: &mut RegionHealth,
) -> Option<u64> {
    let (scheduler, region_tree) = (leader_state.scheduler(), leader_state.regions.tree());
    let (now_s, mut last) = (executor::unix_time().seconds(), None);
    for region in region_tree.after_id(cursor).take(BATCH) {
        let wanted = scheduler.rules().wanted(region);
        let pending = region.pending_peers.iter().map(|peer| peer.store_id);
        let kept =
            Vec::from_iter(pending.filter(|store| scheduler.controller().verdicts.is_kept(&region.meta, *store)));
        health.add(region, wanted, &kept, connected, now_s);
        let end = &region.meta.end_key;
        health.holes += usize::from(region_tree.has_holes() && !end.is_empty() && region_tree.by_key(end).is_none());
        for (count, (_, check)) in health.by_check.iter_mut().zip(CHECKS) {
            *count += u64::from(check(&scheduler, region, wanted));
        }
        last = Some(region.meta.id);
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::metapb::{Peer, PeerRole};
    use proto::pdpb::PeerStats;

    /// Builds a region with one peer per word. The first letter is the role: `v`oter, `l`earner, `i`ncoming or
    /// `o`utgoing. `*` marks the leader, `x` a silent store, `d` a peer that is reported down and `p` a pending one.
    fn build(spec: &str) -> (Region, BTreeSet<u64>) {
        let (mut region, mut connected) = (Region::default(), BTreeSet::new());
        for (id, word) in (1..).zip(spec.split(' ')) {
            let role = match word.as_bytes()[0] {
                b'v' => PeerRole::Voter,
                b'l' => PeerRole::Learner,
                b'i' => PeerRole::IncomingVoter,
                _ => PeerRole::DemotingVoter,
            };
            let peer = Peer { id: 100 + id, store_id: id, role: role.into(), ..Peer::default() };
            region.meta.peers.push(peer);
            region.leader = region.leader.or(word.contains('*').then_some(peer));
            region.pending_peers.extend(word.contains('p').then_some(peer));
            region.down_peers.extend(word.contains('d').then_some(PeerStats { peer: Some(peer), down_seconds: 600 }));
            connected.extend((!word.contains('x')).then_some(id));
        }
        (region, connected)
    }

    #[test]
    fn regions_are_classified_by_their_peers_and_stores() {
        // The peers, the wanted peers, the seconds since the heartbeat; unavailable, under-replicated, leaderless.
        for (spec, wanted_peers, age_s, expected) in [
            ("v* v v", 3, 0, [0, 0, 0]),
            ("v* v v", 3, LEADERLESS_AFTER_S, [0, 0, 1]),
            ("v v v", 3, 0, [0, 0, 1]),
            ("v*", 3, 0, [0, 1, 0]),
            ("v* v vx", 3, 0, [0, 1, 0]),
            ("v*x v v", 3, 0, [0, 1, 1]),
            ("v* vx vx", 3, 0, [1, 1, 0]),
            ("v*x vx vx", 3, 0, [1, 1, 1]),
            ("v* vd vx", 3, 0, [1, 1, 0]),
            ("v* vp vx", 3, 0, [0, 1, 0]),
            ("v* v vx vx", 3, 0, [1, 1, 0]),
            ("v* vx vx l l", 3, 0, [1, 1, 0]),
            ("v* v v lp", 3, 0, [0, 0, 0]),
            ("v* v v lx", 4, 0, [0, 1, 0]),
            ("v* v i o", 3, 0, [0, 0, 0]),
            ("v* vx i ox", 3, 0, [1, 1, 0]),
            ("v* vx ix o", 3, 0, [1, 1, 0]),
        ] {
            let ((region, connected), mut health) = (build(spec), RegionHealth::default());
            health.add(&region, (3, wanted_peers), &[], &connected, age_s);
            assert_eq!([health.unavailable, health.under_replicated, health.leaderless], expected, "{spec}");
        }
    }
}
