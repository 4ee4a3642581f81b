//! The *fit* of a region: the best assignment of its peers to its placement rules.
//!
//! A peer can be assigned to one rule whose constraints its store meets, even if it has the wrong role. The other peers
//! are *orphans*. Assignments are compared rule by rule, by their [`Score`]s.

use super::rules::{Role, Rule};
use super::view::{Cluster, StoreView, is_leader_peer};
use crate::region_tree::Region;
use proto::metapb::{Peer, PeerRole};
use std::cmp::Reverse;
use std::rc::Rc;

/// The search for a fit tries at most this many alternatives, and then keeps the best so far. That is exhaustive for
/// up to six peers under any rules, and for more if few rules compete for them. An ordinary region has no alternative.
const ALTERNATIVES_MAX: usize = 1024;
/// Sets of members are bit masks. Further peers are orphans.
const MEMBERS_MAX: usize = u64::BITS as usize;

/// The state of a peer, best first. It breaks ties between assignments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Reachable and not pending.
    Healthy,
    /// Pending or unreachable.
    Unhealthy,
    /// On a store that is being removed, or is unknown.
    Offline,
    /// Silent for `max-store-down-time`.
    Down,
}

/// A peer, with what the fit needs to know about it.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Member<'a> {
    pub peer: Peer,
    pub store: Option<&'a StoreView>,
    pub is_leader: bool,
    pub health: Health,
}

impl Member<'_> {
    /// Returns whether the peer is not a learner.
    pub fn votes(&self) -> bool {
        self.peer.role() != PeerRole::Learner
    }

    /// Returns whether the peer must be replaced.
    pub fn is_lost(&self) -> bool {
        self.health >= Health::Offline
    }

    /// Returns whether the peer has the role that a rule asks for.
    pub fn has_role(&self, role: Role) -> bool {
        match role {
            Role::Voter => self.votes(),
            Role::Leader => self.is_leader,
            Role::Follower => self.votes() && !self.is_leader,
            Role::Learner => !self.votes(),
        }
    }
}

/// How well some peers meet one rule. Greater is better, and the fields count in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Score {
    pub peers: usize,
    pub right_roles: usize,
    /// The sum of [`Rule::distance`] over all pairs of the peers.
    pub isolation: u128,
}

/// The peers that are assigned to one rule.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct RuleFit<'a> {
    pub rule: &'a Rule,
    pub members: Vec<Member<'a>>,
    pub score: Score,
}

impl RuleFit<'_> {
    /// Returns whether the rule lacks peers.
    pub fn is_short(&self) -> bool {
        self.members.len() < self.rule.count
    }

    /// Returns whether no two of the peers share a failure domain.
    pub fn is_fully_isolated(&self) -> bool {
        let pairs = self.members.len() * self.members.len().saturating_sub(1) / 2;
        self.score.isolation == pairs as u128 * self.rule.distance_max()
    }
}

/// An assignment of a region's peers to its rules.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Fit<'a> {
    pub rules: Vec<RuleFit<'a>>,
    pub orphans: Vec<Member<'a>>,
}

impl<'a> Fit<'a> {
    /// Returns whether each rule has all its peers in the right role, and there are no orphans.
    pub fn is_satisfied(&self) -> bool {
        self.orphans.is_empty() && self.rules.iter().all(|fit| fit.score.right_roles == fit.rule.count)
    }

    /// Returns the scores of the rules in order. Compare them lexicographically.
    pub fn scores(&self) -> impl Iterator<Item = Score> {
        self.rules.iter().map(|fit| fit.score)
    }

    /// Returns the peers that have a rule, each with it.
    pub fn assigned(&self) -> impl Iterator<Item = (&RuleFit<'a>, &Member<'a>)> {
        self.rules.iter().flat_map(|fit| fit.members.iter().map(move |member| (fit, member)))
    }

