//! Region label rules, in which TiDB keeps the attributes of tables.

use client::Attempt;
use serde_json::{Value, json};

use super::items::{Change, Item, Items, fetch_list};
use crate::Side;

const PATH: &str = "/pd/api/v1/config/region-label/rules";
const TIDB_PREFIX: &str = "schema/";
/// The stock PD makes these rules for itself.
const PD_PREFIXES: [&str; 2] = ["keyspaces/", "affinity_group/"];

/// A rule as JSON.
#[derive(PartialEq)]
pub(super) struct LabelRule(Value);

impl LabelRule {
    /// Leaves out rules with a TTL, by which a tool pauses the scheduling of its own cluster.
    fn of(rule: Value) -> Option<(String, LabelRule)> {
        let name = rule["id"].as_str().filter(|name| !PD_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))?;
        let expires = |label: &Value| label["ttl"].as_str().is_some_and(|ttl| !ttl.is_empty());
        (!rule["labels"].as_array()?.iter().any(expires)).then_some((name.to_owned(), LabelRule(rule)))
    }
}

impl Item for LabelRule {
    const KIND: &str = "region label rule";
    const BATCH: usize = 256;

    async fn list(side: &Side) -> Attempt<Option<Items<LabelRule>>> {
        Ok(fetch_list(side, PATH).await?.map(|rules| rules.into_iter().filter_map(LabelRule::of).collect()))
    }

    fn is_reserved(name: &str) -> bool {
        name.starts_with(TIDB_PREFIX)
    }

    async fn write(target: &Side, changes: &[Change<'_, LabelRule>]) -> Attempt<()> {
        let sets: Vec<&Value> = changes.iter().filter_map(|change| Some(&change.wanted?.0)).collect();
        let deletes: Vec<&str> =
            changes.iter().filter(|change| change.wanted.is_none()).map(|change| change.name).collect();
        target.call_pd("PATCH", PATH, &json!({ "sets": sets, "deletes": deletes })).await.map(drop)
    }
}
