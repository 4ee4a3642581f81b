//! PD settings that have a fixed value in Basalt. Tools look them up by name. Unused ones report PD's default.

use serde_json::{Value, json};

/// Returns the fixed items of the `schedule` section.
pub fn schedule() -> Value {
    json!({
        "affinity-schedule-limit": 0,
        "enable-debug-metrics": "false",
        "enable-diagnostic": "true",
        "enable-heartbeat-breakdown-metrics": "false",
        "enable-one-way-merge": "false",
        "enable-tikv-split-region": "true",
        "enable-witness": "false",
        "hot-region-cache-hits-threshold": 3,
        "hot-regions-reserved-days": 0,
        "hot-regions-write-interval": "10m0s",
        "max-store-preparing-time": "48h0m0s",
        "region-score-formula-version": "v1",
        "scheduler-max-waiting-operator": 5,
        "schedulers-payload": null,
        "slow-store-evicting-affected-store-ratio-threshold": 0.3,
        "store-limit-version": "v1",
        "switch-witness-interval": "1h0m0s",
        "witness-schedule-limit": 4,
    })
}

/// Returns the fixed items of the `replication` section.
pub fn replication() -> Value {
    json!({
        "enable-placement-rules": "true",
        "enable-placement-rules-cache": "false",
        "strictly-match-label": "false",
    })
}

/// Returns the fixed items of the `pd-server` section.
pub fn server() -> Value {
    json!({
        "block-safe-point-v1": "false",
        "dashboard-address": "none",
        "enable-gogc-tuner": "false",
        "flow-round-by-digit": 0,
        "gc-tuner-threshold": 0.6,
        "max-gap-reset-ts": "24h0m0s",
        "metric-storage": "",
        "min-resolved-ts-persistence-interval": "1s",
        "runtime-services": "",
        "server-memory-limit": 0,
        "server-memory-limit-gc-trigger": 0.7,
        "use-region-storage": "true",
    })
}

/// Returns the `replication-mode` section. The mode is always `majority`.
pub fn replication_mode() -> Value {
    let sync = json!({
        "label-key": "",
        "primary": "",
        "dr": "",
        "primary-replicas": 0,
        "dr-replicas": 0,
        "wait-store-timeout": "1m0s",
        "wait-recover-timeout": "0s",
        "pause-region-split": "false",
    });
    json!({ "replication-mode": "majority", "dr-auto-sync": sync })
}
