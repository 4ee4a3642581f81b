//! The region label rules in force, indexed by key.
//!
//! Regions are split at the bounds of every rule and are not merged across them. Two labels restrict scheduling:
//! `schedule=deny` stops balancing and merging, and `merge_option=deny` stops merging. Neither stops replica repair,
//! leader eviction, scattering or an administrator's operators.

use super::label_rule::LabelRule;
use super::operator::Plan;
use crate::region_tree::Region;
use base::UnixTime;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

const SCHEDULE: &str = "schedule";
const MERGE_OPTION: &str = "merge_option";

/// What the labels forbid between one bound and the next.
#[derive(Clone, Copy, Debug, Default)]
struct DeniedOperations {
    schedule: bool,
    merge: bool,
}

/// A set of rules.
#[derive(Debug, Default)]
pub struct RegionLabels {
    rules: BTreeMap<String, LabelRule>,
    /// Every bound of a rule, with the restrictions that start there.
    bounds: BTreeMap<Bytes, DeniedOperations>,
    expiry: Option<UnixTime>,
}

impl RegionLabels {
    /// Returns the rules by id.
    pub fn rules(&self) -> &BTreeMap<String, LabelRule> {
        &self.rules
    }

    /// Returns when the first label expires. Labels stay in force until [`RegionLabels::update`] removes them.
    pub fn expiry(&self) -> Option<UnixTime> {
        self.expiry
    }

    /// Deletes some rules, and then adds or replaces others.
    ///
    /// Cost: sorts the bounds of all rules, unless nothing changes.
    pub fn update(&mut self, deletes: &[String], sets: Vec<LabelRule>) {
        let deleted = deletes.iter().filter_map(|id| self.rules.remove(id)).count();
        if deleted == 0 && sets.is_empty() {
            return;
        }
        self.rules.extend(sets.into_iter().map(|rule| (rule.id.clone(), rule)));
        self.expiry = self.rules.values().filter_map(LabelRule::expiry).min();
        let bounds = self.rules.values().flat_map(LabelRule::ranges).flat_map(|range| [&range.start, &range.end]);
        self.bounds = bounds.map(|key| (Bytes::copy_from_slice(key), DeniedOperations::default())).collect();
        self.mark(SCHEDULE, |denied| &mut denied.schedule);
        self.mark(MERGE_OPTION, |denied| &mut denied.merge);
    }

    /// Sweeps over the bounds, and sets a flag wherever the winning value of the label `key` is `deny`.
    fn mark(&mut self, key: &str, flag: impl Fn(&mut DeniedOperations) -> &mut bool) {
        let mut ranges = Vec::new();
        for (position, rule) in self.rules.values().enumerate() {
            if let Some(label) = rule.labels.iter().rfind(|label| label.key == key) {
                let is_deny = label.value.eq_ignore_ascii_case("deny");
                ranges.extend(rule.ranges().iter().map(|range| (range, (rule.index, position), is_deny)));
            }
        }
        ranges.sort_by_key(|(range, ..)| Reverse(&range.start));
        // The ranges that have started, by precedence. One that has ended is dropped when it would win.
        let mut started = std::collections::BinaryHeap::new();
        for (bound, denied) in &mut self.bounds {
            while let Some((range, precedence, is_deny)) = ranges.pop_if(|(range, ..)| *range.start <= **bound) {
                started.push((precedence, is_deny, range.end.as_slice()));
            }
            while started.peek().is_some_and(|(.., end)| !end.is_empty() && **end <= **bound) {
                started.pop();
            }
            *flag(denied) = started.peek().is_some_and(|(_, is_deny, _)| *is_deny);
        }
    }

    /// Returns the labels of the rules that cover all of a region.
    ///
    /// Cost: visits every rule.
    pub fn of(&self, region: &Region) -> BTreeMap<&str, &str> {
        let (start, end) = (&region.meta.start_key, &region.meta.end_key);
        let covers = |rule: &&LabelRule| rule.ranges().iter().any(|range| range.covers(start, end));
        let mut rules: Vec<&LabelRule> = self.rules.values().filter(covers).collect();
        rules.sort_by_key(|rule| rule.index);
        rules.iter().flat_map(|rule| &rule.labels).map(|label| (label.key.as_str(), label.value.as_str())).collect()
    }

    /// Returns whether no part of a region has the label `schedule=deny`.
    pub fn may_balance(&self, region: &Region) -> bool {
        !self.restrictions(region).any(|denied| denied.schedule)
    }

    /// Returns whether two adjacent regions may be merged.
    pub fn may_merge(&self, left: &Region, right: &Region) -> bool {
        let border = Ord::max(&left.meta.start_key, &right.meta.start_key);
        let mut restrictions = self.restrictions(left).chain(self.restrictions(right));
        !self.bounds.contains_key(border) && !restrictions.any(|denied| denied.schedule || denied.merge)
    }

    /// Plans the split of a region at the bounds inside it.
    pub fn plan_split(&self, region: &Region) -> Option<Plan> {
        Plan::split_at(region.meta.id, "labeler-split-region", self.inside(region).map(|(key, _)| key))
    }

