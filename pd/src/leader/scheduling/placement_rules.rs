//! Stores placement rules and passes them to the scheduler.
//!
//! The settings hold the count, location labels and isolation level of `pd/default`, and win over those of the stored
//! rule. A member of a release without rules can therefore change them while it leads.

use super::{LeaderState, refresh_stores};
use pd_core::kv::Op;
use pd_core::schedule::ScheduleConfig;
use pd_core::schedule::rules::{DEFAULT_RULE, PlacementRules, Rule, RuleError, RuleSet};
use pd_core::state::{Keys, State};
use proto::metapb::StoreState;
use proto::rpc::Status;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Why the rules were not changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeRulesError {
    #[error(transparent)]
    Invalid(#[from] RuleError),
    #[error("{}", .0.message)]
    Failed(Status),
}

/// Returns the stored rules. Until it is changed, `pd/default` is not stored.
pub(super) fn load(state: &State, config: &ScheduleConfig) -> PlacementRules {
    let mut set = PlacementRules::initial(config).set().clone();
    let (keys, (group, id)) = (state.keys(), DEFAULT_RULE);
    if state.space().value(&keys.placement_rule(group, id)).is_some_and(|value| value.is_empty()) {
        set.delete_rule(group, id);
    }
    load_each(state, &keys.placement_rules(), |rule| set.set_rule(rule));
    load_each(state, &keys.rule_group(""), |group| set.set_group(group));
    let rules = PlacementRules::new(set);
    rules.with_settings(config).unwrap_or(rules)
}

fn load_each<T: DeserializeOwned>(state: &State, prefix: &[u8], mut add: impl FnMut(T) -> Result<(), RuleError>) {
    for (key, record) in state.space().prefix(prefix).filter(|(_, record)| !record.value.is_empty()) {
        if !serde_json::from_slice(&record.value).is_ok_and(|item| add(item).is_ok()) {
            tracing::warn!(?key, "ignoring a stored placement rule or rule group that is not valid");
        }
    }
}

/// Reads the rules.
pub(crate) async fn read_rules<T>(leader_state: &LeaderState, read: impl FnOnce(&RuleSet) -> T) -> Result<T, Status> {
    leader_state.read(|_| read(leader_state.scheduler().rules().set())).await
}

/// Changes the rules atomically, and waits for the commit.
pub(crate) async fn change_rules(
    leader_state: &LeaderState,
    change: impl FnOnce(&mut RuleSet) -> Result<(), RuleError>,
) -> Result<(), ChangeRulesError> {
    leader_state.proposals.admit().await.map_err(ChangeRulesError::Failed)?;
    let mut set = leader_state.scheduler().rules().set().clone();
    change(&mut set)?;
    if set != *leader_state.scheduler().rules().set() {
        replace_rules(leader_state, set)?;
    }
    leader_state.proposals.wait_committed().await.map_err(ChangeRulesError::Failed)
}

fn replace_rules(leader_state: &LeaderState, set: RuleSet) -> Result<(), ChangeRulesError> {
    check_new_rules(leader_state, &set)?;
    let (puts, deletes) = difference(leader_state.peek().keys(), leader_state.scheduler().rules().set(), &set);
    let bytes = puts.iter().map(|(key, value)| key.len() + value.len()).sum();
    leader_state.check_size(bytes).map_err(ChangeRulesError::Failed)?;
    let mut ops: Vec<Op> = puts.into_iter().map(|(key, value)| Op::put(key, value)).collect();
    ops.extend(deletes.into_iter().map(Op::delete));
    let mut config = leader_state.settings().clone();
    set.default_rule().into_iter().for_each(|rule| rule.copy_to_settings(&mut config));
    if config != *leader_state.settings() {
        ops.push(Op::put(leader_state.peek().keys().config(), leader_state.scheduling.encode(&config)));
    }
    let rules = PlacementRules::new(set);
    rules.validate()?;
    leader_state.scheduler_mut().set_rules(rules);
    leader_state.state_mut().commit(ops);
    Ok(())
}

/// Checks the rules of `set` that are not in force yet against the key type and the stores.
fn check_new_rules(leader_state: &LeaderState, set: &RuleSet) -> Result<(), RuleError> {
    refresh_stores(leader_state);
    let scheduler = leader_state.scheduler();
    let stores = scheduler.stores().values().filter(|store| store.state != StoreState::Tombstone);
    for rule in set.rules_not_in(scheduler.rules().set()) {
        base::keys::check_bounds([&rule.start_key, &rule.end_key]).map_err(RuleError::Content)?;
        if scheduler.config().key_type != "raw" {
            rule.check_encoding()?;
        }
        // Rules may be set before the first store joins.
        if stores.clone().next().is_some() && !stores.clone().any(|store| rule.matches(store)) {
            let Rule { id, group_id, .. } = &**rule;
            let reason = format!("rule '{id}' from rule group '{group_id}' can not match any store");
            return Err(RuleError::Content(reason));
        }
    }
    Ok(())
}

/// Checks that the rules stay valid when `pd/default` follows new settings.
pub(crate) fn check_rules_follow(leader_state: &LeaderState, config: &ScheduleConfig) -> Result<(), RuleError> {
    let is_changed = Rule::initial(config) != Rule::initial(&leader_state.settings());
    let scheduler = leader_state.scheduler();
    if is_changed && scheduler.rules().set().default_rule().is_none() {
        return Err(RuleError::NoDefaultRule);
    }
    scheduler.rules().with_settings(config).map_or(Ok(()), |rules| rules.validate())
}

type Put = (Vec<u8>, Vec<u8>);

/// Returns the keys to put and to delete, to turn the stored form of `old` into that of `new`.
fn difference(keys: &Keys, old: &RuleSet, new: &RuleSet) -> (Vec<Put>, Vec<Vec<u8>>) {
    let key = |rule: &Rule| keys.placement_rule(&rule.group_id, &rule.id);
    let mut puts: Vec<Put> = new.rules_not_in(old).map(|rule| (key(rule), encode(&**rule))).collect();
    puts.extend(new.groups_not_in(old).map(|group| (keys.rule_group(&group.id), encode(group))));
    let mut deletes = Vec::new();
    for rule in old.rules_not_in(new).filter(|rule| new.rule(&rule.group_id, &rule.id).is_none()) {
        if rule.is_default() {
            puts.push((key(rule), Vec::new()));
        } else {
            deletes.push(key(rule));
        }
    }
    let reset = old.groups_not_in(new).filter(|group| new.group(&group.id).is_none_or(|group| group.is_plain()));
    deletes.extend(reset.map(|group| keys.rule_group(&group.id)));
    (puts, deletes)
}

fn encode(item: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(item).expect("strings, integers and lists always serialize")
}
