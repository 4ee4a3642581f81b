//! Who is using the nodes. The leader asks their status ports for each request, which also keeps their metering on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use proto::metapb::{Store, StoreState};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::tag::Tag;
use crate::leader::LeaderState;
use crate::leader::stores::liveness::{StoreStatus, store_status};

const TIMEOUT: Duration = Duration::from_secs(2);
const STORES_AT_ONCE: usize = 64;
const ROWS_MAX: usize = 100;
/// The most keyspaces, users and hosts that have a total.
const TOTALS_MAX: usize = 10;
/// The most connections that a row names.
const PORTS_MAX: usize = 4;

/// A node's response to `/usage`.
#[derive(Deserialize)]
struct Report {
    store_id: u64,
    seconds: f64,
    rows: Vec<ReportedRow>,
    rest: Figures,
}

#[derive(Deserialize)]
struct ReportedRow {
    keyspace_id: Option<u32>,
    user: Option<String>,
    host: Option<String>,
    port: u16,
    command: String,
    tag_hex: String,
    source: String,
    resource_group: String,
    usage: Figures,
}

/// Amounts by name: totals in a node's report, and rates per second in the response.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Figures(BTreeMap<String, f64>);

impl Figures {
    fn add(&mut self, totals: &Figures, seconds: f64) {
        for (name, total) in &totals.0 {
            *self.0.entry(name.clone()).or_default() += total / seconds;
        }
    }

    fn cpu(&self) -> f64 {
        self.0.get("cpu_ms").copied().unwrap_or_default()
    }
}

/// What the requests of a row have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Sender {
    keyspace: Option<String>,
    user: Option<String>,
    host: Option<String>,
    command: String,
    tag: Tag,
    source: String,
    resource_group: String,
}

#[derive(Default)]
struct Row {
    rates: Figures,
    stores: BTreeSet<u64>,
    /// The CPU time of each connection, if the requests have no tag.
    ports: BTreeMap<u16, f64>,
}

/// Returns the senders with the most CPU time on all nodes, and the stores that do not report.
pub(crate) async fn usage(leader_state: &LeaderState) -> Value {
    let stores = leader_state.peek().stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
    let asked = stores.map(async |store| (Box::pin(ask(leader_state, &store)).await, store));
    let mut answers = futures_util::stream::iter(asked).buffer_unordered(STORES_AT_ONCE);
    let (mut reports, mut silent, mut keyspaces) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    while let Some((answer, store)) = answers.next().await {
        match answer {
            Ok(report) => {
                for id in report.rows.iter().filter_map(|row| row.keyspace_id) {
                    let name = || leader_state.peek().keyspace(id).map_or_else(|| id.to_string(), |meta| meta.name);
                    keyspaces.entry(id).or_insert_with(name);
                }
                reports.push(report);
            }
            Err(reason) => {
                silent.insert(store.id, json!({ "id": store.id, "address": store.address, "reason": reason }));
            }
        }
    }
    let mut usage = executor::blocking(executor::Class::Background, move || merge(reports, &keyspaces)).await;
    usage["not_reporting"] = silent.into_values().collect();
    usage
}

/// Returns a store's report, or why there is none.
async fn ask(leader_state: &LeaderState, store: &Store) -> Result<Report, String> {
    if matches!(store_status(leader_state, store), StoreStatus::Disconnected | StoreStatus::Down) {
        return Err("it sends no heartbeats".into());
    }
    let (address, tls) = (&store.status_address, leader_state.config.server.tls.as_ref());
    let failed = |why: &dyn std::fmt::Display| format!("failed to read its status port at {address}: {why}");
    let response = net::fetch(address, tls, ("GET", "/usage"), &[], TIMEOUT).await.map_err(|error| failed(&error))?;
    let report: Report = match response.status {
        200 => serde_json::from_slice(&response.body).map_err(|error| failed(&error))?,
        status => return Err(failed(&format!("status {status}"))),
    };
    if report.store_id == store.id { Ok(report) } else { Err(failed(&format!("that is store {}", report.store_id))) }
}

