//! The rules and groups as an administrator defines them.

use super::rule::{DEFAULT_RULE, Rule, RuleError, list};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The settings of a group of rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleGroup {
    /// The `group_id` of its rules.
    pub id: String,
    /// Groups apply in the order of their indexes, and then of their ids.
    pub index: i64,
    /// Whether the group cancels all earlier groups wherever it has a rule.
    #[serde(rename = "override")]
    pub overrides: bool,
}

impl RuleGroup {
    /// Returns whether the group has the default settings, which are not stored.
    pub fn is_plain(&self) -> bool {
        self.index == 0 && !self.overrides
    }
}

/// A group with all its rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Bundle {
    pub group_id: String,
    pub group_index: i64,
    pub group_override: bool,
    #[serde(deserialize_with = "list")]
    pub rules: Vec<Rule>,
}

/// Rules and groups. Each rule is valid by itself; [`super::PlacementRules::validate`] checks their combination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleSet {
    /// By group and id.
    rules: BTreeMap<(String, String), Rc<Rule>>,
    /// Only the groups that have an index or override others.
    groups: BTreeMap<String, RuleGroup>,
}

impl RuleSet {
    pub(super) fn len(&self) -> usize {
        self.rules.len()
    }

    /// Returns one rule.
    pub fn rule(&self, group: &str, id: &str) -> Option<&Rc<Rule>> {
        self.rules.get(&(group.to_owned(), id.to_owned()))
    }

    /// Returns `pd/default`, unless it is deleted.
    pub fn default_rule(&self) -> Option<&Rc<Rule>> {
        self.rule(DEFAULT_RULE.0, DEFAULT_RULE.1)
    }

    /// Returns all rules in the order in which they apply.
    pub fn rules(&self) -> Vec<&Rc<Rule>> {
        let mut rules: Vec<_> = self.rules.values().collect();
        rules.sort_by_cached_key(|&rule| (self.group_index(&rule.group_id), &rule.group_id, rule.index));
        rules
    }

    fn rules_of<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a Rc<Rule>> {
        let later = self.rules.range((group.to_owned(), String::new())..).map(|(_, rule)| rule);
        later.take_while(move |rule| rule.group_id == group)
    }

    fn group_index(&self, id: &str) -> i64 {
        self.groups.get(id).map_or(0, |group| group.index)
    }

    /// Returns whether a group cancels earlier ones.
    pub(super) fn group_overrides(&self, id: &str) -> bool {
        self.groups.get(id).is_some_and(|group| group.overrides)
    }

    /// Returns a group that has settings or rules.
    pub fn group(&self, id: &str) -> Option<RuleGroup> {
        let implied = || self.rules_of(id).next().map(|_| RuleGroup { id: id.to_owned(), ..RuleGroup::default() });
        self.groups.get(id).cloned().or_else(implied)
    }

    /// Returns all groups in the order in which they apply.
    pub fn groups(&self) -> Vec<RuleGroup> {
        let ids: BTreeSet<&String> = self.groups.keys().chain(self.rules.keys().map(|(group, _)| group)).collect();
        let mut groups: Vec<RuleGroup> = ids.into_iter().filter_map(|id| self.group(id)).collect();
        groups.sort_by_key(|group| group.index);
        groups
    }

    /// Returns a group with its rules in order. An unknown group has none.
    pub fn bundle(&self, id: &str) -> Bundle {
        let mut rules: Vec<Rule> = self.rules_of(id).map(|rule| Rule::clone(rule)).collect();
        rules.sort_by_key(|rule| rule.index);
        let (group_index, group_override) = (self.group_index(id), self.group_overrides(id));
        Bundle { group_id: id.to_owned(), group_index, group_override, rules }
    }

    /// Adds or replaces a rule.
    pub fn set_rule(&mut self, rule: Rule) -> Result<(), RuleError> {
        rule.validate()?;
        self.insert(rule);
        Ok(())
    }

    /// Like [`RuleSet::set_rule`], for a rule that a PD has already accepted.
    pub fn insert(&mut self, rule: Rule) {
        self.rules.insert((rule.group_id.clone(), rule.id.clone()), Rc::new(rule));
    }

    /// Deletes a rule if it exists.
    pub fn delete_rule(&mut self, group: &str, id: &str) {
        self.rules.remove(&(group.to_owned(), id.to_owned()));
    }

    /// Deletes the rules of a group whose ids start with `prefix`.
    pub fn delete_rules(&mut self, group: &str, prefix: &str) {
        let later = self.rules.range((group.to_owned(), prefix.to_owned())..).map(|(key, _)| key);
        let keys: Vec<_> = later.take_while(|(other, id)| other == group && id.starts_with(prefix)).cloned().collect();
        for key in &keys {
            self.rules.remove(key);
        }
    }

    /// Replaces the settings of a group.
    pub fn set_group(&mut self, group: RuleGroup) -> Result<(), RuleError> {
        if group.id.is_empty() {
            return Err(RuleError::Content("group ID should not be empty".into()));
        }
        if group.is_plain() {
            self.reset_group(&group.id);
        } else {
            self.groups.insert(group.id.clone(), group);
        }
        Ok(())
    }

    /// Resets the settings of a group. Its rules stay.
    pub fn reset_group(&mut self, id: &str) {
        self.groups.remove(id);
    }

    /// Replaces a group and all its rules. A rule without a group id belongs to the bundle's group.
    pub fn set_bundle(&mut self, bundle: Bundle) -> Result<(), RuleError> {
        let Bundle { group_id, group_index: index, group_override: overrides, rules } = bundle;
        self.delete_bundle(&group_id);
        for rule in rules {
            if !rule.group_id.is_empty() && rule.group_id != group_id {
                let reason = format!("rule group {} does not match group ID {group_id}", rule.group_id);
                return Err(RuleError::Content(reason));
            }
            self.set_rule(Rule { group_id: group_id.clone(), ..rule })?;
        }
        self.set_group(RuleGroup { id: group_id, index, overrides })
    }

    /// Deletes a group and its rules.
    pub fn delete_bundle(&mut self, id: &str) {
        self.delete_rules(id, "");
        self.reset_group(id);
    }

    /// Returns the rules that `other` lacks or defines differently.
    pub fn rules_not_in<'a>(&'a self, other: &'a RuleSet) -> impl Iterator<Item = &'a Rc<Rule>> {
        self.rules.iter().filter(|(key, rule)| other.rules.get(*key) != Some(*rule)).map(|(_, rule)| rule)
    }

    /// Returns the group settings that `other` lacks or defines differently.
    pub fn groups_not_in<'a>(&'a self, other: &'a RuleSet) -> impl Iterator<Item = &'a RuleGroup> {
        self.groups.values().filter(|group| other.groups.get(&group.id) != Some(*group))
    }
}
