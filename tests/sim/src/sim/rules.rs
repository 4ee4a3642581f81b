//! Changes the placement rules during a run, and checks at its end that they hold.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Prng;
use base::codec::{decode_memcomparable, memcomparable};
use proto::metapb::{self, PeerRole};

use super::operators::{self, hex, http_request};
use super::pd_group::PD_ENDPOINTS;
use super::workload::{Blocked, History, count};
use super::{Cluster, Feature, Plan};
use crate::client::Client;

const PAUSE_MAX_MS: u64 = 15_000;
const TIMEOUT: Duration = Duration::from_secs(2);
const CONVERGENCE_LIMIT: Duration = Duration::from_secs(600);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Rules for the keys from `start` on. They keep the number of voters, so that the faults stay survivable.
#[derive(Clone, Debug)]
struct Policy {
    start: Vec<u8>,
    leader_node: usize,
    /// Whether the other voters must not lead.
    has_followers: bool,
    learner_node: Option<usize>,
    /// Whether a rule of another group gives every region a learner.
    adds_any_learner: bool,
    voters: usize,
}

/// The inputs from which policies are drawn.
#[derive(Clone, Copy)]
struct Shape {
    nodes: usize,
    voters: usize,
    plan: Plan,
}

impl Policy {
    fn draw(prng: &mut Prng, Shape { nodes, voters, plan }: Shape) -> Policy {
        // PD accepts only encoded keys, and raw keys of API V1 are not encoded.
        let bound = plan.draw_bound(prng);
        let start = if decode_memcomparable(&bound).is_ok() { bound } else { memcomparable(&bound) };
        let mut order: Vec<usize> = (0..nodes).collect();
        prng.shuffle(&mut order);
        Policy {
            start: if prng.one_in(3) { Vec::new() } else { start },
            leader_node: order[0],
            has_followers: prng.one_in(2),
            learner_node: order.get(voters).copied().filter(|_| !plan.has(Feature::Learners) && prng.one_in(2)),
            adds_any_learner: plan.has(Feature::Learners),
            voters,
        }
    }

    /// Returns whether PD accepted the policy. It refuses one that names a node that has not joined yet.
    async fn post(&self) -> bool {
        let rule = |role: &str, count: usize, op: &str, nodes: &[usize]| {
            let (start, values) = (hex(&self.start), nodes.iter().map(usize::to_string).collect::<Vec<_>>());
            let constraint = format!(r#"{{"key":"node","op":"{op}","values":{values:?}}}"#);
            format!(
                r#"{{"id":"{role}","role":"{role}","count":{count},"start_key":"{start}","label_constraints":[{constraint}]}}"#
            )
        };
        let named: Vec<usize> = self.learner_node.into_iter().chain([self.leader_node]).collect();
        let others = if self.has_followers { "follower" } else { "voter" };
        let mut rules =
            vec![rule("leader", 1, "in", &[self.leader_node]), rule(others, self.voters - 1, "notIn", &named)];
        rules.extend(self.learner_node.map(|node| rule("learner", 1, "in", &[node])));
        let bundle = format!(r#"{{"group_index":1,"group_override":true,"rules":[{}]}}"#, rules.join(","));
        let request = http_request("POST /pd/api/v1/config/placement-rule/sim", &bundle);
        matches!(executor::timeout(TIMEOUT, request).await, Ok(Ok(true)))
    }

    /// Checks a region and the store of its leader. `stores` has the store id of each node.
    fn check(&self, region: &metapb::Region, leader: u64, stores: &[u64]) -> Result<(), String> {
        let on = |role: PeerRole| region.peers.iter().filter(move |peer| peer.role() == role).map(|peer| peer.store_id);
        let is_covered = region.start_key >= self.start;
        let learner = self.learner_node.filter(|_| is_covered).map(|node| stores[node]);
        let is_placed = match is_covered {
            true => leader == stores[self.leader_node],
            false => !region.end_key.is_empty() && region.end_key <= self.start,
        };
        let learners = on(PeerRole::Learner);
        let has_learners = if self.adds_any_learner { learners.count() == 1 } else { learners.eq(learner) };
        if is_placed && on(PeerRole::Voter).count() == self.voters && has_learners {
            return Ok(());
        }
        Err(format!("{region:?}, led by store {leader}, breaks {self:?} on stores {stores:?}"))
    }
}

impl Cluster {
    fn shape(&self) -> Shape {
        Shape { nodes: self.nodes.len(), voters: self.replicas as usize, plan: self.plan }
    }

    /// Starts the task that changes the rules, if the plan has rules. Returns the number of tasks started.
    pub(super) fn start_rule_changes(&mut self, history: Rc<History>, stop: Rc<Cell<bool>>) -> u64 {
        if !self.plan.rules {
            return 0;
        }
        let (mut prng, shape) = (self.prng.fork(), self.shape());
        self.sim.spawn_on(self.client, async move {
            while !stop.get() {
                if history.blocked.get() == Blocked::Nothing {
                    Policy::draw(&mut prng, shape).post().await;
                }
                let next = executor::now() + Duration::from_millis(prng.below(PAUSE_MAX_MS));
                while !stop.get() && executor::now() < next {
                    executor::sleep(CHECK_INTERVAL).await;
                }
            }
            count(&history.workers_done);
        });
        1
    }

    /// Gives every region a learner, whatever other rules are set.
    pub(super) fn add_learner_rule(&self) {
        let bundle = r#"{"group_index":2,"rules":[{"id":"learner","role":"learner","count":1}]}"#;
        self.retry_until_some("accept the learner rule", async move |_| {
            let request = http_request("POST /pd/api/v1/config/placement-rule/learners", bundle);
            executor::timeout(TIMEOUT, request).await.ok()?.ok()?.then_some(())
        });
    }

    /// Sets a last policy, and waits until every region meets it.
    pub(super) fn wait_until_rules_hold(&mut self) {
        let policy = Policy::draw(&mut self.prng.fork(), self.shape());
        // An operator that a fault has interrupted could hold its region for ten minutes.
        self.sim.block_on(self.client, operators::cancel_all(), TIMEOUT);
        let started = self.sim.now();
        loop {
            let stores = self.nodes.iter().map(|node| node.serving_store.load(Ordering::Relaxed)).collect();
            let checked = self.sim.block_on(self.client, enforce(policy.clone(), stores), CONVERGENCE_LIMIT);
            let Err(violation) = checked.unwrap_or_else(|| Err("PD does not respond".into())) else { return };
            assert!(self.sim.now().since(started) < CONVERGENCE_LIMIT, "seed {}: {violation}", self.seed);
            self.run_for(CHECK_INTERVAL);
        }
    }
}

/// Sets a policy, again in case a delayed request has replaced it, and checks all regions against it.
async fn enforce(policy: Policy, stores: Vec<u64>) -> Result<(), String> {
    if !policy.post().await {
        return Err(format!("PD does not accept {policy:?}"));
    }
    let (client, mut key) = (Client::new(PD_ENDPOINTS), Vec::new());
    loop {
        let (region, leader) = client.pd.region(&key).await.map_err(|status| status.message)?;
        policy.check(&region, leader, &stores)?;
        key = region.end_key.to_vec();
        if key.is_empty() {
            return Ok(());
        }
    }
}