fn merge(reports: Vec<Report>, keyspaces: &BTreeMap<u32, String>) -> Value {
    let (mut rows, mut rest) = (BTreeMap::<Sender, Row>::new(), Figures::default());
    let seconds = reports.iter().map(|report| report.seconds).fold(0.0, f64::max);
    // A shorter time would inflate the rates.
    for report in reports.into_iter().filter(|report| report.seconds >= 1.0) {
        rest.add(&report.rest, report.seconds);
        for ReportedRow { keyspace_id, user, host, port, command, tag_hex, source, resource_group, usage } in
            report.rows
        {
            let keyspace = keyspace_id.and_then(|id| keyspaces.get(&id).cloned());
            let tag = Tag::decode(&hex::decode(tag_hex).unwrap_or_default());
            let row = rows.entry(Sender { keyspace, user, host, command, tag, source, resource_group }).or_default();
            row.rates.add(&usage, report.seconds);
            row.stores.insert(report.store_id);
            if port != 0 {
                *row.ports.entry(port).or_default() += usage.cpu();
            }
        }
    }
    let totals = json!({
        "keyspace": totals(&rows, |sender| sender.keyspace.as_deref()),
        "user": totals(&rows, |sender| sender.user.as_deref()),
        "host": totals(&rows, |sender| sender.host.as_deref()),
    });
    let mut rows = heaviest_first(rows, |row| row.rates.cpu());
    rows.drain(ROWS_MAX.min(rows.len())..).for_each(|(_, row)| rest.add(&row.rates, 1.0));
    let describe = |(sender, Row { rates, stores, ports }): (Sender, Row)| {
        let connections = ports.len();
        let ports = heaviest_first(ports, |cpu| *cpu).into_iter().take(PORTS_MAX).map(|(port, _)| port);
        let ports: Value = ports.collect();
        json!({ "sender": sender, "rates": rates, "stores": stores, "connections": connections, "ports": ports })
    };
    let rows: Value = rows.into_iter().map(describe).collect();
    json!({ "seconds": seconds, "totals": totals, "rows": rows, "rest": rest })
}

/// Returns the names with the most CPU time, each with its milliseconds per second.
fn totals(rows: &BTreeMap<Sender, Row>, name: impl Fn(&Sender) -> Option<&str>) -> Value {
    let mut totals = BTreeMap::<&str, f64>::new();
    for (name, row) in rows.iter().filter_map(|(sender, row)| Some((name(sender)?, row))) {
        *totals.entry(name).or_default() += row.rates.cpu();
    }
    heaviest_first(totals, |cpu| *cpu).into_iter().take(TOTALS_MAX).map(|total| json!(total)).collect()
}

fn heaviest_first<K, V>(entries: BTreeMap<K, V>, cpu: impl Fn(&V) -> f64) -> Vec<(K, V)> {
    let mut entries = Vec::from_iter(entries);
    entries.sort_by(|(_, a), (_, b)| cpu(b).total_cmp(&cpu(a)));
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(store_id: u64, seconds: f64, rows: impl Iterator<Item = (String, u16, f64)>) -> Report {
        let row = |(user, port, cpu_ms)| {
            json!({
                "keyspace_id": 7, "user": user, "host": "10.0.0.1", "port": port, "command": "RawScan", "tag_hex": "",
                "source": "", "resource_group": "", "usage": { "cpu_ms": cpu_ms },
            })
        };
        let rows: Value = rows.map(row).collect();
        let report = json!({ "store_id": store_id, "seconds": seconds, "rows": rows, "rest": { "cpu_ms": seconds } });
        serde_json::from_value(report).expect("a report")
    }

    #[test]
    fn the_rates_of_a_sender_add_up_over_nodes_and_connections() {
        let light = (0..150).map(|number| (format!("user{number}"), 9, 10.0));
        let first = report(1, 10.0, light.chain([("ann".into(), 1, 100.0)]));
        let second = report(2, 2.0, [("ann".into(), 2, 200.0)].into_iter());
        let starting = report(3, 0.0, [("ann".into(), 3, 1.0)].into_iter());
        let usage = merge(vec![first, second, starting], &[(7, "shop".to_owned())].into());
        let top = &usage["rows"][0];
        assert_eq!((&top["sender"]["user"], &top["rates"]["cpu_ms"]), (&json!("ann"), &json!(110.0)));
        assert_eq!((&top["stores"], &top["ports"]), (&json!([1, 2]), &json!([2, 1])));
        assert_eq!(usage["rows"].as_array().map(Vec::len), Some(ROWS_MAX));
        assert_eq!(usage["rest"]["cpu_ms"], 2.0 + 51.0);
        assert_eq!(usage["totals"]["keyspace"], json!([["shop", 260.0]]));
    }
}
