//! Region label rules, paused checkers and placement rules, as TiDB and its import tools use them.

use crate::common::{Pd, on_core, start, with_pd};
use serde_json::{Value, json};
use std::time::Duration;

const RULE: &str = "config/region-label/rule";
const RULES: &str = "config/region-label/rules";

async fn call(pd: &Pd, method: &str, path: &str, body: Value) -> (u16, Value) {
    let (status, body) = pd.http(method, &format!("/pd/api/v1/{path}"), &body.to_string()).await;
    (status, serde_json::from_str(&body).expect("JSON"))
}

async fn get(pd: &Pd, path: &str) -> Value {
    call(pd, "GET", path, Value::Null).await.1
}

async fn wait_for(pd: &Pd, path: &str, holds: impl Fn(&Value) -> bool) {
    let wait = async {
        while !holds(&get(pd, path).await) {
            executor::sleep(Duration::from_millis(20)).await;
        }
    };
    executor::timeout(Duration::from_secs(30), wait).await.expect(path);
}

fn rule(id: &str, labels: Value, start: &str, end: &str) -> Value {
    let data = json!([{ "start_key": start, "end_key": end }]);
    json!({ "id": id, "index": 1, "labels": labels, "rule_type": "key-range", "data": data })
}

fn no_merge() -> Value {
    json!([{ "key": "merge_option", "value": "deny" }])
}

#[test]
fn label_rules_are_set_patched_and_deleted() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        pd.split_in_three().await;
        let (first, second) = (rule("schema/d/t", no_merge(), "62", "64"), rule("u", no_merge(), "64", ""));
        assert_eq!(call(&pd, "POST", RULE, first.clone()).await.0, 200);
        assert_eq!(get(&pd, &format!("{RULE}/schema%2Fd%2Ft")).await, first);
        assert_eq!(call(&pd, "GET", &format!("{RULES}/ids"), json!(["x", "schema/d/t"])).await.1, json!([first]));
        assert_eq!(get(&pd, "region/id/3/labels").await, no_merge());
        assert_eq!(get(&pd, "region/id/3/label/merge_option").await, "deny");
        assert_eq!(get(&pd, "region/id/4/label/merge_option").await, "");

        let invalid = json!({ "sets": [second, rule("v", no_merge(), "zz", "")], "deletes": ["schema/d/t"] });
        assert_eq!(call(&pd, "PATCH", RULES, invalid).await.0, 400);
        assert_eq!(call(&pd, "PATCH", RULES, json!({ "sets": null, "deletes": ["x"] })).await.0, 200);
        assert_eq!(get(&pd, RULES).await, json!([first]));
        assert_eq!(call(&pd, "PATCH", RULES, json!({ "sets": [second], "deletes": ["schema/d/t", "u"] })).await.0, 200);
        assert_eq!(get(&pd, RULES).await, json!([second]));
        for status in [200, 404] {
            assert_eq!(call(&pd, "DELETE", &format!("{RULE}/u"), Value::Null).await.0, status);
        }
    });
}

#[test]
fn labels_survive_a_restart_and_still_expire() {
    on_core(|path| async move {
        let pd = start(&path).await;
        let short = json!({ "key": "schedule", "value": "deny", "ttl": "1s" });
        let sets = [rule("a", json!([short]), "", ""), rule("b", json!([short, no_merge()[0]]), "", "")];
        assert_eq!(call(&pd, "PATCH", RULES, json!({ "sets": sets })).await.0, 200);
        pd.server.stop().await.expect("stops");
        let pd = start(&path).await;
        wait_for(&pd, RULES, |rules| *rules == json!([rule("b", no_merge(), "", "")])).await;
    });
}

#[test]
fn the_split_checker_splits_at_bounds_unless_it_is_paused() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(call(&pd, "POST", "checker/split", json!({ "delay": 600 })).await.0, 200);
        assert_eq!(call(&pd, "POST", RULE, rule("a", no_merge(), "62", "63")).await.0, 200);
        pd.split_in_three().await;
        assert_eq!(get(&pd, "operators").await, json!([]));
        assert_eq!(get(&pd, "checker/split").await["paused"], true);
        assert_eq!(get(&pd, "checker/merge").await["paused"], false);
        assert_eq!(call(&pd, "POST", "checker/other", json!({ "delay": 1 })).await.0, 404);
        assert_eq!(call(&pd, "POST", "checker/split", json!({ "delay": -1 })).await.0, 400);
        assert_eq!(call(&pd, "POST", "checker/split", json!({ "delay": 0 })).await.0, 200);
        wait_for(&pd, "operators/3", |operator| operator.to_string().contains("labeler-split-region")).await;
    });
}

#[test]
fn only_changes_that_keep_the_default_placement_rule_are_accepted() {
    with_pd(|pd| async move {
        let voters = json!({ "group_id": "TiDB_DDL_9", "id": "t", "role": "voter", "count": 5 });
        let (empty, policy) = (
            json!({ "group_id": "TiDB_DDL_8", "rules": null }),
            json!({ "group_id": "TiDB_DDL_9", "rules": [voters] }),
        );
        let deletion = |group: &str, id: &str| json!([{ "group_id": group, "id": id, "action": "del", "delete_by_id_prefix": true }]);
        for (method, path, body, status) in [
            ("POST", "placement-rule?partial=true", json!([empty]), 200),
            ("POST", "placement-rule?partial=true", json!([empty, policy]), 400),
            ("POST", "placement-rule?partial=true", json!([{ "group_id": "pd" }]), 400),
            ("POST", "placement-rule", json!([empty]), 400),
            ("POST", "placement-rule/TiDB_DDL_9", policy.clone(), 400),
            ("POST", "rule", voters.clone(), 400),
            ("POST", "rule_group", json!({ "id": "tiflash", "index": 120 }), 200),
            ("POST", "rules/batch", deletion("tiflash", "table-8-r"), 200),
            ("POST", "rules/batch", deletion("pd", "def"), 400),
            ("POST", "rules/batch", json!([{ "group_id": "tiflash", "id": "r", "action": "add" }]), 400),
            ("DELETE", "rule/tiflash/table-8-r", Value::Null, 200),
            ("DELETE", "rule/pd/default", Value::Null, 400),
            ("DELETE", "placement-rule/pd", Value::Null, 400),
        ] {
            let (got, text) = call(&pd, method, &format!("config/{path}"), body.clone()).await;
            let is_refusal = text.to_string().contains("placement rules are not supported");
            assert_eq!((got, is_refusal), (status, status == 400), "{method} {path} {body}");
        }
    });
}

#[test]
fn replication_is_complete_only_with_max_replicas_voters() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        pd.split_in_three().await;
        assert_eq!(get(&pd, "regions/replicated?startKey=&endKey=").await, "PENDING");
        assert_eq!(call(&pd, "POST", "config", json!({ "max-replicas": 1 })).await.0, 200);
        assert_eq!(get(&pd, "regions/replicated?startKey=&endKey=").await, "REPLICATED");
    });
}
