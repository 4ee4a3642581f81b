//! The replica checker: makes each region meet its placement rules, one operator at a time.
//!
//! A peer is added, promoted or relocated only if that improves the region's fit, and removed only if that leaves the
//! fit no worse, so repair terminates.

mod lost;
mod orphans;

use super::fit::{Fit, Health, Layout, LeaderRank, Member, RuleFit};
use super::operator::{Kind, Plan};
use super::placement::{PlanContext, new_peer};
use super::slot::Slot;
use super::step::Step;
use super::view::{StoreView, is_joint, is_pending, voters};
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
/// A region without a healthy quorum is skipped, because it could not commit a conf change. One that has yet to be
/// split at the bound of a rule only has its lost peers replaced.
pub fn check(ctx: &PlanContext<'_>, region: &Region) -> Option<Plan> {
    if is_joint(region) {
        return Some(leave_joint(region));
    }
    let fit = ctx.cluster.fit(region);
    let is_settled = fit.is_satisfied() && !fit.assigned().any(|(_, member)| member.is_lost());
    if is_settled || fit.rules.is_empty() || !ctx.cluster.has_quorum(region, &voters(region)) {
        return None;
    }
    if ctx.cluster.rules.divides(region) {
        return lost::check(ctx, region, &fit);
    }
    misplaced_leader(ctx, region, &fit)
        .or_else(|| lost::check(ctx, region, &fit))
        .or_else(|| missing_vote(ctx, region, &fit))
        .or_else(|| fit.rules.iter().find_map(|rule| missing_peer(ctx, region, &fit, rule)))
        .or_else(|| surplus_vote(ctx, region, &fit))
        .or_else(|| orphans::check(ctx, region, &fit))
}

/// Plans the move of a peer to a store with strictly better isolation.
///
/// Cost: visits all stores if two peers of a rule share a failure domain, which may be unavoidable.
pub fn relocate(ctx: &PlanContext<'_>, region: &Region) -> Option<Plan> {
    let has_labels = ctx.cluster.rules.of(region).iter().any(|rule| !rule.location_labels.is_empty());
    if !has_labels || is_disabled(ctx, Repair::Misplaced) || is_joint(region) || ctx.cluster.rules.divides(region) {
        return None;
    }
    let fit = ctx.cluster.fit(region);
    let is_ready = |rule: &&RuleFit<'_>| !rule.is_fully_isolated() && is_intact(rule);
    fit.rules.iter().filter(is_ready).find_map(|rule| {
        let mean = ctx.mean_capacity();
        let placed = |member: &Member<'_>| {
            let store = ctx.cluster.stores.get(&member.peer.store_id)?;
            let slot = Slot::occupied(&fit, store)?;
            Some((slot.isolation(store), ctx.region_score(store, mean), member.peer, slot))
        };
        let worst = rule.members.iter().filter_map(placed).min_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));
        let (.., old, slot) = worst?;
        let store = ctx.best_store(region, &slot.improved())?;
        Some(plan(region, "move-to-better-location", ctx.replace(region, &old, new_peer(store.id))?))
    })
}

/// Leaves a joint configuration that an earlier operator abandoned.
fn leave_joint(region: &Region) -> Plan {
    let changing = |peer: &&Peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter);
    let changes = region.meta.peers.iter().filter(changing).count() as u64;
    plan(region, "leave-joint-state", vec![Step::LeaveJoint(changes)])
}

/// Returns whether a rule has all its peers, and they are healthy and vote if they should.
fn is_intact(fit: &RuleFit<'_>) -> bool {
    let is_sound = |member: &Member<'_>| member.health == Health::Healthy && member.votes() == fit.rule.votes();
    !fit.is_short() && fit.members.iter().all(is_sound)
}

/// Returns whether the region can do without the votes of the peers that no voting rule has.
fn has_its_voters(fit: &Fit<'_>) -> bool {
    fit.rules.iter().filter(|fit| fit.rule.votes()).all(is_intact)
}

/// Returns whether a peer is healthy, or is waiting for its snapshot on a connected store.
fn is_usable(ctx: &PlanContext<'_>, region: &Region, member: &Member<'_>) -> bool {
    let is_connected = member.store.is_some_and(|store| store.is_connected(ctx.cluster.now));
    let may_catch_up = is_connected && !ctx.controller.verdicts.is_kept(&region.meta, member.peer.store_id);
    member.health == Health::Healthy || (!member.is_lost() && may_catch_up && is_pending(region, member.peer.id))
}

/// Transfers the leadership to a peer that suits the rules better.
fn misplaced_leader(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>) -> Option<Plan> {
    let from = region.leader?.store_id;
    let current = Some(fit.leader_rank(from)).filter(|rank| *rank != LeaderRank::Wanted)?;
    let (rank, to) = ctx.best_leader(region, &Layout::of(&ctx.cluster, region), |store| ctx.accepts_leaders(store))?;
    (rank < current).then(|| plan(region, "fix-leader-role", vec![Step::TransferLeader { from, to }]))
}

/// Promotes a learner of a voting rule.
fn missing_vote(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>) -> Option<Plan> {
    let is_due = |(fit, member): &(&RuleFit<'_>, &Member<'_>)| {
        fit.rule.votes() && !member.votes() && member.health == Health::Healthy
    };
    let (_, learner) = fit.assigned().find(is_due).filter(|_| !is_disabled(ctx, Repair::Missing))?;
    Some(plan(region, "promote-learner", vec![Step::Promote(learner.peer)]))
}

