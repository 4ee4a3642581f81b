//! The replica checker: keeps `max-replicas` voters per region, on live stores and isolated by location labels.

use super::operator::{Kind, Plan};
use super::placement::{PlanContext, StorePreference, new_peer, other_stores};
use super::step::Step;
use super::view::{is_joint, is_pending, voters};
use crate::region_tree::Region;
use proto::metapb::{Peer, PeerRole};

/// A kind of repair. Each can be disabled by its own setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Repair {
    /// Replaces a replica that is down.
    Down,
    /// Replaces a replica on an offline store.
    Offline,
    /// Adds a missing replica.
    Missing,
    /// Removes an extra replica.
    Extra,
    /// Moves a replica to a store with better isolation.
    Misplaced,
}

impl Repair {
    /// All kinds of repair.
    pub const ALL: [Repair; 5] = [Repair::Down, Repair::Offline, Repair::Missing, Repair::Extra, Repair::Misplaced];

    /// Returns PD's name of the setting.
    pub fn name(self) -> &'static str {
        match self {
            Repair::Down => "enable-remove-down-replica",
            Repair::Offline => "enable-replace-offline-replica",
            Repair::Missing => "enable-make-up-replica",
            Repair::Extra => "enable-remove-extra-replica",
            Repair::Misplaced => "enable-location-replacement",
        }
    }
}

fn is_disabled(ctx: &PlanContext<'_>, repair: Repair) -> bool {
    ctx.cluster.config.disabled_repairs.contains(&repair)
}

/// Plans at most one repair of a region's replicas.
///
/// A region without a healthy quorum is skipped, because it could not commit a conf change.
pub fn check(ctx: &PlanContext<'_>, region: &Region) -> Option<Plan> {
    if is_joint(region) {
        return Some(leave_joint(region));
    }
    let voters: Vec<Peer> = voters(region).into_iter().filter(|peer| is_tikv_peer(ctx, peer)).collect();
    if !ctx.cluster.has_quorum(region, &voters) {
        return None;
    }
    let is_learner = |peer: &Peer| peer.role() == PeerRole::Learner && is_tikv_peer(ctx, peer);
    let learners: Vec<Peer> = region.meta.peers.iter().copied().filter(is_learner).collect();
    lost_voter(ctx, region, &voters, &learners)
        .or_else(|| missing_voter(ctx, region, &voters, &learners))
        .or_else(|| surplus_learner(ctx, region, &voters, &learners))
        .or_else(|| surplus_voter(ctx, region, &voters))
        .or_else(|| misplaced_voter(ctx, region, &voters))
}

/// Leaves a joint configuration that an earlier operator abandoned.
fn leave_joint(region: &Region) -> Plan {
    let changing = |peer: &&Peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter);
    let changes = region.meta.peers.iter().filter(changing).count() as u64;
    plan(region, "leave-joint-state", vec![Step::LeaveJoint(changes)])
}

/// Replicas on other engines, such as TiFlash, are not managed by this checker.
fn is_tikv_peer(ctx: &PlanContext<'_>, peer: &Peer) -> bool {
    ctx.cluster.stores.get(&peer.store_id).is_none_or(|store| store.is_tikv())
}

fn replacement_reason(ctx: &PlanContext<'_>, region: &Region, peer: &Peer) -> Option<Repair> {
    let Some(store) = ctx.cluster.stores.get(&peer.store_id).filter(|store| store.is_up()) else {
        return Some(Repair::Offline);
    };
    let down_time_max = ctx.cluster.config.max_store_down_time.as_secs();
    let is_reported_down = |down: &proto::pdpb::PeerStats| {
        down.peer.is_some_and(|down| down.id == peer.id) && down.down_seconds >= down_time_max.max(1)
    };
    let down = store.is_down(ctx.cluster.now, ctx.cluster.config) || region.down_peers.iter().any(is_reported_down);
    down.then_some(Repair::Down)
}

/// Replaces or removes a voter that is down or on an offline store.
fn lost_voter(ctx: &PlanContext<'_>, region: &Region, voters: &[Peer], learners: &[Peer]) -> Option<Plan> {
    let mut lost = voters.iter().filter_map(|peer| Some((peer, replacement_reason(ctx, region, peer)?)));
    let (old, loss) = lost.find(|(_, loss)| !is_disabled(ctx, *loss))?;
    if voters.len() as u64 > ctx.cluster.config.max_replicas {
        let desc = if loss == Repair::Down { "remove-extra-down-replica" } else { "remove-extra-offline-replica" };
        return Some(plan(region, desc, ctx.remove(region, old)?));
    }
    let desc = if loss == Repair::Down { "replace-down-replica" } else { "replace-offline-replica" };
    // Reuse a learner that an abandoned operator left behind before creating a new one.
    if let Some(learner) = usable_learner(ctx, region, learners) {
        let ready = ctx.cluster.is_healthy(region, learner);
        return if ready { Some(plan(region, desc, ctx.replace(region, old, *learner)?)) } else { None };
    }
    if should_recreate_in_place(ctx, region, voters, old) {
        return Some(plan(region, "remove-broken-replica", ctx.remove(region, old)?));
    }
    let store = ctx.best_store(region, Some(old), StorePreference::MostIsolated)?;
    Some(plan(region, desc, ctx.replace(region, old, new_peer(store.id))?))
}

