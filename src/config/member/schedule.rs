//! The `schedule`, `replication` and `pd-server` sections of a PD member's file.

use anyhow::{Context as _, Result, ensure};
use pd_core::schedule::{ScheduleConfig, fixed_config};
use serde_json::{Value, json};

use crate::config::Notes;
use crate::config::load::Setting;

/// Items that exist only in PD's JSON.
const JSON_ONLY: [&str; 2] = ["schedulers-payload", "schedulers-v2"];

fn sections(config: &ScheduleConfig) -> [(&'static str, Value); 3] {
    [
        ("schedule", config.schedule_json()),
        ("replication", config.replication_json()),
        ("pd-server", config.server_json()),
    ]
}

/// Returns the dotted keys of the three sections.
pub(super) fn keys() -> Vec<String> {
    let mut keys = Vec::new();
    for (section, items) in sections(&ScheduleConfig::default()) {
        let names = items.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
        keys.extend(names.filter(|name| !JSON_ONLY.contains(name)).map(|name| format!("{section}.{name}")));
    }
    keys
}

/// Checks the settings of [`keys`], and returns them as items for [`ScheduleConfig::set`].
pub(super) fn items(settings: &[Setting], notes: &mut Notes) -> Result<Vec<(String, Value)>> {
    let (mut config, mut items) = (ScheduleConfig::default(), Vec::new());
    let defaults = sections(&config);
    let fixed = [fixed_config::schedule(), fixed_config::replication(), fixed_config::server()];
    for Setting { key, value, place, .. } in settings {
        let name = key.split_once('.').map_or(key.as_str(), |(_, name)| name);
        let Some(default) = defaults.iter().find_map(|(_, section)| section.get(name)) else { continue };
        let value = json!(value);
        if fixed.iter().all(|section| section.get(name).is_none()) {
            let invalid = || format!("{place}: invalid {key}: the value is {value}; the default is {default}");
            config.set(name, &value).ok().with_context(invalid)?;
            items.push((name.to_owned(), value));
        } else if !is_same(&value, default) {
            notes.warnings.push(format!("{place}: {key} has no effect; it is always {default} in Basalt"));
        }
    }
    if let Some(Setting { key, place, .. }) = settings.iter().find(|it| it.key == "replication.isolation-level") {
        let (level, labels) = (&config.isolation_level, &config.location_labels);
        ensure!(
            level.is_empty() || labels.contains(level),
            "{place}: invalid {key}: `{level}` must be one of replication.location-labels, which are {labels:?}"
        );
    }
    // Earlier releases start with such a file.
    if config.high_space_ratio > 0.0 && config.high_space_ratio >= config.low_space_ratio {
        notes.warnings.push("schedule.high-space-ratio has no effect; it must be below low-space-ratio".to_owned());
        items.retain(|(name, _)| name != "high-space-ratio");
    }
    Ok(items)
}

/// Compares a value of a file with one of PD's JSON, which has booleans as strings and durations in full.
fn is_same(value: &Value, fixed: &Value) -> bool {
    let duration = |value: &Value| value.as_str().and_then(pd_core::schedule::duration::parse);
    match value {
        Value::Bool(flag) => fixed.as_str() == Some(flag.to_string().as_str()),
        Value::Number(number) => number.as_f64() == fixed.as_f64(),
        _ => value == fixed || duration(value).is_some_and(|time| Some(time) == duration(fixed)),
    }
}