    /// Returns the rule of the peer on `store`.
    pub fn rule_on(&self, store: u64) -> Option<&RuleFit<'a>> {
        self.assigned().find(|(_, member)| member.peer.store_id == store).map(|(fit, _)| fit)
    }

    /// Returns how well the peer on `store` suits the rules as the leader.
    pub fn leader_rank(&self, store: u64) -> LeaderRank {
        match self.rule_on(store).map(|fit| fit.rule.role) {
            Some(Role::Voter) if self.rules.iter().any(|fit| fit.rule.role == Role::Leader) => LeaderRank::Substitute,
            Some(Role::Leader | Role::Voter) => LeaderRank::Wanted,
            Some(Role::Follower) => LeaderRank::Follower,
            Some(Role::Learner) | None => LeaderRank::Leaving,
        }
    }
}

/// How well a leader suits the rules, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderRank {
    /// The rules ask for this leader.
    Wanted,
    /// Its rule lets it lead, but another rule asks for the leader.
    Substitute,
    /// Its rule forbids it to lead.
    Follower,
    /// It is going to be demoted or removed.
    Leaving,
}

/// The rules and the peers of a region, as they are or as they would be after a change.
#[derive(Clone, Debug)]
pub struct Layout<'a> {
    rules: &'a [Rc<Rule>],
    members: Vec<Member<'a>>,
}

impl<'a> Layout<'a> {
    /// Returns the present layout of a region.
    pub fn of(cluster: &Cluster<'a>, region: &Region) -> Layout<'a> {
        let member = |peer: &Peer| {
            let store = cluster.stores.get(&peer.store_id);
            let health = health(cluster, region, peer, store);
            Member { peer: *peer, store, is_leader: is_leader_peer(region, peer), health }
        };
        Layout { rules: cluster.rules.of(region), members: region.meta.peers.iter().map(member).collect() }
    }

    /// Returns the layout without the peer on `store`.
    pub fn without(mut self, store: u64) -> Layout<'a> {
        self.members.retain(|member| member.peer.store_id != store);
        self
    }

    /// Returns the layout with a healthy peer on `store`, in place of any that is there.
    pub fn with(self, store: &'a StoreView, role: PeerRole) -> Layout<'a> {
        let mut layout = self.without(store.id);
        let peer = Peer { store_id: store.id, role: role.into(), ..Peer::default() };
        layout.members.push(Member { peer, store: Some(store), is_leader: false, health: Health::Healthy });
        layout
    }

    /// Returns the layout with its leader on `store`.
    pub fn led_from(mut self, store: u64) -> Layout<'a> {
        self.members.iter_mut().for_each(|member| member.is_leader = member.peer.store_id == store);
        self
    }

    /// Returns how well the peer on `store` would suit the rules if it led.
    pub fn leader_rank(&self, store: u64) -> LeaderRank {
        self.clone().led_from(store).fit().leader_rank(store)
    }

