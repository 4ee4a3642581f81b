//! `ctl config` for the settings of nodes. A change is checked on all nodes before any of them makes it.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::{Console, note};
use super::output::{display, table};
use crate::config::keys::KEYS;

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Emptying a large cache takes seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes that a change is for, and how long it lasts.
#[derive(clap::Args, Default, PartialEq)]
pub(super) struct Scope {
    /// Change the setting of the nodes, although PD has one of that name: log.level.
    #[arg(long)]
    nodes: bool,
    /// Change the setting of this store only. May be repeated.
    #[arg(long, value_name = "ID")]
    store: Vec<u64>,
    /// Let the change end when a node restarts.
    #[arg(long)]
    temporary: bool,
}

impl Scope {
    /// Returns whether `key` is meant for the nodes. Its section decides, so that they also report a misspelt key.
    pub(super) fn is_for_nodes(&self, key: &str) -> bool {
        let section = |key: &str| key.split('.').next().unwrap_or_default().to_owned();
        let is_node_section = KEYS.iter().any(|known| section(known.name) == section(key));
        *self != Scope::default() || (is_node_section && !["log", "security"].contains(&&*section(key)))
    }
}

struct Store {
    id: u64,
    address: String,
}

/// What a node has said to a request.
enum Answer {
    Done(String),
    /// It has found the change invalid.
    Refused(String),
    Failed(String),
}

impl Store {
    async fn ask(&self, cluster: &Cluster, line: (&str, &str), body: &str, timeout: Duration) -> Answer {
        let response =
            match net::fetch(&self.address, cluster.channels.tls.as_ref(), line, body.as_bytes(), timeout).await {
                Ok(response) => response,
                Err(error) => return Answer::Failed(format!("not reached: {error}")),
            };
        let text = String::from_utf8_lossy(&response.body).trim().to_owned();
        match response.status {
            200 => Answer::Done(text),
            400 => Answer::Refused(text),
            404 | 405 => Answer::Failed("too old for this command; upgrade it".into()),
            status => Answer::Failed(format!("HTTP status {status}: {text}")),
        }
    }

    fn describe(&self, text: &str) -> String {
        format!("store {} ({}): {text}", self.id, self.address)
    }
}

/// Returns the stores with these IDs, or with none, all but the tombstones.
async fn stores(cluster: &Cluster, ids: &[u64]) -> Result<Vec<Store>> {
    let listed = cluster.all_stores().await?;
    let live = listed.iter().map(|item| &item["store"]).filter(|store| store["state_name"] != "Tombstone");
    let store =
        |store: &Value| Store { id: store["id"].as_u64().unwrap_or(0), address: display(&store["status_address"]) };
    let stores = Vec::from_iter(live.map(store).filter(|store| ids.is_empty() || ids.contains(&store.id)));
    for id in ids {
        stores.iter().find(|store| store.id == *id).with_context(|| format!("store {id} not found"))?;
    }
    ensure!(!stores.is_empty(), "the cluster has no stores");
    Ok(stores)
}

/// Sets `key`, or with `None` ends its override.
///
/// # Errors
/// A node finds the change invalid, and then none makes it. Or a node is down or too old, and the others have made it.
pub(super) async fn change(
    key: &str,
    value: Option<&str>,
    scope: &Scope,
    cluster: &Cluster,
    console: &Console,
) -> Result<()> {
    // Some keys take a bare number only as a JSON number.
    let value = value.map(|text| text.parse().ok().filter(Value::is_number).unwrap_or_else(|| text.into()));
    let (stores, body) = (stores(cluster, &scope.store).await?, json!({ key: value }).to_string());
    let [check, change] = ["/config/check", "/config"].map(|path| format!("{path}?persist={}", !scope.temporary));
    let checks = join_all(stores.iter().map(|store| store.ask(cluster, ("POST", &check), &body, CHECK_TIMEOUT))).await;
    let refusals = Vec::from_iter(stores.iter().zip(&checks).filter_map(|(store, answer)| match answer {
        Answer::Refused(reason) => Some(store.describe(reason)),
        _ => None,
    }));
    ensure!(refusals.is_empty(), "no store was changed:\n{}", refusals.join("\n"));
    let answers = join_all(stores.iter().zip(checks).map(async |(store, checked)| match checked {
        Answer::Done(_) => store.ask(cluster, ("POST", &change), &body, CHANGE_TIMEOUT).await,
        failed => failed,
    }));
    let (mut results, mut rows, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (store, answer) in stores.iter().zip(answers.await) {
        let error = match answer {
            Answer::Done(warnings) => {
                warnings.lines().for_each(|warning| note(&store.describe(warning)));
                None
            }
            Answer::Refused(reason) | Answer::Failed(reason) => Some(reason),
        };
        failures.extend(error.as_deref().map(|error| store.describe(error)));
        results.push(json!({ "id": store.id, "address": store.address, "error": error }));
        rows.push(vec![
            store.id.to_string(),
            store.address.clone(),
            if error.is_some() { "failed" } else { "changed" }.into(),
        ]);
    }
    console.result(&json!({ "stores": results }), &table(&["store", "address", "result"], rows.into_iter()))?;
    ensure!(
        failures.is_empty(),
        "the change has failed on {} of {} stores; repeat it for them with --store:\n{}",
        failures.len(),
        stores.len(),
        failures.join("\n")
    );
    Ok(())
}

/// Lists the overrides of all nodes.
///
/// # Errors
/// A node is down or too old. The others are printed first.
pub(super) async fn overrides(cluster: &Cluster, console: &Console) -> Result<()> {
    let stores = stores(cluster, &[]).await?;
    let answers = stores.iter().map(|store| store.ask(cluster, ("GET", "/config/overrides"), "", CHECK_TIMEOUT));
    let (mut results, mut rows, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (store, answer) in stores.iter().zip(join_all(answers).await) {
        match answer {
            Answer::Done(text) => {
                let overrides: Value = text.parse().with_context(|| store.describe("the response is not JSON"))?;
                for (key, own) in overrides.as_object().into_iter().flatten() {
                    let configured = Some(&own["configured"]).filter(|value| !value.is_null());
                    let configured = configured.map_or("default".into(), display);
                    let until = if own["persist"] == true { "reset" } else { "restart" };
                    rows.push(vec![
                        store.id.to_string(),
                        key.clone(),
                        display(&own["value"]),
                        configured,
                        until.into(),
                    ]);
                }
                results.push(json!({ "id": store.id, "address": store.address, "overrides": overrides }));
            }
            Answer::Refused(reason) | Answer::Failed(reason) => {
                failures.push(store.describe(&reason));
                results.push(json!({ "id": store.id, "address": store.address, "error": reason }));
            }
        }
    }
    let text = table(&["store", "key", "value", "configured", "until"], rows.into_iter());
    console.result(&json!({ "stores": results }), &text)?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_section_of_a_key_tells_the_nodes_from_pd() {
        let keys =
            ["split.qps-threshold", "storage.misspelt", "max-replicas", "schedule.max-merge-region-size", "log.level"];
        assert_eq!(keys.map(|key| Scope::default().is_for_nodes(key)), [true, true, false, false, false]);
        assert!(Scope { nodes: true, ..Scope::default() }.is_for_nodes("log.level"));
    }
}
