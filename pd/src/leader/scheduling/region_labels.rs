//! Stores region label rules, passes them to the scheduler, and removes expired labels.

use super::LeaderState;
use base::UnixTime;
use pd_core::kv::Op;
use pd_core::schedule::{LabelRule, RegionLabels};
use pd_core::state::State;
use proto::rpc::Status;

/// Returns the stored rules.
pub(super) fn load(state: &State) -> Vec<LabelRule> {
    let prefix = state.keys().label_rule("");
    let decode = |(key, record): (&bytes::Bytes, &pd_core::kv::Record)| {
        let rule = LabelRule::decode(&record.value);
        if rule.is_none() {
            tracing::warn!(?key, "ignoring a stored region label rule that is not valid");
        }
        rule
    };
    state.space().prefix(&prefix).filter_map(decode).collect()
}

/// Reads the rules that have not expired.
pub(crate) async fn read_labels<T>(
    leader_state: &LeaderState,
    read: impl FnOnce(&RegionLabels) -> T,
) -> Result<T, Status> {
    expire_labels(leader_state).await?;
    leader_state.read(|_| read(leader_state.scheduler().labels())).await
}

/// Deletes some rules and sets others, atomically.
pub(crate) async fn patch_labels(
    leader_state: &LeaderState,
    deletes: &[String],
    sets: Vec<LabelRule>,
) -> Result<(), Status> {
    leader_state.check_size(sets.iter().map(|rule| rule.encode().len()).sum())?;
    leader_state
        .write(|state| apply(state, leader_state.scheduling.scheduler.borrow_mut().labels_mut(), deletes, sets))
        .await
}

/// Removes the expired labels, and the rules that have no others.
pub(super) async fn expire_labels(leader_state: &LeaderState) -> Result<(), Status> {
    let now = leader_state.clock.now();
    if leader_state.scheduler().labels().expiry().is_none_or(|expiry| expiry > now) {
        return Ok(());
    }
    leader_state.write(|state| expire(state, leader_state.scheduling.scheduler.borrow_mut().labels_mut(), now)).await
}

fn expire(state: &mut State, labels: &mut RegionLabels, now: UnixTime) {
    let due = labels.rules().values().filter(|rule| rule.expiry().is_some_and(|expiry| expiry <= now));
    let deletes: Vec<String> = due.clone().map(|rule| rule.id.clone()).collect();
    let sets = due.filter_map(|rule| rule.clone().unexpired(now)).collect();
    apply(state, labels, &deletes, sets);
}

fn apply(state: &mut State, labels: &mut RegionLabels, deletes: &[String], sets: Vec<LabelRule>) {
    let ids: std::collections::BTreeSet<String> =
        deletes.iter().chain(sets.iter().map(|rule| &rule.id)).cloned().collect();
    labels.update(deletes, sets);
    let store = |id: &String| match labels.rules().get(id) {
        Some(rule) => Op::put(state.keys().label_rule(id), rule.encode()),
        None => Op::delete(state.keys().label_rule(id)),
    };
    state.commit(ids.iter().map(store).collect());
}
