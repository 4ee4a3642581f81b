//! The merge checker: merges a small region into a neighbour.

use super::config::ScheduleConfig;
use super::operator::{Kind, Plan};
use super::placement::{PlanContext, new_peer};
use super::step::{Step, have_the_same_stores};
use super::view::{StoreView, is_joint, peer_on};
use crate::region_tree::Region;
use base::Instant;
use proto::metapb::{Peer, PeerRole};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of splits on record. A region whose record is evicted may be merged before `split-merge-interval` has
/// passed.
const SPLITS_MAX: usize = 100_000;
/// A merged region may be this many times `max-merge-region-size` and `max-merge-region-keys`.
const GROWTH: u64 = 2;
/// A region that reads and writes more bytes, keys or requests per second than this is not merged: a merge pauses it briefly and
/// enlarges a hot spot.
const HOT_BYTES: u64 = 128 << 10;
const HOT_KEYS: u64 = 1_000;

/// The times of recent splits.
#[derive(Debug)]
pub struct Splits {
    by_region: BTreeMap<u64, Instant>,
    /// The same entries, oldest first.
    by_time: BTreeSet<(Instant, u64)>,
    /// When recording started. A region without an entry counts as split at this time.
    since: Instant,
}

impl Splits {
    /// Starts recording at `now`.
    pub fn new(now: Instant) -> Splits {
        Splits { by_region: BTreeMap::new(), by_time: BTreeSet::new(), since: now }
    }

    /// Records that a region has split, was created by a split, or is about to split.
    pub fn record(&mut self, region: u64, now: Instant) {
        if let Some(before) = self.by_region.insert(region, now) {
            self.by_time.remove(&(before, region));
        }
        self.by_time.insert((now, region));
        if self.by_region.len() > SPLITS_MAX {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some((_, oldest)) = self.by_time.pop_first() {
            self.by_region.remove(&oldest);
        }
    }

    /// Evicts entries older than `interval` while the record is more than half full.
    pub fn evict_expired(&mut self, interval: Duration, now: Instant) {
        let is_old = |(at, _): &(Instant, u64)| now.since(*at) >= interval;
        while self.by_region.len() > SPLITS_MAX / 2 && self.by_time.first().is_some_and(is_old) {
            self.evict_oldest();
        }
    }

    fn is_recent(&self, region: u64, interval: Duration, now: Instant) -> bool {
        let at = self.by_region.get(&region).copied().unwrap_or(self.since);
        now.since(at) < interval
    }
}

/// Plans the merge of a small region into a neighbour, or the next peer move that the merge requires.
pub fn check(ctx: &PlanContext<'_>, region: &Region, splits: &Splits) -> Option<Plan> {
    let config = ctx.cluster.config;
    let small = region.approximate_size > 0 && is_small(config, region);
    let is_past_interval =
        |region: &Region| !splits.is_recent(region.meta.id, config.split_merge_interval, ctx.cluster.now);
    if !small
        || !ctx.is_below_limit(Kind::Merge)
        || !is_past_interval(region)
        || is_hot(ctx, region)
        || !is_fully_replicated(ctx, region)
    {
        return None;
    }
    let region_tree = ctx.cluster.region_tree;
    let neighbours = [region_tree.after(region), region_tree.before_key(&region.meta.start_key)];
    let is_candidate = |other: &&Region| {
        other.approximate_size > 0
            && region.size_mib() + other.size_mib() <= GROWTH * config.max_merge_region_size
            && region.approximate_keys + other.approximate_keys <= GROWTH * config.merge_keys_max()
            && ctx.is_schedulable(other)
            && is_past_interval(other)
            && !is_hot(ctx, other)
            && !ctx.would_split(region, other)
            && !base::keyspace::is_bound(Ord::max(&region.meta.start_key, &other.meta.start_key))
            && super::tables::may_merge(config, region, other)
            && ctx.cluster.labels.may_merge(region, other)
            && ctx.cluster.rules.may_merge(region, other)
            && is_fully_replicated(ctx, other)
            // Moving peers for a merge would undo the work of a range job.
            && (have_the_same_stores(region, other) || !ctx.is_distributed(region))
    };
    let neighbours = neighbours.into_iter().flatten().map(std::rc::Rc::as_ref);
    let target = neighbours.filter(is_candidate).min_by_key(|other| other.approximate_size)?;
    plan(ctx, region, target)
}

/// Returns whether a region is within the merge limits.
pub fn is_small(config: &ScheduleConfig, region: &Region) -> bool {
    region.size_mib() <= config.max_merge_region_size && region.approximate_keys <= config.merge_keys_max()
}

/// Returns whether a region's load or last reported flow is too high for a merge.
fn is_hot(ctx: &PlanContext<'_>, region: &Region) -> bool {
    let (seconds, flow) = (region.flow_seconds(), &region.flow);
    (flow.bytes_read + flow.bytes_written) / seconds > HOT_BYTES
        || (flow.keys_read.max(flow.read_queries) + flow.keys_written) / seconds > HOT_KEYS
        || ctx.has_hot_peer(region)
}

/// Plans the next operator for merging `source` into `target`.
pub fn plan(ctx: &PlanContext<'_>, source: &Region, target: &Region) -> Option<Plan> {
    if have_the_same_stores(source, target) {
        let merge = Step::Merge { target: target.meta.id };
        return Some(Plan::new(source.meta.id, "merge-region", Kind::Merge, vec![merge]));
    }
    // Peers move one at a time, so the region is correctly placed even if the merge is abandoned.
    let steps = match next_move(ctx, source, target) {
        Some((old, candidate)) => ctx.replace(source, old, new_peer(candidate.id))?,
        None => exchange_roles(ctx, source, target)?,
    };
    let plan = Plan::new(source.meta.id, "move-for-merge", Kind::Merge, steps);
    Some(Plan { colocate_with: Some(target.meta.id), ..plan })
}

/// Picks a peer of `source` and a store of `target` to move it to, without worsening the fit.
fn next_move<'a>(ctx: &PlanContext<'a>, source: &'a Region, target: &Region) -> Option<(&'a Peer, &'a StoreView)> {
    let mut outgoing = source.meta.peers.iter().filter(|peer| role_on(target, peer.store_id) != Some(peer.role()));
    outgoing.find_map(|old| {
        let same_role = target.meta.peers.iter().filter(|peer| peer.role() == old.role());
        let mut stores = same_role.filter_map(|peer| ctx.cluster.stores.get(&peer.store_id));
        Some((old, stores.find(|store| ctx.may_move(source, old, store) && ctx.is_ready_for_peer(source, store))?))
    })
}

