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

impl LeaderState {
    /// Reads the rules that have not expired.
    pub(crate) async fn read_labels<T>(&self, read: impl FnOnce(&RegionLabels) -> T) -> Result<T, Status> {
        self.expire_labels().await?;
        self.read(|_| read(self.scheduler().labels())).await
    }

    /// Deletes some rules and sets others, atomically.
    pub(crate) async fn patch_labels(&self, deletes: &[String], sets: Vec<LabelRule>) -> Result<(), Status> {
        self.check_size(sets.iter().map(|rule| rule.encode().len()).sum())?;
        self.write(|state| apply(state, self.scheduling.scheduler.borrow_mut().labels_mut(), deletes, sets)).await
    }

    /// Removes the expired labels, and the rules that have no others.
    pub(super) async fn expire_labels(&self) -> Result<(), Status> {
        let now = self.now();
        if self.scheduler().labels().expiry().is_none_or(|expiry| expiry > now) {
            return Ok(());
        }
        self.write(|state| expire(state, self.scheduling.scheduler.borrow_mut().labels_mut(), now)).await
    }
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