    /// Finds the best assignment.
    pub fn fit(&self) -> Fit<'a> {
        let choices = self.assign(self.rules, 0, &mut { ALTERNATIVES_MAX });
        let taken = choices.iter().fold(0, |taken, (chosen, _)| taken | chosen);
        let rule_fit = |(rule, (chosen, score)): (&'a Rc<Rule>, (u64, Score))| RuleFit {
            rule,
            members: self.select(chosen).copied().collect(),
            score,
        };
        let orphans = self.members.iter().enumerate().filter(|(at, _)| !contains(taken, *at));
        Fit {
            rules: self.rules.iter().zip(choices).map(rule_fit).collect(),
            orphans: orphans.map(|(_, member)| *member).collect(),
        }
    }

    /// Returns the best choice of members for each of `rules`, from those that are not `taken`.
    fn assign(&self, rules: &[Rc<Rule>], taken: u64, alternatives: &mut usize) -> Vec<(u64, Score)> {
        let Some((rule, later)) = rules.split_first() else { return Vec::new() };
        let candidates = self.candidates(rule, later, taken);
        let mut picks: Vec<usize> = (0..rule.count.min(candidates.len())).collect();
        let mut best: Vec<(u64, Score)> = Vec::new();
        loop {
            let chosen = picks.iter().fold(0, |chosen, pick| chosen | 1_u64 << candidates[*pick]);
            let score = self.score(rule, chosen);
            if best.first().is_none_or(|(_, best)| score >= *best) {
                let mut choices = self.assign(later, taken | chosen, alternatives);
                choices.insert(0, (chosen, score));
                if choices.iter().map(|(_, score)| score).gt(best.iter().map(|(_, score)| score)) {
                    best = choices;
                }
            }
            if *alternatives == 0 || !next_combination(&mut picks, candidates.len()) {
                return best;
            }
            *alternatives -= 1;
        }
    }

    /// Returns the positions of the members that can be assigned to `rule`, the most promising first.
    fn candidates(&self, rule: &Rule, later: &[Rc<Rule>], taken: u64) -> Vec<usize> {
        let matches = |rule: &Rule, at: usize| self.members[at].store.is_some_and(|store| rule.matches(store));
        let all = 0..self.members.len().min(MEMBERS_MAX);
        let mut candidates: Vec<usize> = all.filter(|at| !contains(taken, *at) && matches(rule, *at)).collect();
        if candidates.len() > rule.count {
            candidates.sort_by_cached_key(|at| {
                let (member, other_uses) = (&self.members[*at], later.iter().filter(|rule| matches(rule, *at)).count());
                (!member.has_role(rule.role), member.health, other_uses, Reverse(member.is_leader))
            });
        }
        candidates
    }

    fn select(&self, set: u64) -> impl Iterator<Item = &Member<'a>> + Clone {
        self.members.iter().enumerate().filter(move |(at, _)| contains(set, *at)).map(|(_, member)| member)
    }

    fn score(&self, rule: &Rule, chosen: u64) -> Score {
        let mut stores = self.select(chosen).filter_map(|member| member.store);
        let mut isolation = 0;
        while let Some(store) = stores.next() {
            isolation += stores.clone().map(|other| rule.distance(store, other)).sum::<u128>();
        }
        let right_roles = self.select(chosen).filter(|member| member.has_role(rule.role)).count();
        Score { peers: chosen.count_ones() as usize, right_roles, isolation }
    }
}

fn contains(set: u64, at: usize) -> bool {
    at < MEMBERS_MAX && set >> at & 1 == 1
}

/// Advances ascending `picks` below `limit` to the next combination. Returns false after the last one.
fn next_combination(picks: &mut [usize], limit: usize) -> bool {
    let size = picks.len();
    let Some(at) = (0..size).rfind(|at| picks[*at] + size - at < limit) else { return false };
    let first = picks[at] + 1;
    picks[at..].iter_mut().zip(first..).for_each(|(pick, value)| *pick = value);
    true
}