/// Lets a learner and a voter of `source` exchange their roles, if `target` has the opposite ones on their stores.
fn exchange_roles(ctx: &PlanContext<'_>, source: &Region, target: &Region) -> Option<Vec<Step>> {
    let changing = |from, to| {
        source.meta.peers.iter().filter(move |peer| peer.role() == from && role_on(target, peer.store_id) == Some(to))
    };
    let may_replace = |new: &Peer, old: &Peer| {
        ctx.slot_of(source, old)
            .zip(ctx.cluster.stores.get(&new.store_id))
            .is_some_and(|(slot, store)| slot.accepts(store))
    };
    changing(PeerRole::Learner, PeerRole::Voter).find_map(|learner| {
        let voter = changing(PeerRole::Voter, PeerRole::Learner)
            .find(|voter| may_replace(learner, voter) && may_replace(voter, learner))?;
        // If no other voter can lead, the promoted one does.
        let hand_over = || vec![Step::TransferLeader { from: voter.store_id, to: *learner }, Step::Demote(*voter)];
        Some([vec![Step::Promote(*learner)], ctx.demote(source, voter).unwrap_or_else(hand_over)].concat())
    })
}

fn role_on(region: &Region, store: u64) -> Option<PeerRole> {
    peer_on(region, store).map(Peer::role)
}

