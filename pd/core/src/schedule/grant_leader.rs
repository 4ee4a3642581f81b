//! The grant-leader scheduler: makes the voters on chosen stores the leaders of their regions.
//!
//! It is the weakest wish about leaders. It yields to evictions, placement rules, region labels and the range
//! schedulers, and a store that is silent, slow, offline or stopping gets nothing. The patrol finds its regions.

use super::operator::{Kind, Plan};
use super::placement::PlanContext;
use super::step::Step;
use super::view::{is_joint, voters};
use crate::region_tree::Region;
use proto::metapb::Peer;

impl PlanContext<'_> {
    /// Returns whether a store is granted leaders, and can take them now. Balancing then leaves its leaders alone.
    pub fn is_granted(&self, store: u64) -> bool {
        self.cluster.config.schedulers.grant_leader.contains(&store) && self.accepts_leaders(store)
    }
}

/// Plans the transfer of a region's leader to the granted store with the lowest score.
pub(super) fn check(ctx: &PlanContext<'_>, region: &Region) -> Option<Plan> {
    let from = region.leader?.store_id;
    if ctx.cluster.config.schedulers.grant_leader.is_empty() || ctx.is_granted(from) {
        return None;
    }
    let voters = voters(region);
    if is_joint(region) || !ctx.may_balance(region) || !ctx.cluster.has_quorum(region, &voters) {
        return None;
    }
    let may_take = |peer: &Peer| {
        ctx.is_granted(peer.store_id) && ctx.cluster.is_healthy(region, peer) && ctx.may_lead(region, peer.store_id)
    };
    let score = |peer: &Peer| ctx.leader_score(peer.store_id);
    let to = voters.into_iter().filter(may_take).min_by(|a, b| score(a).total_cmp(&score(b)))?;
    Some(Plan::new(region.meta.id, "grant-leader", Kind::Leader, vec![Step::TransferLeader { from, to }]))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{TestCluster, labelled, voter};
    use super::super::view::StoreView;
    use super::*;
    use proto::metapb::StoreState;

    #[test]
    fn a_grant_yields_to_evictions_rules_and_the_state_of_its_store() {
        fn store(env: &mut TestCluster) -> &mut StoreView {
            env.stores.get_mut(&2).expect("a store")
        }
        let grants = |change: fn(&mut TestCluster)| {
            let mut env = TestCluster::new(3);
            env.stores.insert(1, labelled(1, "zone=a"));
            env.region(1, &[1, 2, 3].map(voter));
            env.config.schedulers.grant_leader.insert(2);
            change(&mut env);
            check(&env.context(), env.region_tree.by_id(1).expect("a region")).map(|plan| plan.steps)
        };
        assert_eq!(grants(|_| {}), Some(vec![Step::TransferLeader { from: 1, to: voter(2) }]));
        assert_eq!(grants(|env| env.config.schedulers.evict_leader.extend([2])), None);
        assert_eq!(grants(|env| env.config.schedulers.grant_leader.extend([1])), None);
        assert_eq!(grants(|env| env.set_rules(&["leader 1 zone=a", "follower 2"])), None);
        assert_eq!(grants(|env| store(env).is_busy = true), None);
        assert_eq!(grants(|env| store(env).slow_score = 100), None);
        assert_eq!(grants(|env| store(env).has_reported = false), None);
        assert_eq!(grants(|env| store(env).state = StoreState::Offline), None);
    }
}