/// Returns whether to remove a down peer, such as a corrupt one, so that it can be recreated on the same store. This
/// requires that no other store can take the peer and that all other voters are healthy. The peer's store must also
/// have a healthy peer in another region whose leader is on the same store as this region's leader. Otherwise the
/// network between the two stores may be at fault, and a new peer would be unreachable too.
fn should_recreate_in_place(ctx: &PlanContext<'_>, region: &Region, voters: &[Peer], old: &Peer) -> bool {
    let stores = &ctx.cluster.stores;
    let is_healthy = |peer: &Peer| peer.id == old.id || ctx.cluster.is_healthy(region, peer);
    stores.get(&old.store_id).is_some_and(|store| ctx.accepts_peers(store))
        && voters.len() > 2
        && voters.iter().all(is_healthy)
        && !stores.values().any(|store| ctx.may_hold(region, store))
        && responds_in_another_region(ctx, region, old)
}

fn responds_in_another_region(ctx: &PlanContext<'_>, region: &Region, peer: &Peer) -> bool {
    let leader = |region: &Region| region.leader.map(|leader| leader.store_id);
    let responds = |other: &Region| {
        let sibling = other.meta.peers.iter().find(|other| other.store_id == peer.store_id);
        sibling.is_some_and(|sibling| ctx.cluster.is_healthy(other, sibling))
    };
    let mut others = ctx.cluster.region_tree.iter().filter(|other| other.meta.id != region.meta.id);
    others.any(|other| leader(other) == leader(region) && responds(other))
}

/// Adds a missing voter if there are enough stores for all replicas.
fn missing_voter(ctx: &PlanContext<'_>, region: &Region, voters: &[Peer], learners: &[Peer]) -> Option<Plan> {
    if voters.len() as u64 >= ctx.cluster.config.max_replicas || is_disabled(ctx, Repair::Missing) {
        return None;
    }
    if let Some(learner) = usable_learner(ctx, region, learners) {
        let ready = ctx.cluster.is_healthy(region, learner);
        return ready.then(|| plan(region, "promote-learner", vec![Step::Promote(*learner)]));
    }
    if !ctx.cluster.has_stores_for_replicas() {
        return None;
    }
    let new = new_peer(ctx.best_store(region, None, StorePreference::MostIsolated)?.id);
    Some(plan(region, "make-up-replica", vec![Step::AddLearner(new), Step::Promote(new)]))
}

/// Returns a learner that is healthy, or is waiting for its snapshot on a connected store.
fn usable_learner<'a>(ctx: &PlanContext<'_>, region: &Region, learners: &'a [Peer]) -> Option<&'a Peer> {
    learners.iter().find(|peer| {
        let is_connected = ctx.cluster.stores.get(&peer.store_id).is_some_and(|s| s.is_connected(ctx.cluster.now));
        let waits = is_pending(region, peer.id) && is_connected;
        replacement_reason(ctx, region, peer).is_none() && (waits || ctx.cluster.is_healthy(region, peer))
    })
}

fn surplus_learner(ctx: &PlanContext<'_>, region: &Region, voters: &[Peer], learners: &[Peer]) -> Option<Plan> {
    if is_disabled(ctx, Repair::Extra) {
        return None;
    }
    let full = voters.len() as u64 >= ctx.cluster.config.max_replicas;
    let all_stay = voters.iter().all(|peer| replacement_reason(ctx, region, peer).is_none());
    let learner = learners.iter().find(|peer| (full && all_stay) || replacement_reason(ctx, region, peer).is_some())?;
    Some(plan(region, "remove-orphan-peer", vec![Step::RemovePeer(*learner)]))
}

/// Removes an extra voter: an unhealthy one, else the least isolated, else the one on the fullest store.
fn surplus_voter(ctx: &PlanContext<'_>, region: &Region, voters: &[Peer]) -> Option<Plan> {
    if voters.len() as u64 <= ctx.cluster.config.max_replicas || is_disabled(ctx, Repair::Extra) {
        return None;
    }
    let unhealthy = voters.iter().find(|peer| !ctx.cluster.is_healthy(region, peer));
    let worst = unhealthy.or_else(|| worst_placed(ctx, region, voters))?;
    Some(plan(region, "remove-extra-replica", ctx.remove(region, worst)?))
}

