//! Placement rules: how many peers of which role each key range has, and on which stores.
//!
//! The bounds of all rules cut the key space into *spans*. The rules in force in each span are computed when the rules
//! change, so a region's rules cost one binary search. Regions are split at the bounds, and not merged across them.
//!
//! The rule `pd/default` takes its count, location labels and isolation level from the replication settings.

mod rule;
mod set;

pub use rule::{Constraint, ConstraintOp, DEFAULT_RULE, Role, Rule, RuleError};
pub use set::{Bundle, RuleGroup, RuleSet};

use super::config::{REPLICAS_MAX, ScheduleConfig};
use super::operator::Plan;
use crate::region_tree::Region;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The maximum number of rules.
const RULES_MAX: usize = 100_000;
/// The maximum number of rules that cover one key, including the cancelled ones.
const OVERLAP_MAX: usize = 256;

/// A set of rules, indexed by key.
#[derive(Clone, Debug)]
pub struct PlacementRules {
    set: RuleSet,
    /// In key order. The first starts at the empty key.
    spans: Vec<Span>,
}

/// The keys from one bound to the next.
#[derive(Clone, Debug)]
struct Span {
    start: Bytes,
    in_force: Vec<Rc<Rule>>,
    /// The number of rules that cover the span.
    overlap: usize,
}

impl PlacementRules {
    /// Returns the rules of a new cluster: only `pd/default`.
    pub fn initial(config: &ScheduleConfig) -> PlacementRules {
        let mut set = RuleSet::default();
        set.insert(Rule::initial(config));
        PlacementRules::new(set)
    }

    /// Indexes a set of rules.
    ///
    /// Cost: sorts the bounds of all rules.
    pub fn new(set: RuleSet) -> PlacementRules {
        let rules = set.rules();
        // For each bound, the positions in `rules` of those that start or end there.
        let mut bounds: BTreeMap<Bytes, Vec<usize>> = BTreeMap::from([(Bytes::new(), Vec::new())]);
        for (position, rule) in rules.iter().enumerate() {
            bounds.entry(rule.start_key.clone()).or_default().push(position);
            if !rule.end_key.is_empty() {
                bounds.entry(rule.end_key.clone()).or_default().push(position);
            }
        }
        let mut covering = BTreeSet::new();
        let span = |(start, positions): (Bytes, Vec<usize>)| {
            for position in positions {
                if !covering.remove(&position) {
                    covering.insert(position);
                }
            }
            let last_first = covering.iter().rev().take(OVERLAP_MAX).map(|position| rules[*position]);
            Span { start, in_force: in_force(&set, last_first), overlap: covering.len() }
        };
        let spans = bounds.into_iter().map(span).collect();
        PlacementRules { set, spans }
    }

    /// Checks that the rules describe a Raft group for every key.
    pub fn validate(&self) -> Result<(), RuleError> {
        if self.set.len() > RULES_MAX {
            return Err(RuleError::Combination(format!("there would be more than {RULES_MAX} rules")));
        }
        let defect = self.spans.iter().enumerate().find_map(|(at, span)| Some((at, span.defect()?)));
        let Some((at, defect)) = defect else { return Ok(()) };
        let bound = |at: usize| self.spans.get(at).map_or_else(String::new, |span| hex::encode_upper(&span.start));
        Err(RuleError::Combination(format!("{defect} for range {{{}, {}}}", bound(at), bound(at + 1))))
    }

    /// Returns the definitions.
    pub fn set(&self) -> &RuleSet {
        &self.set
    }

    /// Returns the rules with `pd/default` updated from the settings, or `None` if that changes nothing.
    pub fn with_settings(&self, config: &ScheduleConfig) -> Option<PlacementRules> {
        let current = self.set.default_rule()?;
        let updated = Some(current.with_settings(config)).filter(|updated| *updated != **current)?;
        let mut set = self.set.clone();
        set.insert(updated);
        Some(PlacementRules::new(set))
    }

