//! Affinity groups, as TiDB's table option `AFFINITY` and `pd-ctl` use them.

use super::rules::{call, get};
use crate::common::{Pd, on_core, region, start, store, with_pd};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

async fn request(pd: &Pd, method: &str, path: &str, body: Value) -> (u16, Value) {
    let (status, body) = pd.http(method, &format!("/pd/api/v2/affinity-groups{path}"), &body.to_string()).await;
    (status, serde_json::from_str(&body).expect("JSON"))
}

async fn ok(pd: &Pd, method: &str, path: &str, body: Value) -> Value {
    let (status, response) = request(pd, method, path, body).await;
    assert_eq!(status, 200, "{method} {path}: {response}");
    response
}

fn range(start: &str, end: &str) -> Value {
    json!({ "start_key": BASE64_STANDARD.encode(start), "end_key": BASE64_STANDARD.encode(end) })
}

fn groups(groups: &[(&str, &str, &str)]) -> Value {
    let groups = groups.iter().map(|(id, start, end)| (*id, json!({ "ranges": [range(start, end)] })));
    json!({ "affinity_groups": Value::from_iter(groups) })
}

fn edit(id: &str, start: &str, end: &str) -> Value {
    json!([{ "id": id, "ranges": [range(start, end)] }])
}

fn stores(leader: u64, voters: &[u64]) -> Value {
    json!({ "leader_store_id": leader, "voter_store_ids": voters })
}

fn summary(state: &Value) -> Value {
    json!(["phase", "range_count", "region_count", "affinity_region_count"].map(|name| &state[name]))
}

#[test]
fn groups_are_changed_counted_and_kept_across_a_restart() {
    on_core(|path| async move {
        let pd = start(&path).await;
        pd.bootstrap().await;
        assert_eq!(pd.put_store(store(5)).await, None);
        pd.split_in_three().await;
        assert_eq!(ok(&pd, "GET", "", Value::Null).await, json!({ "affinity_groups": {} }));
        let created = ok(&pd, "POST", "", groups(&[("_tidb_T-1", "a", "c"), ("b", "c", "d")])).await;
        let first = &created["affinity_groups"]["_tidb_T-1"];
        assert_eq!((summary(first), &first["id"]), (json!(["pending", 1, 2, 0]), &json!("_tidb_T-1")));
        assert!(first["create_timestamp"].as_u64() > Some(0) && first.get("leader_store_id").is_none());
        let again = ok(&pd, "POST", "?skip_exist_check=true", groups(&[("b", "a", "z"), ("c", "x", "y")])).await;
        assert_eq!(again["affinity_groups"]["b"], created["affinity_groups"]["b"]);

        assert_eq!(summary(&ok(&pd, "PUT", "/b", stores(5, &[5, 1])).await), json!(["preparing", 1, 1, 0]));
        assert_eq!(summary(&ok(&pd, "PUT", "/b", stores(1, &[1])).await), json!(["stable", 1, 1, 1]));
        let moved = ok(&pd, "PATCH", "", json!({ "remove": edit("c", "x", "y"), "add": edit("b", "x", "y") })).await;
        assert_eq!(summary(&moved["affinity_groups"]["b"]), json!(["stable", 2, 2, 2]));
        assert_eq!(summary(&moved["affinity_groups"]["c"]), json!(["pending", 0, 0, 0]));
        ok(&pd, "DELETE", "/c", Value::Null).await;
        pd.server.stop().await.expect("stops");

        let pd = start(&path).await;
        pd.report(&[region(3, "b", "d", 3)]).await;
        let listed = ok(&pd, "GET", "?ids=b&ids=c", Value::Null).await;
        let state = ok(&pd, "GET", "/b", Value::Null).await;
        assert_eq!(listed, json!({ "affinity_groups": { "b": state } }));
        assert_eq!((summary(&state), &state["voter_store_ids"]), (json!(["preparing", 2, 2, 1]), &json!([1])));
        assert_eq!(request(&pd, "POST", "", groups(&[("d", "b", "bb")])).await.0, 400);
        ok(&pd, "POST", "?delete", json!({ "ids": ["b", "missing"], "force": true })).await;
        ok(&pd, "DELETE", "/_tidb_T-1?force=true", Value::Null).await;
        let all =
            ok(&pd, "POST", "", json!({ "affinity_groups": { "all": { "ranges": [{ "end_key": null }] } } })).await;
        assert_eq!(summary(&all["affinity_groups"]["all"]), json!(["pending", 1, 3, 0]));
    });
}

#[test]
fn invalid_requests_change_nothing() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let before = ok(&pd, "POST", "", groups(&[("a", "c", "f")])).await;
        let not_base64 = json!({ "affinity_groups": { "b": { "ranges": [{ "start_key": "!", "end_key": "eg==" }] } } });
        for (method, path, body, status) in [
            ("POST", "", json!({}), 400),
            ("POST", "", groups(&[("a", "x", "y"), ("b", "m", "n")]), 409),
            ("POST", "", groups(&[("b/c", "x", "y")]), 400),
            ("POST", "", groups(&[(&"b".repeat(65), "x", "y")]), 400),
            ("POST", "", groups(&[("b", "y", "x")]), 400),
            ("POST", "", groups(&[("b", "x", "")]), 400),
            ("POST", "", groups(&[("b", "a", "d")]), 400),
            ("POST", "", groups(&[("b", "d", "e")]), 400),
            ("POST", "", groups(&[("b", "", "")]), 400),
            ("POST", "", groups(&[("b", "m", "p"), ("c", "o", "q")]), 400),
            ("POST", "", json!({ "affinity_groups": { "b": { "ranges": null } } }), 400),
            ("POST", "", not_base64, 400),
            ("POST", "?delete", json!({ "ids": [] }), 400),
            ("POST", "?delete", json!({ "ids": ["a"] }), 400),
            ("POST", "?delete", json!({ "ids": ["a", "?"], "force": true }), 400),
            ("DELETE", "/a?force=false", Value::Null, 400),
            ("DELETE", "/b", Value::Null, 404),
            ("GET", "/b", Value::Null, 404),
            ("GET", "?ids=a.b", Value::Null, 400),
            ("PATCH", "", json!({}), 400),
            ("PATCH", "", json!({ "add": edit("a", "e", "g") }), 400),
            ("PATCH", "", json!({ "remove": edit("a", "c", "d") }), 404),
            ("PATCH", "", json!({ "remove": edit("a", "c", "f"), "add": edit("b", "x", "y") }), 404),
            ("PUT", "/a", stores(1, &[1, 9]), 400),
            ("PUT", "/a", stores(1, &[1, 1]), 400),
            ("PUT", "/a", stores(9, &[1]), 400),
            ("PUT", "/a", stores(0, &[]), 400),
            ("PUT", "/b", stores(1, &[1]), 404),
        ] {
            let (found, response) = request(&pd, method, path, body.clone()).await;
            assert_eq!(found, status, "{method} {path} {body}: {response}");
        }
        assert_eq!(ok(&pd, "GET", "", Value::Null).await, before);
    });
}

#[test]
fn the_affinity_schedule_limit_stays_0() {
    with_pd(|pd| async move {
        let (status, text) = call(&pd, "POST", "config", json!({ "schedule.affinity-schedule-limit": 4 })).await;
        assert!(status == 400 && text.to_string().contains("moves no region"), "{text}");
        assert_eq!(call(&pd, "POST", "config", json!({ "affinity-schedule-limit": "0" })).await.0, 200);
        assert_eq!(get(&pd, "config/schedule").await["affinity-schedule-limit"], 0);
    });
}