fn worst_placed<'a>(ctx: &PlanContext<'_>, region: &Region, voters: &'a [Peer]) -> Option<&'a Peer> {
    let mean = ctx.mean_capacity();
    let badness = |peer: &Peer| {
        let store = ctx.cluster.stores.get(&peer.store_id)?;
        Some((ctx.crowding(store, &other_stores(region, Some(peer))), ctx.region_score(store, mean)))
    };
    let known = voters.iter().filter_map(|peer| Some((peer, badness(peer)?)));
    known.max_by(|(_, (a, a_score)), (_, (b, b_score))| a.cmp(b).then(a_score.total_cmp(b_score))).map(|(peer, _)| peer)
}

/// Moves a voter to a store with strictly better isolation. Strictness guarantees termination.
fn misplaced_voter(ctx: &PlanContext<'_>, region: &Region, voters: &[Peer]) -> Option<Plan> {
    if ctx.cluster.config.location_labels.is_empty()
        || is_disabled(ctx, Repair::Misplaced)
        || voters.len() as u64 != ctx.cluster.config.max_replicas
        || voters.iter().any(|peer| !ctx.cluster.is_healthy(region, peer))
    {
        return None;
    }
    let old = worst_placed(ctx, region, voters)?;
    let current = ctx.crowding(ctx.cluster.stores.get(&old.store_id)?, &other_stores(region, Some(old)));
    let store = ctx.best_store(region, Some(old), StorePreference::MostIsolated)?;
    if ctx.crowding(store, &other_stores(region, Some(old))) >= current {
        return None;
    }
    Some(plan(region, "move-to-better-location", ctx.replace(region, old, new_peer(store.id))?))
}