/// Demotes a voter of a learner rule.
fn surplus_vote(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>) -> Option<Plan> {
    let (_, voter) = fit.assigned().find(|(fit, member)| !fit.rule.votes() && member.votes())?;
    let steps = ctx.demote(region, &voter.peer).filter(|_| has_its_voters(fit))?;
    Some(plan(region, "fix-demote-voter", steps))
}

/// Adds a peer to a rule that is short, or that waits for the promotion of a learner that has become unreachable.
fn missing_peer<'a>(ctx: &PlanContext<'a>, region: &Region, fit: &Fit<'a>, rule: &RuleFit<'a>) -> Option<Plan> {
    if is_disabled(ctx, Repair::Missing) {
        return None;
    }
    let is_stuck = |member: &&Member<'_>| rule.rule.votes() && !member.votes() && !is_usable(ctx, region, member);
    let (slot, holder) = match rule.members.iter().find(is_stuck) {
        Some(stuck) => (Slot::vacant(rule, Some(stuck.peer.store_id)), None),
        None if rule.is_short() => vacancy(ctx, region, fit, rule)?,
        None => return None,
    };
    let new = new_peer(ctx.best_store(region, &slot)?.id);
    if let Some(holder) = holder {
        return Some(plan(region, "make-room-for-replica", ctx.replace(region, &holder, new)?));
    }
    let steps = [Step::AddLearner(new)].into_iter().chain(rule.rule.votes().then_some(Step::Promote(new)));
    Some(plan(region, "make-up-replica", steps.collect()))
}

/// Returns a place that some store could fill to help a short rule. If the peers of other rules hold all stores that
/// suit it, this is the place of such a peer, which is returned too and must move.
pub(super) fn vacancy<'a>(
    ctx: &PlanContext<'a>,
    region: &Region,
    fit: &Fit<'a>,
    short: &RuleFit<'a>,
) -> Option<(Slot<'a>, Option<Peer>)> {
    // With two voters of three, the loss of either store would stop the region.
    let is_only_default = fit.rules.len() == 1 && short.rule.is_default() && short.rule.label_constraints.is_empty();
    if is_only_default && !ctx.cluster.has_stores_for_replicas() {
        return None;
    }
    let has_store = |slot: &Slot<'a>| ctx.candidates(region, slot).next().is_some();
    let own = Slot::vacant(short, None);
    if has_store(&own) {
        return Some((own, None));
    }
    let is_suitable = |store: &&StoreView| own.accepts(store) && ctx.accepts_peers(store);
    let mut holders = fit.assigned().filter(|(holder, _)| !std::ptr::eq(holder.rule, short.rule));
    holders.find_map(|(_, member)| {
        let slot = Slot::occupied(fit, member.store.filter(is_suitable)?).filter(has_store)?;
        Some((slot, Some(member.peer)))
    })
}

fn plan(region: &Region, desc: &'static str, steps: Vec<Step>) -> Plan {
    Plan::new(region.meta.id, desc, Kind::Replica, steps)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, TestCluster, heartbeat, labelled, peer, voter};
    use super::*;
    use proto::metapb::StoreState;
    use std::assert_matches;
    use std::time::Duration;

    fn planned(env: &TestCluster) -> Option<&'static str> {
        let region = env.region_tree.by_id(1).expect("a region");
        check(&env.context(), region).or_else(|| relocate(&env.context(), region)).map(|plan| plan.desc)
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
                    env.set_rules(&["voter 3 @zone"]);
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
        assert_matches!(plan.steps[0], Step::EnterJoint { .. }, "no peer is added: {plan:?}");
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
    fn a_peer_makes_room_for_a_rule_that_needs_its_store() {
        let mut env = TestCluster::new(2);
        env.stores.insert(1, labelled(1, "zone=a"));
        env.set_rules(&["leader 1", "learner 1 zone=a"]);
        env.region(1, &[voter(1)]);
        assert_eq!(planned(&env), Some("make-room-for-replica"));
        env.region(2, &[voter(2)]);
        assert_eq!(planned(&env), Some("make-up-replica"));
    }

    #[test]
    fn leader_transfers_before_its_removal() {
        let mut env = TestCluster::new(4);
        env.region(1, &[voter(1), voter(2), voter(3)]);
        env.stores.get_mut(&1).expect("a store").state = StoreState::Offline;
        let region = env.region_tree.by_id(1).expect("a region");
        let steps = check(&env.context(), region).expect("a plan").steps;
        assert_matches!(steps[0], Step::AddLearner(new) if new.store_id == 4);
        assert_matches!(steps[1], Step::TransferLeader { from: 1, .. });
        assert!(matches!(steps[2], Step::EnterJoint { .. }) && matches!(steps[3], Step::LeaveJoint(2)));
        assert!(matches!(steps[4], Step::RemovePeer(old) if old.store_id == 1) && steps.len() == 5);
        env.config.enable_joint_consensus = false;
        let steps = check(&env.context(), region).expect("a plan").steps;
        assert!(matches!(steps[1], Step::Promote(_)) && matches!(steps[2], Step::TransferLeader { .. }));
    }

    #[test]
    fn replica_moves_out_of_a_shared_zone_if_a_free_one_exists() {
        let mut env = TestCluster::new(4);
        env.set_rules(&["voter 3 @zone"]);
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
