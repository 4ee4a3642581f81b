//! The REST routes for placement rules.

use super::rules::{call, get, wait_for};
use crate::common::{Pd, on_core, start, store, with_pd};
use base::codec::memcomparable;
use proto::{metapb, pdpb};
use serde_json::{Value, json};

const REPLICATED: &str = "regions/replicated?startKey=&endKey=";

/// Returns a rule for all keys, as PD shows it. `fields` replace or add to those of a single voter.
fn rule(name: &str, fields: Value) -> Value {
    let (group, id) = name.split_once('/').expect("a name");
    let mut rule = json!({
        "group_id": group, "id": id, "start_key": "", "end_key": "", "role": "voter", "is_witness": false, "count": 1,
        "location_labels": [], "isolation_level": "",
    });
    rule.as_object_mut().expect("an object").extend(fields.as_object().cloned().unwrap_or_default());
    rule
}

fn bundle(group: &str, index: i64, rules: Value) -> Value {
    json!({ "group_id": group, "group_index": index, "group_override": index > 0, "rules": rules })
}

fn key(text: &str) -> String {
    hex::encode(memcomparable(text.as_bytes()))
}

fn in_zone(zone: &str) -> Value {
    json!([{ "key": "zone", "op": "in", "values": [zone] }])
}

async fn change(pd: &Pd, method: &str, path: &str, body: Value) {
    let (status, text) = call(pd, method, &format!("config/{path}"), body).await;
    assert_eq!(status, 200, "{method} {path}: {text}");
}

async fn names(pd: &Pd, path: &str) -> Vec<String> {
    let name = |rule: &Value| Some(format!("{}/{}", rule["group_id"].as_str()?, rule["id"].as_str()?));
    get(pd, &format!("config/{path}")).await.as_array().expect("a list").iter().filter_map(name).collect()
}

async fn join(pd: &Pd, id: u64, zone: &str) {
    let labels = vec![metapb::StoreLabel { key: "zone".into(), value: zone.into() }];
    assert_eq!(pd.put_store(metapb::Store { labels, ..store(id) }).await, None);
    pd.store_heartbeat(pdpb::StoreStats { store_id: id, ..Default::default() }).await;
}

#[test]
fn rules_groups_and_bundles_are_set_listed_and_deleted() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let ranged = rule("a/x y", json!({ "start_key": key("k"), "end_key": key("m"), "index": 2, "override": true }));
        change(&pd, "POST", "rule", ranged.clone()).await;
        change(&pd, "POST", "rules", json!([rule("a/z", json!({})), rule("b/t1", json!({}))])).await;
        assert_eq!(get(&pd, "config/rule/a/x%20y").await, ranged);
        assert_eq!(names(&pd, "rules").await, ["a/z", "a/x y", "b/t1", "pd/default"]);
        assert_eq!(names(&pd, "rules/group/a").await, ["a/z", "a/x y"]);
        assert_eq!(names(&pd, &format!("rules/key/{}", key("m"))).await, ["a/z", "b/t1", "pd/default"]);

        let group = json!({ "id": "b", "index": 9, "override": true });
        change(&pd, "POST", "rule_group", group.clone()).await;
        assert_eq!(get(&pd, "config/rule_group/b").await, group);
        assert_eq!(get(&pd, "config/rule_groups").await[2], group);
        assert_eq!(names(&pd, "rules/region/2").await, ["b/t1"]);
        change(&pd, "DELETE", "rule_group/b", Value::Null).await;
        assert_eq!(names(&pd, "rules/region/2").await, ["a/z", "b/t1", "pd/default"]);

        let deletion = json!({ "action": "del", "group_id": "b", "id": "t", "delete_by_id_prefix": true, "role": "" });
        change(&pd, "POST", "rules/batch", json!([deletion, rule("b/u", json!({ "action": "add" }))])).await;
        change(&pd, "DELETE", "rule/a/z", Value::Null).await;
        assert_eq!(names(&pd, "rules").await, ["a/x y", "b/u", "pd/default"]);

        let table = bundle("TiDB_DDL_9", 40, json!([rule("TiDB_DDL_9/t", json!({}))]));
        change(&pd, "POST", "placement-rule?partial=true", json!([table, bundle("a", 0, Value::Null)])).await;
        assert_eq!(get(&pd, "config/placement-rule/TiDB_DDL_9").await, table);
        change(&pd, "POST", "placement-rule/b", json!({ "rules": [rule("/v", json!({}))] })).await;
        assert_eq!(names(&pd, "rules").await, ["b/v", "pd/default", "TiDB_DDL_9/t"]);
        change(&pd, "DELETE", "placement-rule/%5E(b%7Cpd)$?regexp", Value::Null).await;
        assert_eq!(get(&pd, "config/placement-rule").await, json!([table]));
        change(&pd, "POST", "placement-rule", json!([bundle("c", 0, json!([rule("c/w", json!({}))]))])).await;
        assert_eq!(names(&pd, "rules").await, ["c/w"]);
        for path in ["config/rule/pd/default", "config/rule_group/TiDB_DDL_9", "config/rules/region/99"] {
            assert_eq!(call(&pd, "GET", path, Value::Null).await.0, 404, "{path}");
        }
    });
}

