//! `/config`: reads and changes PD's configuration.

use super::encoding::Query;
use super::{Failure, Reply, json_body, ok, process, stores};
use crate::leader::LeaderState;
use crate::leader::scheduling::change_settings;
use crate::leader::scheduling::placement_rules::check_rules_follow;
use base::UnixTime;
use net::HttpRequest;
use pd_core::schedule::{ScheduleConfig, fixed_config};
use serde_json::{Value, json};

pub(super) fn get(leader_state: &LeaderState, path: &[&str]) -> Reply {
    match path {
        [] => ok(process::complete(&leader_state.config, all(leader_state, &leader_state.settings()))),
        ["default"] => ok(defaults(leader_state)),
        ["schedule"] => ok(schedule(leader_state, &leader_state.settings())),
        ["replicate"] => ok(leader_state.settings().replication_json()),
        ["pd-server"] => ok(leader_state.settings().server_json()),
        ["replication-mode"] => ok(fixed_config::replication_mode()),
        ["store"] | ["label-property"] => ok(json!({})),
        ["cluster-version"] => ok(json!(cluster_version(leader_state))),
        _ => Err(Failure::not_found()),
    }
}

/// Returns the configuration with the defaults of all that can be changed at run time.
fn defaults(leader_state: &LeaderState) -> Value {
    let mut defaults = all(leader_state, &ScheduleConfig::default());
    defaults["schedule"]["store-limit"] = json!({});
    defaults
}

fn all(leader_state: &LeaderState, config: &ScheduleConfig) -> Value {
    json!({
        "client-urls": leader_state.identity.client_url,
        "advertise-client-urls": leader_state.identity.client_url,
        "peer-urls": leader_state.identity.client_url,
        "name": leader_state.identity.name,
        "data-dir": leader_state.config.data_dir.display().to_string(),
        "lease": 5,
        "tso-save-interval": "5s",
        "tso-update-physical-interval": "50ms",
        "cluster-version": cluster_version(leader_state),
        "quota-backend-bytes": leader_state.config.quota_backend_bytes.to_string(),
        "schedule": schedule(leader_state, config),
        "replication": config.replication_json(),
        "pd-server": config.server_json(),
        "replication-mode": fixed_config::replication_mode(),
        "label-property": {},
        "keyspace": { "pre-alloc": leader_state.config.initial_keyspaces },
    })
}

/// Returns the `schedule` section, with effective values for the derived settings.
fn schedule(leader_state: &LeaderState, config: &ScheduleConfig) -> Value {
    let mut section = config.schedule_json();
    section["max-merge-region-keys"] = json!(config.merge_keys_max());
    if config.high_space_ratio <= 0.0 {
        section["high-space-ratio"] = json!(((1.0 - config.ample_space()).clamp(0.0, 0.999_999) * 1e6).round() / 1e6);
    }
    section["store-limit"] = stores::limits_of(config, &leader_state.peek().stores());
    section
}