fn plan(region: &Region, desc: &'static str, steps: Vec<Step>) -> Plan {
    Plan::new(region.meta.id, desc, Kind::Replica, steps)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, TestCluster, heartbeat, peer, voter};
    use super::*;
    use proto::metapb::StoreState;
    use std::time::Duration;

    fn planned(env: &TestCluster) -> Option<&'static str> {
        let region = env.region_tree.by_id(1).expect("a region");
        check(&env.context(), region).map(|plan| plan.desc)
    }

    #[test]
    fn each_fault_gets_its_repair_and_a_healthy_region_gets_none() {
        let three = [voter(1), voter(2), voter(3)];
        let learner = peer(4, PeerRole::Learner);
        let incoming = [voter(1), peer(2, PeerRole::IncomingVoter), peer(3, PeerRole::DemotingVoter)];
        let cases: Vec<(Vec<Peer>, Option<&str>)> = vec![
            (three.to_vec(), None),
            (vec![voter(1)], Some("make-up-replica")),
            (vec![voter(1), voter(2), learner], Some("promote-learner")),
            ([&three[..], &[learner]].concat(), Some("remove-orphan-peer")),
            ([&three[..], &[voter(4)]].concat(), Some("remove-extra-replica")),
            (incoming.to_vec(), Some("leave-joint-state")),
        ];
        for (peers, expected) in cases {
            let mut env = TestCluster::new(4);
            env.region(1, &peers);
            assert_eq!(planned(&env), expected, "{peers:?}");
        }
    }

    #[test]
    fn disabled_repairs_are_skipped() {
        let three = [voter(1), voter(2), voter(3)];
        let cases: [(Repair, &[Peer]); 5] = [
            (Repair::Down, &three),
            (Repair::Offline, &three),
            (Repair::Missing, &three[..2]),
            (Repair::Extra, &[voter(1), voter(2), voter(3), voter(4)]),
            (Repair::Misplaced, &three),
        ];
        for (repair, peers) in cases {
            let mut env = TestCluster::new(4);
            env.region(1, peers);
            match repair {
                Repair::Down => {
                    env.now = NOW + env.config.max_store_down_time;
                    [1, 2, 4].iter().for_each(|id| env.stores.get_mut(id).expect("a store").last_heartbeat = env.now);
                }
                Repair::Offline => env.stores.get_mut(&3).expect("a store").state = StoreState::Offline,
                Repair::Misplaced => {
                    env.config.location_labels = vec!["zone".into()];
                    for (store, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "c")] {
                        let labels = &mut env.stores.get_mut(&store).expect("a store").labels;
                        labels.insert("zone".into(), zone.into());
                    }
                }
                _ => {}
            }
            assert!(planned(&env).is_some(), "{repair:?}");
            env.config.disabled_repairs.insert(repair);
            assert_eq!(planned(&env), None, "{repair:?}");
        }
    }

    #[test]
    fn no_repair_without_enough_stores_or_a_quorum() {
        let mut env = TestCluster::new(2);
        env.region(1, &[voter(1)]);
        assert_eq!(planned(&env), None);
        let mut env = TestCluster::new(4);
        env.region(1, &[voter(1), voter(2), voter(3)]);
        env.now = NOW + Duration::from_secs(7200);
        assert_eq!(planned(&env), None, "every store is down");
        env.stores.get_mut(&1).expect("a store").last_heartbeat = env.now;
        assert_eq!(planned(&env), None, "one of three is not a quorum");
    }

    #[test]
    fn lost_voter_is_replaced_by_an_existing_learner_or_a_new_peer() {
        let mut env = TestCluster::new(4);
        env.region(1, &[voter(1), voter(2), voter(3)]);
        env.stores.get_mut(&3).expect("a store").state = StoreState::Offline;
        assert_eq!(planned(&env), Some("replace-offline-replica"));
        env.stores.get_mut(&3).expect("a store").state = StoreState::Up;
        env.now = NOW + env.config.max_store_down_time;
        for store in [1, 2, 4] {
            env.stores.get_mut(&store).expect("a store").last_heartbeat = env.now;
        }
        assert_eq!(planned(&env), Some("replace-down-replica"));
        env.region(2, &[voter(1), voter(2), voter(3), peer(4, PeerRole::Learner)]);
        let region = env.region_tree.by_id(1).expect("a region");
        let plan = check(&env.context(), region).expect("a plan");
        assert!(matches!(plan.steps[0], Step::EnterJoint { .. }), "no peer is added: {plan:?}");
        // The checker waits while the learner's snapshot is in flight.
        let mut report = heartbeat(1, ("", ""), 2, &region.meta.peers.clone());
        report.pending_peers = vec![peer(4, PeerRole::Learner)];
        env.report(report);
        assert_eq!(planned(&env), None);
    }

    #[test]
    fn broken_voter_is_recreated_in_place_if_no_other_store_exists() {
        for (stores, expected) in [(3, "remove-broken-replica"), (4, "replace-down-replica")] {
            let mut env = TestCluster::new(stores);
            let three = [voter(1), voter(2), voter(3)];
            let mut report = heartbeat(1, ("", "m"), 1, &three);
            let down_seconds = env.config.max_store_down_time.as_secs();
            report.down_peers = vec![proto::pdpb::PeerStats { peer: Some(voter(3)), down_seconds }];
            env.report(report.clone());
            let alone = if stores == 3 { None } else { Some(expected) };
            assert_eq!(planned(&env), alone, "the store may be unreachable from the leader");
            env.report(heartbeat(2, ("m", ""), 1, &three));
            assert_eq!(planned(&env), Some(expected));
            // With two voters down there is no quorum.
            report.down_peers.push(proto::pdpb::PeerStats { peer: Some(voter(2)), down_seconds });
            env.report(report);
            assert_eq!(planned(&env), None);
        }
        let mut env = TestCluster::new(3);
        env.region(1, &[voter(1), voter(2)]);
        assert_eq!(planned(&env), Some("make-up-replica"), "the removed replica is recreated");
    }

    #[test]
    fn leader_transfers_before_its_removal() {
        let mut env = TestCluster::new(4);
        env.region(1, &[voter(1), voter(2), voter(3)]);
        env.stores.get_mut(&1).expect("a store").state = StoreState::Offline;
        let region = env.region_tree.by_id(1).expect("a region");
        let steps = check(&env.context(), region).expect("a plan").steps;
        assert!(matches!(steps[0], Step::AddLearner(new) if new.store_id == 4));
        assert!(matches!(steps[1], Step::TransferLeader { from: 1, .. }));
        assert!(matches!(steps[2], Step::EnterJoint { .. }) && matches!(steps[3], Step::LeaveJoint(2)));
        assert!(matches!(steps[4], Step::RemovePeer(old) if old.store_id == 1) && steps.len() == 5);
        env.config.enable_joint_consensus = false;
        let steps = check(&env.context(), region).expect("a plan").steps;
        assert!(matches!(steps[1], Step::Promote(_)) && matches!(steps[2], Step::TransferLeader { .. }));
    }

    #[test]
    fn replica_moves_out_of_a_shared_zone_if_a_free_one_exists() {
        let mut env = TestCluster::new(4);
        env.config.location_labels = vec!["zone".into()];
        for (store, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "B")] {
            let labels = &mut env.stores.get_mut(&store).expect("a store").labels;
            labels.insert("zone".into(), zone.into());
        }
        env.region(1, &[voter(1), voter(2), voter(3)]);
        assert_eq!(planned(&env), None, "the spare store's zone already has a replica");
        env.stores.get_mut(&4).expect("a store").labels.insert("zone".into(), "c".into());
        assert_eq!(planned(&env), Some("move-to-better-location"));
        env.stores.get_mut(&4).expect("a store").labels.insert("engine".into(), "tiflash".into());
        assert_eq!(planned(&env), None, "a TiFlash store is not a target");
    }
}
