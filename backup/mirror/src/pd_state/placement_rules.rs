//! TiDB's placement rules, a bundle for each table or partition. TiDB does not restore them at its start.
//!
//! All other groups describe the stores of their own cluster, and stay there: `pd`, `tiflash` and the operator's.

use client::Attempt;
use proto::metapb::{Store, StoreState};
use serde_json::{Value, json};

use super::items::{Change, Item, Items, fetch_list};
use crate::Side;

const PATH: &str = "/pd/api/v1/config/placement-rule";
/// Of `TiDB_DDL_ID`, `TiDB_GLOBAL` and `TiDB_META`.
const TIDB_PREFIX: &str = "TiDB_";
/// The fields of a rule that the stock PD sets for itself.
const OWN_FIELDS: [&str; 2] = ["version", "create_timestamp"];

/// A group with its rules, as JSON.
#[derive(PartialEq)]
pub(super) struct Bundle(Value);

impl Bundle {
    /// Returns the name and the bundle, if it is TiDB's and has rules.
    fn of(mut bundle: Value) -> Option<(String, Bundle)> {
        let name = bundle["group_id"].as_str().filter(|name| Bundle::is_reserved(name))?.to_owned();
        let rules = bundle["rules"].as_array_mut().filter(|rules| !rules.is_empty())?;
        rules.sort_by(|one, other| one["id"].as_str().cmp(&other["id"].as_str()));
        for rule in rules.iter_mut().filter_map(Value::as_object_mut) {
            rule.retain(|field, _| !OWN_FIELDS.contains(&field.as_str()));
            for (field, value) in rule {
                if let (Value::String(hex), "start_key" | "end_key") = (value, field.as_str()) {
                    hex.make_ascii_lowercase();
                }
            }
        }
        remove_defaults(&mut bundle);
        Some((name, Bundle(bundle)))
    }
}

impl Item for Bundle {
    const KIND: &str = "placement rule bundle";
    const BATCH: usize = 256;

    async fn list(side: &Side) -> Attempt<Option<Items<Bundle>>> {
        Ok(fetch_list(side, PATH).await?.map(|bundles| bundles.into_iter().filter_map(Bundle::of).collect()))
    }

    fn is_reserved(name: &str) -> bool {
        name.starts_with(TIDB_PREFIX)
    }

    /// PD checks this too, but would need a request for each refused bundle in every round.
    async fn obstacles(target: &Side, bundles: &[&Bundle]) -> Attempt<Vec<Option<String>>> {
        let mut stores = target.pd.stores().await?;
        stores.retain(|store| store.state() != StoreState::Tombstone);
        let has_store =
            |rule: &Value| stores.iter().any(|store| elements(&rule["label_constraints"]).all(|c| holds(c, store)));
        let obstacle = |bundle: &&Bundle| {
            let rule = elements(&bundle.0["rules"]).find(|rule| !has_store(rule))?;
            let (id, constraints) = (&rule["id"], &rule["label_constraints"]);
            Some(format!("no store matches its rule {id}; give stores the labels of {constraints}"))
        };
        Ok(bundles.iter().map(obstacle).collect())
    }

    async fn write(target: &Side, changes: &[Change<'_, Bundle>]) -> Attempt<()> {
        // An empty bundle deletes its group.
        let bundle = |change: &Change<'_, Bundle>| {
            change.wanted.map_or_else(|| json!({ "group_id": change.name }), |bundle| bundle.0.clone())
        };
        target.call_pd("POST", &format!("{PATH}?partial=true"), &changes.iter().map(bundle).collect()).await.map(drop)
    }
}

/// The PDs differ in which fields they omit.
fn remove_defaults(value: &mut Value) {
    let is_default = |value: &Value| {
        value.is_null() || *value == false || *value == 0 || *value == "" || value.as_array().is_some_and(Vec::is_empty)
    };
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_defaults),
        Value::Object(fields) => {
            fields.retain(|_, value| !is_default(value));
            fields.values_mut().for_each(remove_defaults);
        }
        _ => {}
    }
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns whether a store meets a label constraint. An unknown operator is left to PD.
fn holds(constraint: &Value, store: &Store) -> bool {
    let key = constraint["key"].as_str().unwrap_or_default();
    let label = store.labels.iter().find(|label| label.key.eq_ignore_ascii_case(key) && !label.value.is_empty());
    let is_listed = label.is_some_and(|label| elements(&constraint["values"]).any(|value| *value == label.value));
    match constraint["op"].as_str() {
        Some("in") => is_listed,
        Some("notIn") => !is_listed,
        Some("exists") => label.is_some(),
        Some("notExists") => label.is_none(),
        _ => true,
    }
}