    fn restrictions(&self, region: &Region) -> impl Iterator<Item = DeniedOperations> {
        let first = self.bounds.range::<[u8], _>((Unbounded, Included(&*region.meta.start_key))).next_back();
        first.into_iter().chain(self.inside(region)).map(|(_, denied)| *denied)
    }

    fn inside(&self, region: &Region) -> impl Iterator<Item = (&Bytes, &DeniedOperations)> {
        let later = self.bounds.range::<[u8], _>((Excluded(&*region.meta.start_key), Unbounded));
        later.take_while(|(key, _)| region.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use super::super::balance::{balance_leader, balance_region, evict_leader};
    use super::super::merge::{self, Splits};
    use super::super::operator::Kind;
    use super::super::step::Step;
    use super::super::testing::{NOW, TestCluster, heartbeat, voter};
    use super::*;
    use base::Prng;
    use proto::pdpb::CheckPolicy;
    use serde_json::json;
    use std::time::Duration;

    fn rule(id: &str, index: u64, label: &str, (start, end): (&str, &str)) -> LabelRule {
        let (key, value) = label.split_once('=').expect("a label");
        let labels = json!([{ "key": key, "value": value }]);
        let data = json!([{ "start_key": hex::encode(start), "end_key": hex::encode(end) }]);
        let rule = json!({ "id": id, "index": index, "labels": labels, "rule_type": "key-range", "data": data });
        LabelRule::decode(rule.to_string().as_bytes()).expect("a valid rule")
    }

    const KEYS: [&str; 9] = ["", "a", "b", "c", "d", "e", "f", "g", ""];

    /// Returns small regions 1 to 8 between the `KEYS`, on three of four stores.
    fn cluster() -> TestCluster {
        let mut env = TestCluster::new(4);
        env.config.split_merge_interval = Duration::ZERO;
        for (id, range) in (1..).zip(KEYS.windows(2)) {
            env.report(heartbeat(id, (range[0], range[1]), 1, &[voter(1), voter(2), voter(3)]));
        }
        env
    }

    #[test]
    fn merges_stop_at_bounds_and_in_denied_ranges() {
        for (label, merged) in [
            ("schedule=deny", vec![1, 2, 6, 7, 8]),
            ("merge_option=deny", vec![1, 2, 6, 7, 8]),
            ("merge_option=allow", vec![1, 2, 3, 4, 6, 7, 8]),
        ] {
            let mut env = cluster();
            env.labels.update(&[], vec![rule("r", 0, label, ("b", "d")), rule("s", 0, "k=v", ("d", "e"))]);
            let plans =
                env.region_tree.iter().filter_map(|region| merge::check(&env.context(), region, &Splits::new(NOW)));
            assert_eq!(plans.map(|plan| plan.region).collect::<Vec<_>>(), merged, "{label}");
        }
    }

    #[test]
    fn denied_regions_are_evicted_but_not_balanced() {
        let mut env = cluster();
        let planned = |env: &TestCluster| {
            let (ctx, prng) = (env.context(), &mut Prng::new(1));
            [balance_leader(&ctx, prng), balance_region(&ctx, prng), evict_leader(&ctx, 1, prng)]
                .map(|plan| plan.is_some())
        };
        env.labels.update(&[], vec![rule("r", 0, "schedule=deny", ("", ""))]);
        assert_eq!(planned(&env), [false, false, true]);
        env.labels.update(&["r".into()], Vec::new());
        assert_eq!(planned(&env), [true; 3]);
    }

    #[test]
    fn a_region_is_split_at_the_bounds_inside_it() {
        let mut env = cluster();
        env.labels.update(&[], vec![rule("r", 0, "k=v", ("a", "a2")), rule("s", 0, "k=v", ("a1", "c"))]);
        let plans: Vec<Plan> = env.region_tree.iter().filter_map(|region| env.labels.plan_split(region)).collect();
        let split = Step::Split { policy: CheckPolicy::Usekey, keys: vec!["a1".into(), "a2".into()] };
        assert_eq!(plans, [Plan::new(2, "labeler-split-region", Kind::Split, vec![split])]);
    }

    #[test]
    fn the_index_agrees_with_a_scan_of_the_rules() {
        let (mut env, mut prng) = (cluster(), Prng::new(7));
        for step in 0..500 {
            let start = prng.below(8);
            let range = (KEYS[start as usize], KEYS[prng.range(start + 1, 9) as usize]);
            let label = ["schedule=deny", "schedule=allow", "k=deny"][prng.below(3) as usize];
            let set = rule(&prng.below(6).to_string(), prng.below(3), label, range);
            env.labels.update(&[prng.below(12).to_string()], vec![set]);
            for region in env.region_tree.iter() {
                let is_denied = env.labels.of(region).get(SCHEDULE) == Some(&"deny");
                assert_eq!(env.labels.may_balance(region), !is_denied, "step {step}");
            }
        }
    }
}
