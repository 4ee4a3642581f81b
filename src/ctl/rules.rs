//! `basalt ctl rule`: lists, sets and deletes placement rules.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use serde_json::Value;

use super::output::{Format, display, items};
use super::pd_api::{PdRequest, delete, get, post, url_escape};

pub(super) const COLUMNS: &[&str] = &["group", "id", "start", "end", "role", "count", "constraints", "locations"];

#[derive(Subcommand)]
pub(super) enum RuleCommand {
    /// List the rules in the order in which they apply.
    List {
        /// List only the rules in force for this region.
        region: Option<u64>,
    },
    /// Add or replace rules, or whole groups, in one atomic change.
    Set {
        /// A JSON file with a rule, a bundle, a list of rules or a list of bundles.
        file: PathBuf,
    },
    /// Delete a rule, or without an ID a group and all its rules.
    Delete { group: String, id: Option<String> },
    /// Show whether all regions meet their rules: REPLICATED, INPROGRESS, or PENDING if some cannot.
    Status,
}

impl RuleCommand {
    pub(super) fn into_request(self) -> Result<PdRequest> {
        Ok(match self {
            RuleCommand::List { region: None } => get("/config/rules", Format::Rules),
            RuleCommand::List { region: Some(id) } => get(format!("/config/rules/region/{id}"), Format::Rules),
            RuleCommand::Set { file } => {
                let text = std::fs::read(&file).with_context(|| format!("failed to read {}", file.display()))?;
                set(serde_json::from_slice(&text).with_context(|| format!("{} is not valid JSON", file.display()))?)
            }
            RuleCommand::Delete { group, id: None } => delete(format!("/config/placement-rule/{}", url_escape(group))),
            RuleCommand::Delete { group, id: Some(id) } => {
                delete(format!("/config/rule/{}/{}", url_escape(group), url_escape(id)))
            }
            RuleCommand::Status => get("/regions/replicated?startKey=&endKey=", Format::Message),
        })
    }
}

fn set(json: Value) -> PdRequest {
    let list = if json.is_array() { json } else { Value::Array(vec![json]) };
    // PD would read a rule as a bundle without rules, and empty its group.
    let are_bundles = items(&list).all(|item| item.get("rules").is_some());
    post(if are_bundles { "/config/placement-rule?partial=true" } else { "/config/rules" }, list)
}

/// Returns a rule's cells for [`COLUMNS`]. A `!` marks the location label that is the isolation level.
pub(super) fn row(rule: &Value) -> Vec<String> {
    let constraint = |constraint: &Value| {
        let values: Vec<String> = items(&constraint["values"]).map(display).collect();
        format!("{} {} {}", display(&constraint["key"]), display(&constraint["op"]), values.join("|")).trim_end().into()
    };
    let location = |label: &Value| display(label) + if *label == rule["isolation_level"] { "!" } else { "" };
    let mut cells =
        ["group_id", "id", "start_key", "end_key", "role", "count"].map(|name| display(&rule[name])).to_vec();
    cells.push(items(&rule["label_constraints"]).map(constraint).collect::<Vec<String>>().join(", "));
    cells.push(items(&rule["location_labels"]).map(location).collect::<Vec<_>>().join(","));
    cells
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_file_is_sent_as_bundles_only_if_all_its_items_are() {
        let (rule, bundle) = (json!({ "group_id": "g", "id": "r" }), json!({ "group_id": "g", "rules": [] }));
        let paths = [rule.clone(), json!([rule, bundle]), bundle].map(|json| set(json).path);
        assert_eq!(paths, ["/config/rules", "/config/rules", "/config/placement-rule?partial=true"]);
    }

    #[test]
    fn a_row_shows_the_constraints_and_the_isolation_level() {
        let rule = json!({
            "group_id": "g", "id": "r", "start_key": "", "end_key": "6d", "role": "voter", "count": 3,
            "label_constraints": [{ "key": "zone", "op": "in", "values": ["a", "b"] }, { "key": "ssd", "op": "exists" }],
            "location_labels": ["zone", "host"], "isolation_level": "host",
        });
        assert_eq!(row(&rule), ["g", "r", "", "6d", "voter", "3", "zone in a|b, ssd exists", "zone,host!"]);
    }
}
