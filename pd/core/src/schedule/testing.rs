//! A small cluster for the unit tests of this module.

use super::rules::{Constraint, ConstraintOp, PlacementRules, Rule, RuleSet};
use super::view::{Cluster, StoreView};
use super::{Controller, RegionLabels, ScheduleConfig, placement::PlanContext};
use crate::region_tree::RegionTree;
use base::Instant;
use proto::metapb::{self, Peer, PeerRole};
use proto::pdpb;
use std::collections::BTreeMap;

pub(super) const NOW: Instant = Instant(1_000_000_000_000_000);

pub(super) struct TestCluster {
    pub(super) config: ScheduleConfig,
    pub(super) stores: BTreeMap<u64, StoreView>,
    pub(super) labels: RegionLabels,
    pub(super) rules: PlacementRules,
    pub(super) region_tree: RegionTree,
    pub(super) controller: Controller,
    pub(super) now: Instant,
}

pub(super) fn peer(store_id: u64, role: PeerRole) -> Peer {
    Peer { id: 100 + store_id, store_id, role: role.into(), is_witness: false }
}

pub(super) fn voter(store_id: u64) -> Peer {
    peer(store_id, PeerRole::Voter)
}

/// Returns a connected store with labels such as `zone=a host=x`.
pub(super) fn labelled(id: u64, labels: &str) -> StoreView {
    let pairs = labels.split_whitespace().filter_map(|label| label.split_once('='));
    let labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    StoreView { id, labels, last_heartbeat: NOW, has_reported: true, ..StoreView::default() }
}

/// Returns the rule `GROUP/ID` for all keys. `spec` is a role and a count, then constraints such as `zone=a|b`,
/// `zone!=a`, `zone` and `!zone`, and location labels such as `@zone`. `@zone!` is also the isolation level.
pub(super) fn rule(name: &str, spec: &str) -> Rule {
    let ((group, id), mut words) = (name.split_once('/').expect("a name"), spec.split_whitespace());
    let role = serde_json::from_value(words.next().into()).expect("a role");
    let count = words.next().and_then(|count| count.parse().ok()).expect("a count");
    let mut rule = Rule { group_id: group.into(), id: id.into(), role, count, ..Rule::default() };
    for word in words {
        if let Some(label) = word.strip_prefix('@') {
            rule.location_labels.push(label.trim_end_matches('!').into());
            rule.isolation_level.extend(label.strip_suffix('!'));
            continue;
        }
        let (key, values) = word.split_once('=').unwrap_or((word, ""));
        let op = match (key.contains('!'), values.is_empty()) {
            (false, false) => ConstraintOp::In,
            (true, false) => ConstraintOp::NotIn,
            (false, true) => ConstraintOp::Exists,
            (true, true) => ConstraintOp::NotExists,
        };
        let values = values.split_terminator('|').map(str::to_owned).collect();
        rule.label_constraints.push(Constraint { key: key.trim_matches('!').into(), op, values });
    }
    rule
}

impl TestCluster {
    /// Creates stores 1 to `stores` and no region.
    pub(super) fn new(stores: u64) -> TestCluster {
        let mut controller = Controller::default();
        controller.add_ids(1_000..1_100);
        TestCluster {
            config: ScheduleConfig::default(),
            stores: (1..=stores).map(|id| (id, labelled(id, ""))).collect(),
            labels: RegionLabels::default(),
            rules: PlacementRules::initial(&ScheduleConfig::default()),
            region_tree: RegionTree::default(),
            controller,
            now: NOW,
        }
    }

    /// Replaces all rules with these, which apply in their order. See [`rule`].
    pub(super) fn set_rules(&mut self, specs: &[impl AsRef<str>]) {
        let mut set = RuleSet::default();
        for (id, spec) in specs.iter().enumerate() {
            set.set_rule(rule(&format!("g/{id}"), spec.as_ref())).expect("a valid rule");
        }
        self.rules = PlacementRules::new(set);
    }

    pub(super) fn report(&mut self, request: pdpb::RegionHeartbeatRequest) {
        self.region_tree.heartbeat(&request, 0).expect("the heartbeat is accepted");
    }

    /// Reports region 1 with these peers. The first is the leader.
    pub(super) fn region(&mut self, conf_ver: u64, peers: &[Peer]) {
        self.report(heartbeat(1, ("", ""), conf_ver, peers));
    }

    pub(super) fn cluster(&self) -> Cluster<'_> {
        Cluster {
            now: self.now,
            config: &self.config,
            stores: &self.stores,
            labels: &self.labels,
            rules: &self.rules,
            region_tree: &self.region_tree,
        }
    }

    pub(super) fn context(&self) -> PlanContext<'_> {
        PlanContext { cluster: self.cluster(), controller: &self.controller }
    }

    /// Calls `run` with the controller and a view of the cluster.
    pub(super) fn with<T>(&mut self, run: impl FnOnce(&mut Controller, &Cluster<'_>) -> T) -> T {
        let cluster = Cluster {
            now: self.now,
            config: &self.config,
            stores: &self.stores,
            labels: &self.labels,
            rules: &self.rules,
            region_tree: &self.region_tree,
        };
        run(&mut self.controller, &cluster)
    }
}

pub(super) fn heartbeat(id: u64, range: (&str, &str), conf_ver: u64, peers: &[Peer]) -> pdpb::RegionHeartbeatRequest {
    pdpb::RegionHeartbeatRequest {
        leader: peers.first().copied(),
        region: Some(metapb::Region {
            id,
            start_key: range.0.as_bytes().to_vec().into(),
            end_key: range.1.as_bytes().to_vec().into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver, version: 1 }),
            peers: peers.to_vec(),
            ..Default::default()
        }),
        approximate_size: 5 << 20,
        approximate_keys: 10,
        ..Default::default()
    }
}
