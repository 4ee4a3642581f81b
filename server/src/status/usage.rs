//! `/usage`: who has used the node lately. PD's console reads it, also from nodes of other releases.

use std::sync::Arc;

use serde_json::{Value, json};
use service::Metering;
use service::metering::{self, Row, Usage};

/// Returns the node's report, and keeps metering on for a minute.
pub(super) async fn report(metering: &Arc<Metering>, store_id: u64) -> String {
    let report = metering::watch(metering).await;
    let encode = move || {
        let (rows, rest) = (report.rows.iter().map(describe).collect::<Value>(), figures(&report.rest));
        json!({ "store_id": store_id, "seconds": report.period.as_secs_f64(), "rows": rows, "rest": rest }).to_string()
    };
    executor::blocking(executor::Class::Foreground, encode).await
}

fn describe(Row { user, label, usage }: &Row) -> Value {
    json!({
        "keyspace_id": label.keyspace,
        "user": user.as_deref(),
        "host": label.host.map(|host| host.to_string()),
        "port": label.port,
        "command": label.command,
        "tag_hex": hex::encode(&label.tag),
        "source": String::from_utf8_lossy(&label.source),
        "resource_group": String::from_utf8_lossy(&label.group),
        "usage": figures(usage),
    })
}

fn figures(usage: &Usage) -> Value {
    json!({
        "cpu_ms": usage.cpu_nanos as f64 / 1e6,
        "requests": usage.requests,
        "read_keys": usage.read_keys,
        "read_bytes": usage.read_bytes,
        "write_keys": usage.write_keys,
        "write_bytes": usage.write_bytes,
        "request_bytes": usage.request_bytes,
        "response_bytes": usage.response_bytes,
    })
}
