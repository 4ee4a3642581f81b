//! The scheduling settings of a member's configuration file. As in PD, they apply to a new cluster only: once stored,
//! they hold for every leader, whatever its own file says.

use super::Scheduling;
use pd_core::schedule::ScheduleConfig;
use pd_core::state::State;
use serde_json::Value;

/// Stores `items` if the cluster is new. Otherwise logs those that differ from the cluster's settings.
pub(super) fn apply(items: &[(String, Value)], scheduling: &Scheduling, state: &mut State) {
    if items.is_empty() {
        return;
    }
    let mut settings = scheduling.decode(state.settings());
    let changed = set_all(&mut settings, items);
    if state.settings().is_none() && !state.is_bootstrapped() {
        state.put_settings(scheduling.encode(&settings));
    } else if !changed.is_empty() {
        tracing::warn!(
            settings = changed.join(" "),
            "the cluster's stored settings override the configuration file; change them with `basalt ctl config set`"
        );
    }
}

/// Sets the valid items, and returns the names of those that made a difference.
fn set_all<'a>(settings: &mut ScheduleConfig, items: &'a [(String, Value)]) -> Vec<&'a str> {
    let mut changed = Vec::new();
    for (name, value) in items {
        let before = settings.clone();
        match settings.set(name, value) {
            Ok(()) if *settings != before => changed.push(name.as_str()),
            Ok(()) => {}
            Err(error) => tracing::warn!(%error, "ignoring an initial setting"),
        }
    }
    changed
}