    fn span_at(&self, key: &[u8]) -> usize {
        // The first span needs no comparison, and is often the only one.
        self.spans[1..].partition_point(|span| *span.start <= *key)
    }

    /// Returns the rules in force at the start of a region, in order.
    pub fn of(&self, region: &Region) -> &[Rc<Rule>] {
        &self.spans[self.span_at(&region.meta.start_key)].in_force
    }

    /// Returns, for each part of a rule's range in key order, whether a later rule or group cancels it there.
    pub fn cancellations<'a>(&'a self, rule: &'a Rule) -> impl Iterator<Item = bool> {
        let spans = self.spans[self.span_at(&rule.start_key)..].iter().take_while(|span| rule.covers(&span.start));
        spans.map(|span| !span.in_force.iter().any(|kept| kept.group_id == rule.group_id && kept.id == rule.id))
    }

    /// Returns how many voters and how many peers in all the rules of a region ask for.
    pub fn wanted(&self, region: &Region) -> (usize, usize) {
        let rules = self.of(region);
        (count(rules, Rule::votes), count(rules, |_| true))
    }

    fn bounds_inside<'a>(&'a self, region: &'a Region) -> impl Iterator<Item = &'a Bytes> {
        let later = self.spans[self.span_at(&region.meta.start_key) + 1..].iter();
        later.map(|span| &span.start).take_while(|key| region.contains(key))
    }

    /// Returns whether a bound of a rule is inside a region.
    pub fn divides(&self, region: &Region) -> bool {
        self.bounds_inside(region).next().is_some()
    }

    /// Returns whether no bound of a rule separates two adjacent regions.
    pub fn may_merge(&self, one: &Region, other: &Region) -> bool {
        let border = Ord::max(&one.meta.start_key, &other.meta.start_key);
        self.spans[self.span_at(border)].start != *border
    }

    /// Plans the split of a region at the bounds inside it.
    pub fn plan_split(&self, region: &Region) -> Option<Plan> {
        Plan::split_at(region.meta.id, "rule-split-region", self.bounds_inside(region))
    }

    /// Returns the key ranges in which other rules are in force than in `old`. An empty end is unbounded.
    pub fn changed_since(&self, old: &PlacementRules) -> Vec<(Bytes, Bytes)> {
        let bounds: BTreeSet<&Bytes> = self.spans.iter().chain(&old.spans).map(|span| &span.start).collect();
        let ends = bounds.iter().skip(1).copied().cloned().chain([Bytes::new()]);
        let differs = |key: &[u8]| self.spans[self.span_at(key)].in_force != old.spans[old.span_at(key)].in_force;
        bounds.iter().copied().cloned().zip(ends).filter(|(start, _)| differs(start)).collect()
    }
}

impl Span {
    fn defect(&self) -> Option<String> {
        let rules = &self.in_force;
        Some(if rules.is_empty() {
            "no rule".into()
        } else if self.overlap > OVERLAP_MAX {
            format!("more than {OVERLAP_MAX} rules")
        } else if count(rules, |rule| rule.role == Role::Leader) > 1 {
            "multiple leader replicas".into()
        } else if count(rules, |rule| matches!(rule.role, Role::Leader | Role::Voter)) == 0 {
            "needs at least one leader or voter".into()
        } else if count(rules, |_| true) as u64 > REPLICAS_MAX {
            format!("more than {REPLICAS_MAX} replicas")
        } else {
            return None;
        })
    }
}

fn count(rules: &[Rc<Rule>], selects: impl Fn(&Rule) -> bool) -> usize {
    rules.iter().filter(|rule| selects(rule)).map(|rule| rule.count).sum()
}

/// Takes the rules that cover a span, last first, and returns those that no later one cancels, in order.
fn in_force<'a>(set: &RuleSet, last_first: impl Iterator<Item = &'a Rc<Rule>>) -> Vec<Rc<Rule>> {
    let mut kept: Vec<Rc<Rule>> = Vec::new();
    for rule in last_first {
        match kept.last() {
            Some(later) if later.group_id == rule.group_id && later.overrides => {}
            Some(later) if later.group_id != rule.group_id && set.group_overrides(&later.group_id) => break,
            _ => kept.push(Rc::clone(rule)),
        }
    }
    kept.reverse();
    kept
}