/// Returns whether a region has a leader, and healthy peers that satisfy its rules.
pub fn is_fully_replicated(ctx: &PlanContext<'_>, region: &Region) -> bool {
    region.leader.is_some()
        && !is_joint(region)
        && region.meta.peers.iter().all(|peer| ctx.cluster.is_healthy(region, peer))
        && !ctx.cluster.rules.divides(region)
        && ctx.cluster.fit(region).is_satisfied()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::balance::balance_region;
    use super::super::testing::{NOW, TestCluster, heartbeat, peer, voter};
    use super::*;
    use base::Prng;

    /// Returns adjacent regions 1, 2 and 3. Region 1 is large, and regions 2 and 3 differ in one store.
    fn three_regions() -> TestCluster {
        let mut env = TestCluster::new(4);
        env.config.split_merge_interval = Duration::ZERO;
        let (source_peers, target_peers) = ([voter(1), voter(2), voter(3)], [voter(1), voter(2), voter(4)]);
        let mut large = heartbeat(1, ("", "b"), 1, &source_peers);
        large.approximate_size = 200 << 20;
        env.report(large);
        env.report(heartbeat(2, ("b", "d"), 1, &source_peers));
        env.report(heartbeat(3, ("d", ""), 1, &target_peers));
        env
    }

    fn check_region(env: &TestCluster, id: u64, splits: &Splits) -> Option<Plan> {
        check(&env.context(), env.region_tree.by_id(id).expect("a region"), splits)
    }

    #[test]
    fn peers_are_colocated_before_the_merge() {
        let mut env = three_regions();
        let splits = Splits::new(NOW);
        let plan = check_region(&env, 2, &splits).expect("a plan");
        assert_matches!(plan.steps[0], Step::AddLearner(new) if new.store_id == 4, "{plan:?}");
        assert_eq!((plan.desc, plan.merge_target()), ("move-for-merge", None));
        assert_eq!(check_region(&env, 1, &splits), None, "region 1 is too large");
        env.report(heartbeat(2, ("b", "d"), 4, &[voter(1), voter(2), voter(4)]));
        assert_eq!(check_region(&env, 2, &splits).and_then(|plan| plan.merge_target()), Some(3));
    }

    #[test]
    fn no_merge_is_planned_that_a_store_would_undo() {
        use proto::corepb::{CoreHeartbeatRequest, CoreLoad, PeerLoad, SplitLimits};

        let high = SplitLimits { bytes: 1 << 30, keys: 1 << 30, queries_per_second: 3000, bytes_per_second: 1 << 30 };
        for (limits, is_merged) in [
            (high, true),
            (SplitLimits { queries_per_second: 40, ..high }, false),
            (SplitLimits { bytes_per_second: 4000, ..high }, false),
            (SplitLimits { bytes: 2, ..high }, false),
        ] {
            let mut env = three_regions();
            let peers = vec![PeerLoad { region_id: 3, queries: 30, read_bytes: 3000, ..Default::default() }];
            let (cores, split_limits) = (vec![CoreLoad { peers, ..Default::default() }], Some(limits));
            let report =
                CoreHeartbeatRequest { store_id: 4, interval_ms: 2000, cores, split_limits, ..Default::default() };
            env.with(|controller, _| controller.loads.record(NOW, &report)).expect("a valid report");
            assert_eq!(check_region(&env, 2, &Splits::new(NOW)).is_some(), is_merged, "{limits:?}");
        }
    }

    #[test]
    fn a_learner_on_another_store_does_not_prevent_a_merge() {
        let learner = |store| peer(store, PeerRole::Learner);
        let steps = |target: [Peer; 4]| {
            let mut env = TestCluster::new(5);
            env.config.split_merge_interval = Duration::ZERO;
            env.set_rules(&["voter 3", "learner 1"]);
            env.report(heartbeat(1, ("", "m"), 1, &[voter(1), voter(2), voter(3), learner(4)]));
            env.report(heartbeat(2, ("m", ""), 1, &target));
            check_region(&env, 1, &Splits::new(NOW)).expect("a plan").steps
        };
        assert_eq!(
            steps([voter(1), voter(2), learner(3), voter(4)]),
            [Step::Promote(learner(4)), Step::Demote(voter(3))]
        );
        let moved = steps([voter(1), voter(2), learner(3), voter(5)]);
        assert_matches!(moved[0], Step::AddLearner(new) if new.store_id == 5, "{moved:?}");
    }

    #[test]
    fn a_sole_voter_exchanges_roles_with_its_learner_for_a_merge() {
        let (mut env, learner) = (TestCluster::new(2), |store| peer(store, PeerRole::Learner));
        env.config.split_merge_interval = Duration::ZERO;
        env.set_rules(&["voter 1", "learner 1"]);
        env.report(heartbeat(1, ("", "m"), 1, &[voter(1), learner(2)]));
        env.report(heartbeat(2, ("m", ""), 1, &[voter(2), learner(1)]));
        assert_eq!(
            check_region(&env, 1, &Splits::new(NOW)).expect("a plan").steps,
            [Step::Promote(learner(2)), Step::TransferLeader { from: 1, to: learner(2) }, Step::Demote(voter(1))]
        );
    }

    #[test]
    fn balancing_skips_regions_being_colocated() {
        let mut env = three_regions();
        let store = env.stores[&4].clone();
        env.stores.insert(5, StoreView { id: 5, ..store });
        let balanced = |env: &TestCluster| -> BTreeSet<u64> {
            let plan = |seed| balance_region(&env.context(), &mut Prng::new(seed));
            (0..100).filter_map(plan).map(|plan| plan.region).collect()
        };
        assert_eq!(balanced(&env), BTreeSet::from([2, 3]));
        let plan = check_region(&env, 2, &Splits::new(NOW)).expect("a plan");
        env.with(|controller, cluster| controller.admit(cluster, plan)).expect("admitted");
        env.with(|controller, _| controller.cancel(2, NOW));
        let advance = |env: &mut TestCluster, minutes: u64| {
            env.now = NOW + Duration::from_secs(60 * minutes);
            env.stores.values_mut().for_each(|store| store.last_heartbeat = env.now);
            env.with(|controller, cluster| controller.tick(cluster));
        };
        advance(&mut env, 9);
        assert_eq!(balanced(&env), BTreeSet::new());
        advance(&mut env, 10);
        assert_eq!(balanced(&env), BTreeSet::from([2, 3]), "the hold has expired");
    }

    #[test]
    fn colocation_preserves_zone_isolation() {
        let mut env = TestCluster::new(6);
        env.config.split_merge_interval = Duration::ZERO;
        env.set_rules(&["voter 3 @zone!"]);
        for store in 1_u64..=6 {
            let labels = &mut env.stores.get_mut(&store).expect("a store").labels;
            labels.insert("zone".into(), format!("z{}", store.div_ceil(2)));
        }
        let target_peers = [voter(4), voter(2), voter(6)];
        env.report(heartbeat(2, ("m", ""), 1, &target_peers));
        let mut source_stores = vec![1, 3, 5];
        for moved in 0..3 {
            let peers: Vec<_> = source_stores.iter().map(|store| voter(*store)).collect();
            env.report(heartbeat(1, ("", "m"), 1 + moved, &peers));
            let ctx = env.context();
            let (source, target) = (ctx.cluster.region(1).expect("exists"), ctx.cluster.region(2).expect("exists"));
            let (old, candidate) = next_move(&ctx, source, target).expect("a move");
            assert_eq!(
                (candidate.id, source_stores.contains(&old.store_id)),
                (old.store_id + 1, true),
                "within its zone"
            );
            source_stores.retain(|store| *store != old.store_id);
            source_stores.push(candidate.id);
        }
        // A merge that would put two peers in one zone is skipped.
        env.report(heartbeat(1, ("", "m"), 9, &[voter(1), voter(3), voter(5)]));
        env.report(heartbeat(2, ("m", ""), 9, &[voter(1), voter(3), voter(4)]));
        assert_eq!(check_region(&env, 1, &Splits::new(NOW)), None);
    }

    #[test]
    fn hot_regions_and_different_keyspaces_are_not_merged() {
        let splits = Splits::new(NOW);
        let flows: [fn(&mut proto::pdpb::RegionHeartbeatRequest); 3] = [
            |report| report.bytes_written = 60 * (129 << 10),
            |report| report.keys_read = 61_000,
            |report| {
                report.bytes_read = 2 << 20;
                report.interval = Some(proto::pdpb::TimeInterval { start_timestamp: 100, end_timestamp: 110 });
            },
        ];
        for (flow, id) in flows.into_iter().flat_map(|flow| [(flow, 2), (flow, 3)]) {
            let mut env = three_regions();
            assert!(check_region(&env, 2, &splits).is_some());
            let stores = if id == 2 { [1, 2, 3] } else { [1, 2, 4] };
            let range = if id == 2 { ("b", "d") } else { ("d", "") };
            let mut hot = heartbeat(id, range, 1, &stores.map(voter));
            flow(&mut hot);
            env.report(hot);
            assert_eq!(check_region(&env, 2, &splits), None, "region {id} is hot");
        }
        let merges_across = |key: &'static [u8]| {
            let mut env = three_regions();
            for (id, range) in [(2, (&b"b"[..], key)), (3, (key, &b""[..]))] {
                let mut report = heartbeat(id, ("", ""), 2, &[voter(1), voter(2), voter(3)]);
                let meta = report.region.as_mut().expect("a region");
                (meta.start_key, meta.end_key) = (range.0.into(), range.1.into());
                meta.region_epoch.as_mut().expect("an epoch").version = 2;
                env.report(report);
            }
            check_region(&env, 3, &splits).is_some()
        };
        assert!(merges_across(b"x\0\0\x01k\0\0\0\xfc") && merges_across(b"x\0\0\x01"));
        assert!(!merges_across(b"x\0\0\x01\0\0\0\0\xfb") && !merges_across(b"r\0\0\x07\0\0\0\0\xfb"));
    }

    #[test]
    fn a_region_of_unknown_size_is_neither_source_nor_target() {
        let mut env = TestCluster::new(3);
        env.config.split_merge_interval = Duration::ZERO;
        let (peers, splits) = ([voter(1), voter(2), voter(3)], Splits::new(NOW));
        env.report(heartbeat(1, ("", "m"), 1, &peers));
        for (reported, known) in [(0, 0), (1, 1), (0, 1)] {
            let mut report = heartbeat(2, ("m", ""), 1, &peers);
            report.approximate_size = reported;
            env.report(report);
            assert_eq!(env.region_tree.by_id(2).expect("a region").approximate_size, known);
            assert_eq!([1, 2].map(|id| check_region(&env, id, &splits).is_some()), [known > 0; 2]);
        }
    }

    #[test]
    fn no_merge_crosses_a_keyspace_bound() {
        use super::super::admin_operator::{Request, plan};
        let last = base::keyspace::bounds(0xFF_FFFF);
        assert_eq!((&last[1][..], &last[3][..]), (&b"s\0\0\0\0\0\0\0\xfb"[..], &b"y\0\0\0\0\0\0\0\xfb"[..]));
        let mut bounds = [base::keyspace::bounds(0), last].concat();
        bounds.push(Vec::new());
        bounds.sort();
        bounds.push(Vec::new());
        let mut env = TestCluster::new(3);
        env.config.split_merge_interval = Duration::ZERO;
        for (id, range) in (1..).zip(bounds.windows(2)) {
            let mut report = heartbeat(id, ("", ""), 1, &[voter(1), voter(2), voter(3)]);
            let meta = report.region.as_mut().expect("a region");
            (meta.start_key, meta.end_key) = (range[0].clone().into(), range[1].clone().into());
            env.report(report);
        }
        for id in 1..=8 {
            assert_eq!(check_region(&env, id, &Splits::new(NOW)), None);
            for (source, target) in [(id, id + 1), (id + 1, id)] {
                let error = plan(&env.context(), source, &Request::Merge(target)).expect_err("refused");
                assert!(error.to_string().contains("keyspace"), "{error}");
            }
        }
    }

    #[test]
    fn oldest_splits_are_evicted() {
        let mut splits = Splits::new(NOW);
        let (hour, at) = (Duration::from_secs(3600), |n: usize| NOW + Duration::from_secs(7200 + n as u64));
        (0..SPLITS_MAX + 10).for_each(|n| splits.record(n as u64, at(n)));
        let now = at(SPLITS_MAX + 10);
        assert!(splits.is_recent(SPLITS_MAX as u64 + 9, hour, now), "the newest is known");
        assert_eq!((splits.by_region.len(), splits.by_time.len()), (SPLITS_MAX, SPLITS_MAX));
        assert!(!splits.by_region.contains_key(&9) && splits.by_region.contains_key(&10));
        splits.record(10, now);
        splits.evict_expired(hour, now);
        assert_eq!((splits.by_region.len(), splits.by_time.len()), (SPLITS_MAX / 2, SPLITS_MAX / 2));
        assert!(splits.is_recent(10, hour, now), "it has split again");
    }

    #[test]
    fn recently_split_or_under_replicated_regions_are_not_merged() {
        let mut env = three_regions();
        let mut splits = Splits::new(NOW);
        assert!(check_region(&env, 3, &splits).is_some());
        env.config.split_merge_interval = Duration::from_secs(60);
        env.now = NOW + Duration::from_secs(19);
        assert_eq!(check_region(&env, 3, &splits), None, "splits before the start are unknown");
        env.config.split_merge_interval = Duration::from_secs(10);
        assert!(check_region(&env, 3, &splits).is_some());
        splits.record(2, env.now);
        assert_eq!(check_region(&env, 3, &splits), None, "its neighbour has just split");
        let splits = Splits::new(NOW);
        env.report(heartbeat(2, ("b", "d"), 1, &[voter(1), voter(2), voter(3)]));
        env.report(heartbeat(3, ("d", ""), 2, &[voter(1), voter(2)]));
        assert_eq!(check_region(&env, 2, &splits), None, "its neighbour lacks a voter");
        env.config.max_merge_region_size = 0;
        assert_eq!(check_region(&env, 2, &splits), None, "merging is off");
    }
}
