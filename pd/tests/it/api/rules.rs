//! Region label rules and paused checkers, as TiDB and its import tools use them.

use crate::common::{Pd, on_core, start, with_pd};
use serde_json::{Value, json};
use std::time::Duration;

const RULE: &str = "config/region-label/rule";
const RULES: &str = "config/region-label/rules";

pub(super) async fn call(pd: &Pd, method: &str, path: &str, body: Value) -> (u16, Value) {
    let (status, body) = pd.http(method, &format!("/pd/api/v1/{path}"), &body.to_string()).await;
    (status, serde_json::from_str(&body).expect("JSON"))
}

pub(super) async fn get(pd: &Pd, path: &str) -> Value {
    call(pd, "GET", path, Value::Null).await.1
}

pub(super) async fn wait_for(pd: &Pd, path: &str, holds: impl Fn(&Value) -> bool) {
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