fn health(cluster: &Cluster<'_>, region: &Region, peer: &Peer, store: Option<&StoreView>) -> Health {
    let Some(store) = store.filter(|store| store.is_up()) else { return Health::Offline };
    let down_time_max = cluster.config.max_store_down_time.as_secs();
    let is_reported_down = |down: &proto::pdpb::PeerStats| {
        down.peer.is_some_and(|down| down.id == peer.id) && down.down_seconds >= down_time_max.max(1)
    };
    if store.is_down(cluster.now, cluster.config) || region.down_peers.iter().any(is_reported_down) {
        Health::Down
    } else if cluster.is_healthy(region, peer) {
        Health::Healthy
    } else {
        Health::Unhealthy
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{TestCluster, labelled, peer, voter};
    use super::*;
    use base::Prng;

    /// Returns the scores of the assignment that gives member `i` to rule `owners[i]`, or `None` if it is not allowed.
    fn evaluate(layout: &Layout<'_>, owners: &[usize]) -> Option<Vec<Score>> {
        let score = |(position, rule): (usize, &Rc<Rule>)| {
            let own = layout.members.iter().zip(owners).filter(|(_, owner)| **owner == position);
            let (members, stores): (Vec<&Member<'_>>, Vec<&StoreView>) =
                own.map(|(member, _)| (member, member.store.expect("a store"))).unzip();
            let both_ways: u128 = stores.iter().flat_map(|a| stores.iter().map(|b| rule.distance(a, b))).sum();
            let right_roles = members.iter().filter(|member| member.has_role(rule.role)).count();
            let is_allowed = members.len() <= rule.count && stores.iter().all(|store| rule.matches(store));
            is_allowed.then_some(Score { peers: members.len(), right_roles, isolation: both_ways / 2 })
        };
        layout.rules.iter().enumerate().map(score).collect()
    }

    fn draw(prng: &mut Prng) -> TestCluster {
        let mut env = TestCluster::new(0);
        let mut peers = Vec::new();
        for id in 1..=prng.range(1, 7) {
            env.stores.insert(id, labelled(id, &format!("zone=z{} host=h{}", prng.below(3), prng.below(2))));
            peers.push(if id > 1 && prng.one_in(4) { peer(id, PeerRole::Learner) } else { voter(id) });
        }
        env.region(1, &peers);
        let spec = |_| {
            let role = ["voter 1", "voter 2", "voter 3", "leader 1", "follower 2", "learner 1"][prng.below(6) as usize];
            let constraint = ["", "", "zone=z0", "zone!=z1", "host=h1"][prng.below(5) as usize];
            format!("{role} {constraint} {}", ["", "@zone", "@zone @host"][prng.below(3) as usize])
        };
        let mut specs: Vec<String> = (0..3).map(spec).collect();
        specs.truncate(prng.range(1, 4) as usize);
        env.set_rules(&specs);
        env
    }

    #[test]
    fn the_fit_is_the_best_of_all_assignments() {
        for seed in 0..300 {
            let env = draw(&mut Prng::new(seed));
            let layout = Layout::of(&env.cluster(), env.region_tree.by_id(1).expect("a region"));
            let (fit, options, peers) = (layout.fit(), layout.rules.len() + 1, layout.members.len() as u32);
            let owners = |code: usize| (0..peers).map(|at| code / options.pow(at) % options).collect::<Vec<_>>();
            let best = (0..options.pow(peers)).filter_map(|code| evaluate(&layout, &owners(code))).max();
            assert_eq!(Some(fit.scores().collect()), best, "seed {seed}");
            let owner = |member: &Member<'_>| {
                let position = fit.rules.iter().position(|fit| fit.members.iter().any(|own| own.peer == member.peer));
                position.unwrap_or(options)
            };
            assert_eq!(evaluate(&layout, &layout.members.iter().map(owner).collect::<Vec<_>>()), best, "seed {seed}");
            assert_eq!(fit.assigned().count() + fit.orphans.len(), layout.members.len(), "seed {seed}");
        }
    }

    #[test]
    fn the_least_healthy_peer_is_the_orphan() {
        for silent in 1..=4 {
            let mut env = TestCluster::new(4);
            env.region(1, &[1, 2, 3, 4].map(voter));
            env.stores.get_mut(&silent).expect("a store").has_reported = false;
            let fit = env.cluster().fit(env.region_tree.by_id(1).expect("a region"));
            assert_eq!(fit.orphans.iter().map(|orphan| orphan.peer.store_id).collect::<Vec<_>>(), [silent]);
        }
    }

    #[test]
    fn the_search_is_bounded_for_any_number_of_peers() {
        let mut env = TestCluster::new(100);
        env.region(1, &(1..=100).map(voter).collect::<Vec<_>>());
        env.set_rules(&["voter 20", "follower 20", "leader 1"]);
        let fit = env.cluster().fit(env.region_tree.by_id(1).expect("a region"));
        assert_eq!((fit.assigned().count(), fit.orphans.len()), (41, 59));
    }
}