#[cfg(test)]
mod tests {
    use super::super::testing::rule;
    use super::*;
    use base::Prng;

    const KEYS: [&str; 7] = ["", "a", "b", "c", "d", "e", ""];

    fn region(start: &'static str, end: &'static str) -> Region {
        let meta = proto::metapb::Region { start_key: start.into(), end_key: end.into(), ..Default::default() };
        Region { meta, ..Region::default() }
    }

    /// Keeps each rule that covers `key` unless a later one cancels it.
    fn scan(set: &RuleSet, key: &str) -> Vec<Rc<Rule>> {
        let covering: Vec<Rc<Rule>> =
            set.rules().into_iter().filter(|rule| rule.covers(key.as_bytes())).cloned().collect();
        let group = |rule: &Rule| set.group(&rule.group_id).expect("a group");
        let order = |rule: &Rule| (group(rule).index, rule.group_id.clone(), rule.index, rule.id.clone());
        assert!(covering.is_sorted_by_key(|rule| order(rule)));
        let cancels = |later: &Rule, rule: &Rule| {
            order(later) > order(rule)
                && if later.group_id == rule.group_id { later.overrides } else { group(later).overrides }
        };
        covering.iter().filter(|rule| !covering.iter().any(|later| cancels(later, rule))).cloned().collect()
    }

    #[test]
    fn the_index_agrees_with_a_scan_of_the_rules() {
        let (mut prng, mut old) = (Prng::new(5), PlacementRules::initial(&ScheduleConfig::default()));
        for step in 0..1_000 {
            let (mut set, start) = (old.set().clone(), prng.below(6));
            let mut new = rule(&format!("g{}/r{}", prng.below(3), prng.below(3)), "voter 1");
            new.start_key = KEYS[start as usize].into();
            new.end_key = KEYS[prng.range(start + 1, 7) as usize].into();
            (new.index, new.overrides) = (prng.below(3) as i64, prng.one_in(4));
            let id = format!("g{}", prng.below(3));
            set.delete_rule(&id, &format!("r{}", prng.below(3)));
            set.set_group(RuleGroup { id, index: prng.below(3) as i64 - 1, overrides: prng.one_in(3) }).expect("valid");
            set.set_rule(new).expect("valid");
            let rules = PlacementRules::new(set);
            let changed = rules.changed_since(&old);
            for key in &KEYS[..6] {
                let expected = scan(rules.set(), key);
                assert_eq!(rules.of(&region(key, "")), expected, "step {step}, key {key}");
                let is_listed = changed.iter().any(|(start, end)| start <= key && (end.is_empty() || end > key));
                assert_eq!(is_listed, expected != scan(old.set(), key), "step {step}, key {key}");
            }
            old = rules;
        }
    }

    #[test]
    fn regions_are_split_at_bounds_and_not_merged_across_them() {
        let mut set = PlacementRules::initial(&ScheduleConfig::default()).set().clone();
        set.set_rule(Rule { start_key: "b".into(), end_key: "d".into(), ..rule("g/r", "learner 1") }).expect("valid");
        let rules = PlacementRules::new(set);
        for (start, end, expected) in [("", "", 2), ("", "b", 0), ("b", "d", 0), ("c", "e", 1), ("d", "", 0)] {
            assert_eq!(rules.bounds_inside(&region(start, end)).count(), expected, "{start}..{end}");
        }
        let merges = KEYS.windows(3).map(|keys| rules.may_merge(&region(keys[0], keys[1]), &region(keys[1], keys[2])));
        assert_eq!(merges.collect::<Vec<_>>(), [true, false, true, false, true]);
        assert_eq!([region("a", "b"), region("b", "c")].map(|region| rules.wanted(&region)), [(3, 3), (3, 4)]);
    }
}