/// `POST /config`, `/config/schedule` and `/config/replicate` with an object of items. The section prefix of a name is
/// optional. With `ttlSecond=n` the items override the stored values for `n` seconds; 0 removes the overrides.
pub(super) async fn set(leader_state: &LeaderState, path: &[&str], body: &Value, query: &Query) -> Reply {
    let items = body.as_object().ok_or_else(|| Failure::bad_request("the body is not an object"))?;
    let scheduler_lists = [&body["schedulers-v2"], &body["schedule.schedulers-v2"], &body["schedule"]["schedulers-v2"]];
    scheduler_lists.into_iter().filter_map(Value::as_array).flatten().try_for_each(check_scheduler)?;
    let ttl = query.text("ttlSecond").filter(|ttl| !ttl.is_empty()).map(str::parse::<u32>);
    let (ttl, now) = (ttl.transpose().map_err(Failure::bad_request)?, leader_state.clock.now());
    let until = |seconds: u32| (seconds > 0).then(|| UnixTime(now.0 + u64::from(seconds) * 1_000_000_000));
    leader_state.admit_write().await?;
    let mut config = leader_state.settings().clone();
    let log_level = items.get(process::LOG_LEVEL).filter(|_| ttl.is_none() && path.len() == 1);
    for (name, value) in items.iter().filter(|(name, _)| log_level.is_none() || *name != process::LOG_LEVEL) {
        let outcome = match (value, ttl) {
            (_, Some(seconds)) => config.set_until(name, value, until(seconds)),
            (Value::Object(section), None)
                if path.len() == 1 && matches!(name.as_str(), "schedule" | "replication") =>
            {
                section.iter().try_for_each(|(name, value)| config.set_permanent(name, value, now))
            }
            (_, None) => {
                let bare =
                    ["schedule.", "replication.", "pd-server."].iter().find_map(|prefix| name.strip_prefix(prefix));
                config.set_permanent(bare.unwrap_or(name), value, now)
            }
        };
        outcome.map_err(Failure::bad_request)?;
    }
    check_isolation(&leader_state.settings(), &config)?;
    if config.high_space_ratio > 0.0 && config.high_space_ratio >= config.low_space_ratio {
        return Err(Failure::bad_request(
            "low-space-ratio should be larger than high-space-ratio; a high-space-ratio of 0 follows low-space-ratio",
        ));
    }
    check_rules_follow(leader_state, &config).map_err(Failure::bad_request)?;
    log_level.map_or(Ok(()), |level| process::set_log_level(&leader_state.config, level))?;
    change_settings(leader_state, |current| *current = config).await?;
    ok(json!("The config is updated."))
}

/// Refuses an entry of `schedulers-v2` that the settings would skip, as they must in what another version has stored.
fn check_scheduler(entry: &Value) -> Result<(), Failure> {
    let mut args = entry["args"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let is_supported = match entry["type"].as_str() {
        Some("evict-leader" | "grant-leader") => args.all(|store| store.parse::<u64>().is_ok()),
        Some("balance-leader" | "balance-region" | "hot-region" | "balance-core") => args.all(str::is_empty),
        Some("evict-slow-store") => args.next().is_none(),
        _ => false,
    };
    if entry["disable"] == true || is_supported && entry["args-payload"].as_str().is_none_or(str::is_empty) {
        return Ok(());
    }
    Err(Failure::bad_request(format!("this scheduler or its arguments are not supported; remove it: {entry}")))
}

/// Refuses a change that leaves the isolation level without effect. An older release may have stored such settings.
fn check_isolation(old: &ScheduleConfig, new: &ScheduleConfig) -> Result<(), Failure> {
    let (level, labels) = (&new.isolation_level, &new.location_labels);
    if level.is_empty() || labels.contains(level) || (level, labels) == (&old.isolation_level, &old.location_labels) {
        return Ok(());
    }
    Err(Failure::bad_request(format!(
        "isolation-level {level:?} must be one of location-labels, which would be {labels:?}; add the label first, or \
         clear isolation-level"
    )))
}

/// `POST /config/replication-mode`. The mode is fixed, but TiUP sends schedule limits here, as `{"set": {name: n}}`.
pub(super) async fn set_replication_mode(leader_state: &LeaderState, request: &HttpRequest, query: &Query) -> Reply {
    let mut body: serde_json::Map<String, Value> = json_body(request)?;
    let (items, fixed) = (body.remove("set"), fixed_config::replication_mode());
    if body.iter().any(|(name, value)| fixed[name] != *value) {
        return Err(Failure::bad_request(
            "only the replication mode \"majority\" is supported; use placement rules for several sites",
        ));
    }
    match items {
        Some(items) => set(leader_state, &["config", "schedule"], &items, query).await,
        None => ok(json!("The replication mode config is updated.")),
    }
}

fn cluster_version(leader_state: &LeaderState) -> String {
    leader_state.peek().cluster_version().map_or_else(|| "0.0.0".to_owned(), |version| version.to_string())
}