#[test]
fn invalid_changes_are_refused_with_their_reason_and_change_nothing() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let with_valid =
            |fields| ("POST", "rules", json!([rule("g/valid", json!({ "role": "leader" })), rule("g/r", fields)]));
        let followers = bundle("g", 1, json!([rule("g/r", json!({ "role": "follower" }))]));
        for ((method, path, body), reason) in [
            (with_valid(json!({ "start_key": "zz" })), "decode string zz"),
            (with_valid(json!({ "start_key": key("b"), "end_key": key("a") })), "endKey should be greater"),
            (with_valid(json!({ "end_key": "61" })), "should be encoded"),
            (with_valid(json!({ "end_key": key("a") + "00" })), "should be encoded"),
            (with_valid(json!({ "id": "" })), "ID should not be empty"),
            (with_valid(json!({ "group_id": "" })), "group ID should not be empty"),
            (with_valid(json!({ "role": "boss" })), "boss"),
            (with_valid(json!({ "count": 0 })), "invalid count 0"),
            (with_valid(json!({ "count": -1 })), "-1"),
            (with_valid(json!({ "count": 60 })), "more than 63 replicas"),
            (with_valid(json!({ "is_witness": true })), "witnesses"),
            (with_valid(json!({ "isolation_level": "zone" })), "not one of the location labels"),
            (with_valid(json!({ "label_constraints": [{ "key": "zone", "op": "near" }] })), "near"),
            (with_valid(json!({ "label_constraints": in_zone("moon") })), "can not match any store"),
            (with_valid(json!({ "role": "leader", "count": 2 })), "multiple leaders"),
            (with_valid(json!({ "role": "leader" })), "multiple leader replicas"),
            (("POST", "rule", rule("pd/default", json!({ "start_key": key("a") }))), "no rule for range {, 61"),
            (("POST", "placement-rule?partial", json!([followers])), "at least one leader or voter"),
            (("POST", "placement-rule/h", followers.clone()), "does not match request URI"),
            (("POST", "placement-rule/h", json!({ "rules": followers["rules"] })), "does not match group ID"),
            (("POST", "placement-rule", json!([])), "no rule"),
            (("POST", "rules/batch", json!([{ "action": "swap" }])), "swap"),
            (("POST", "rule_group", json!({ "index": 1 })), "group ID should not be empty"),
            (("DELETE", "rule/pd/default", Value::Null), "no rule"),
            (("DELETE", "placement-rule/(?regexp", Value::Null), "regex"),
            (("PUT", "rule", Value::Null), "not supported"),
        ] {
            let (status, text) = call(&pd, method, &format!("config/{path}"), body.clone()).await;
            assert!(status == 400 && text.to_string().contains(reason), "{method} {path} {body}: {status} {text}");
            assert_eq!(get(&pd, "config/rules").await, json!([rule("pd/default", json!({ "count": 3 }))]));
        }
        assert_eq!(call(&pd, "POST", "config", json!({ "key-type": "raw" })).await.0, 200);
        change(&pd, "POST", "rule", rule("g/r", json!({ "end_key": "61" }))).await;
    });
}

