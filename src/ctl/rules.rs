//! `basalt ctl rule`: lists, sets and deletes placement rules.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use net::input::Shape;
use pd::{BUNDLE_SHAPE, RULE_SHAPE};
use pd_core::schedule::rules::{Bundle, PlacementRules, Rule, RuleGroup, RuleSet};
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cluster::Cluster;
use super::json_file;
use super::output::{Format, display, items};
use super::pd_api::{PdRequest, delete, get, post, url_escape};

pub(super) const COLUMNS: &[&str] =
    &["group", "id", "start", "end", "role", "count", "constraints", "locations", "override", "state"];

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
    /// Show whether all regions meet their rules: REPLICATED, INPROGRESS, or PENDING, with exit status 1, if some cannot.
    Status,
}

impl RuleCommand {
    pub(super) fn into_request(self) -> Result<PdRequest> {
        Ok(match self {
            RuleCommand::List { region: None } => get("/config/rules", Format::Rules),
            RuleCommand::List { region: Some(id) } => get(format!("/config/rules/region/{id}"), Format::Rules),
            RuleCommand::Set { file } => {
                let request = json_file::read(&file).and_then(|text| set(&text));
                request.with_context(|| format!("failed to read the rules in {}", file.display()))?
            }
            RuleCommand::Delete { group, id: None } => delete(format!("/config/placement-rule/{}", url_escape(group))),
            RuleCommand::Delete { group, id: Some(id) } => {
                delete(format!("/config/rule/{}/{}", url_escape(group), url_escape(id)))
            }
            RuleCommand::Status => get("/regions/replicated?startKey=&endKey=", Format::Message),
        })
    }
}

/// Returns whether `response` is that of `rule status`, and names a fault.
pub(super) fn cannot_be_met(request: &PdRequest, response: &Value) -> bool {
    request.path.starts_with("/regions/replicated") && response == "PENDING"
}

/// Checks the text of a rule file, because the stock PD skips unknown fields, and no PD knows the file's lines.
fn set(text: &[u8]) -> Result<PdRequest> {
    let json: Value = serde_json::from_slice(text).context("it is not valid JSON")?;
    let list = if json.is_array() { json } else { Value::Array(vec![json]) };
    let is_bundle =
        |item: &Value| ["rules", "group_index", "group_override"].iter().any(|name| item.get(name).is_some());
    if !items(&list).any(is_bundle) {
        let rules: Vec<Rule> = one_or_many(text, &RULE_SHAPE)?;
        check_unique("rule", rules.iter().map(|rule| (&rule.group_id, &rule.id)))?;
        return Ok(post("/config/rules", list));
    }
    let bundles: Vec<Bundle> = one_or_many(text, &BUNDLE_SHAPE)?;
    ensure!(
        items(&list).all(|bundle| bundle.get("rules").is_some()),
        "a bundle replaces all rules of its group, so it needs \"rules\"; write \"rules\": [] to delete them"
    );
    check_unique("group", bundles.iter().map(|bundle| &bundle.group_id))?;
    check_unique(
        "rule",
        bundles.iter().flat_map(|bundle| bundle.rules.iter().map(|rule| (&bundle.group_id, &rule.id))),
    )?;
    Ok(post("/config/placement-rule?partial=true", list))
}

fn one_or_many<T: DeserializeOwned>(text: &[u8], item: &'static Shape) -> Result<Vec<T>> {
    if text.trim_ascii().starts_with(b"[") {
        json_file::parse(text, Shape::List(item))
    } else {
        Ok(vec![json_file::parse(text, *item)?])
    }
}

fn check_unique(kind: &str, ids: impl Iterator<Item = impl Copy + Ord + std::fmt::Debug>) -> Result<()> {
    let mut seen = BTreeSet::new();
    for id in ids {
        ensure!(seen.insert(id), "the {kind} {id:?} appears twice, and PD would keep only the last; rename one");
    }
    Ok(())
}

/// Fails unless a group or one of its rules exists. PD reports any deletion as a success, which TiDB relies on.
pub(super) async fn check_exists(group: &str, id: Option<&str>, cluster: &Cluster) -> Result<()> {
    let (path, wanted, name) = match id {
        Some(id) => (format!("/config/rules/group/{}", url_escape(group)), id, format!("{group}/{id}")),
        None => ("/config/rule_groups".to_owned(), group, format!("group {group}")),
    };
    let list = cluster.http(&get(path, Format::Fields)).await?;
    ensure!(
        items(&list).any(|item| item["id"] == wanted),
        "there is no rule {name}; `basalt ctl rule` lists the rules"
    );
    Ok(())
}

/// Adds `group_override` and `state` to each rule of a list, for [`row`].
pub(super) async fn annotate(list: &Value, cluster: &Cluster) -> Result<Value> {
    let mut set = RuleSet::default();
    for group in items(&cluster.http(&get("/config/rule_groups", Format::Fields)).await?) {
        set.set_group(RuleGroup::deserialize(group)?)?;
    }
    let rules = items(list).map(Rule::deserialize).collect::<Result<Vec<_>, _>>()?;
    rules.iter().for_each(|rule| set.insert(rule.clone()));
    let placement = PlacementRules::new(set);
    let annotated = items(list).cloned().zip(&rules).map(|(mut json, rule)| {
        let has_part = |is_cancelled: bool| placement.cancellations(rule).any(|part| part == is_cancelled);
        json["state"] = Value::from(match (has_part(true), has_part(false)) {
            (false, _) => "in force",
            (true, true) => "partly cancelled",
            (true, false) => "cancelled",
        });
        json["group_override"] = placement.set().group(&rule.group_id).is_some_and(|group| group.overrides).into();
        json
    });
    Ok(annotated.collect())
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
    let overrides =
        [("group_override", "group"), ("override", "rule")].into_iter().filter(|(name, _)| rule[name] == true);
    cells.push(overrides.map(|(_, scope)| scope).collect::<Vec<_>>().join(","));
    cells.push(display(&rule["state"]));
    cells
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_file_is_sent_as_bundles_only_if_all_its_items_are() {
        let rule = json!({ "group_id": "g", "id": "r", "role": "voter", "count": 1 });
        let bundle = json!({ "group_id": "g", "rules": [] });
        let path = |json: &Value| set(json.to_string().as_bytes()).ok().map(|request| request.path);
        assert_eq!(path(&rule).as_deref(), Some("/config/rules"));
        assert_eq!(path(&bundle).as_deref(), Some("/config/placement-rule?partial=true"));
        for lossy in [json!([rule, bundle]), json!([rule, rule]), json!([bundle, bundle]), json!({ "group_index": 1 })]
        {
            assert_eq!(path(&lossy), None, "{lossy}");
        }
    }

    #[test]
    fn a_row_shows_the_constraints_and_the_isolation_level() {
        let rule = json!({
            "group_id": "g", "id": "r", "start_key": "", "end_key": "6d", "role": "voter", "count": 3,
            "label_constraints": [{ "key": "zone", "op": "in", "values": ["a", "b"] }, { "key": "ssd", "op": "exists" }],
            "location_labels": ["zone", "host"], "isolation_level": "host", "override": true, "state": "in force",
        });
        assert_eq!(
            row(&rule),
            ["g", "r", "", "6d", "voter", "3", "zone in a|b, ssd exists", "zone,host!", "rule", "in force"]
        );
    }
}
