//! `ctl encryption`: the state of encryption at rest on every store and PD member.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};
use server::EncryptionReport;

use super::cluster::Cluster;
use super::console::Console;
use super::output::{display, table};

const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
const COLUMNS: [&str; 6] = ["process", "address", "method", "data keys", "encrypted files", "plain text"];

/// Prints a row for each process.
///
/// # Errors
/// A process does not respond. The others are printed first.
pub(super) async fn run(cluster: &Cluster, console: &Console) -> Result<()> {
    let stores = cluster.all_stores().await?;
    let stores = stores.iter().map(|item| &item["store"]).filter(|store| store["state_name"] != "Tombstone");
    let stores = join_all(stores.map(async |store| {
        let address = display(&store["status_address"]);
        let report = store_report(cluster, &address).await;
        describe(json!({ "id": store["id"], "address": address }), report)
    }));
    let members = join_all(cluster.members.iter().map(async |member| {
        let address = member.client_urls.first().cloned().unwrap_or_default();
        let report = member_report(cluster, &address).await;
        describe(json!({ "name": member.name, "address": address }), report)
    }));
    let (stores, members) = futures_util::join!(stores, members);
    let text = table(&COLUMNS, stores.iter().chain(&members).map(row));
    console.result(&json!({ "stores": stores, "members": members }), &text)?;
    let errors = Vec::from_iter(stores.iter().chain(&members).filter_map(|process| process["error"].as_str()));
    ensure!(errors.is_empty(), "{}", errors.join("; "));
    Ok(())
}

pub(super) async fn fetch(cluster: &Cluster, address: &str, path: &str) -> Result<bytes::Bytes> {
    let response = net::fetch(address, cluster.channels.tls.as_ref(), ("GET", path), &[], HTTP_TIMEOUT).await?;
    ensure!(response.status == 200, "HTTP status {}", response.status);
    Ok(response.body)
}

async fn store_report(cluster: &Cluster, address: &str) -> Result<Value> {
    let mut status: Value = serde_json::from_slice(&fetch(cluster, address, "/status").await?)?;
    // A release without encryption lacks the field.
    Ok(status.get_mut("encryption").map_or_else(|| json!(EncryptionReport::default()), Value::take))
}

/// Only `/metrics` describes the member that is asked instead of the leader.
pub(super) async fn member_report(cluster: &Cluster, address: &str) -> Result<Value> {
    let metrics = fetch(cluster, address, "/metrics").await?;
    let metrics = str::from_utf8(&metrics).context("its metrics are not text")?;
    let method = metrics.lines().find_map(|line| line.strip_prefix("pd_encryption_info{method=\"")?.split('"').next());
    let count = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
    Ok(json!({
        "method": method.unwrap_or("plaintext"),
        "data_keys": count("pd_encryption_data_keys "),
        "retired_data_keys": count("pd_encryption_retired_data_keys "),
    }))
}

fn describe(mut process: Value, report: Result<Value>) -> Value {
    let failed = |error| json!({ "error": format!("failed to ask {}: {error:#}", display(&process["address"])) });
    for (name, value) in report.unwrap_or_else(failed).as_object().into_iter().flatten() {
        process[name] = value.clone();
    }
    process
}

fn row(process: &Value) -> Vec<String> {
    let size = |bytes| indicatif::BinaryBytes(bytes).to_string();
    let keys = process["keys"].as_array();
    let plain = match (process["plain_bytes"].as_u64(), process["method"].as_str()) {
        (Some(0), _) => "none".into(),
        (Some(bytes), _) => size(bytes),
        (None, Some("plaintext")) if keys.is_none_or(Vec::is_empty) => "all".into(),
        // A member rewrites all its data at each start.
        (None, Some(_)) if keys.is_none() => "none".into(),
        (None, _) => "unknown".into(),
    };
    let counts =
        keys.map(|keys| (keys.len() as u64, keys.iter().filter(|key| key["is_retired"] == true).count() as u64));
    let data_keys = match counts.or_else(|| process["data_keys"].as_u64().zip(process["retired_data_keys"].as_u64())) {
        Some((all, 0)) => all.to_string(),
        Some((all, retired)) => format!("{all} ({retired} retired)"),
        None => "-".into(),
    };
    vec![
        process.get("id").map_or_else(|| display(&process["name"]), |id| format!("store {id}")),
        display(&process["address"]),
        process["method"].as_str().map_or("unknown".into(), |_| display(&process["method"])),
        data_keys,
        keys.map_or("-".into(), |keys| size(keys.iter().filter_map(|key| key["bytes"].as_u64()).sum())),
        plain,
    ]
}