#[test]
fn the_default_rule_mirrors_the_settings_and_all_rules_survive_restarts() {
    on_core(|path| async move {
        let restart = async |pd: Pd| {
            let before = get(&pd, "config/placement-rule").await;
            pd.server.stop().await.expect("stops");
            let pd = start(&path).await;
            assert_eq!(get(&pd, "config/placement-rule").await, before);
            pd
        };
        let pd = start(&path).await;
        let fields = |count| json!({ "count": count, "location_labels": ["zone"], "label_constraints": in_zone("a") });
        change(&pd, "POST", "rule", rule("pd/default", fields(5))).await;
        let settings = get(&pd, "config/replicate").await;
        assert_eq!((&settings["max-replicas"], &settings["location-labels"]), (&json!(5), &json!("zone")));
        change(&pd, "POST", "replicate", json!({ "max-replicas": 7 })).await;
        change(&pd, "POST", "placement-rule/g", bundle("g", 4, json!([rule("g/r", json!({}))]))).await;
        change(&pd, "POST", "placement-rule/h", bundle("h", 5, json!([rule("h/r", json!({}))]))).await;
        let pd = restart(pd).await;
        assert_eq!(get(&pd, "config/rule/pd/default").await, rule("pd/default", fields(7)));

        change(&pd, "DELETE", "placement-rule/pd", Value::Null).await;
        change(&pd, "DELETE", "placement-rule/h", Value::Null).await;
        change(&pd, "DELETE", "rule_group/g", Value::Null).await;
        let pd = restart(pd).await;
        assert_eq!(names(&pd, "rules").await, ["g/r"]);
        let (status, text) = call(&pd, "POST", "config", json!({ "max-replicas": 3 })).await;
        assert!(status == 400 && text.to_string().contains("pd/default is deleted"), "{text}");
        change(&pd, "POST", "schedule", json!({ "leader-schedule-limit": 9 })).await;
        change(&pd, "POST", "rule", rule("pd/default", json!({}))).await;
        assert_eq!(names(&restart(pd).await, "rules").await, ["g/r", "pd/default"]);
    });
}

#[test]
fn the_placement_state_follows_the_rules_and_the_stores() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        join(&pd, 1, "a").await;
        pd.split_in_three().await;
        assert_eq!(get(&pd, REPLICATED).await, "PENDING");
        change(&pd, "POST", "replicate", json!({ "max-replicas": 1 })).await;
        assert_eq!(get(&pd, REPLICATED).await, "REPLICATED");

        assert_eq!(call(&pd, "POST", "config", json!({ "key-type": "raw" })).await.0, 200);
        let fields =
            json!({ "role": "learner", "start_key": "62", "end_key": "64", "label_constraints": in_zone("a") });
        change(&pd, "POST", "rule", rule("z/r", fields)).await;
        assert_eq!(get(&pd, "regions/replicated?startKey=64&endKey=").await, "REPLICATED");
        assert_eq!(get(&pd, REPLICATED).await, "PENDING", "the only store has the voter");
        assert_eq!(get(&pd, "regions/check/miss-peer").await["regions"][0]["id"], 3);
        let fits = get(&pd, "config/rules/region/3/detail").await["rule-fits"].clone();
        assert_eq!((&fits[0]["peers"][0]["id"], &fits[1]["peers"]), (&json!(30), &json!([])));
        join(&pd, 2, "a").await;
        assert_eq!(get(&pd, REPLICATED).await, "INPROGRESS");
        wait_for(&pd, "operators/3", |operator| operator.to_string().contains("add learner peer")).await;

        change(&pd, "POST", "rule", rule("z/s", json!({ "start_key": "65" }))).await;
        wait_for(&pd, "operators/4", |operator| operator.to_string().contains("rule-split-region")).await;
    });
}
