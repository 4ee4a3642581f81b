//! The settings, schedulers and reports that runbooks use, in the forms that `pd-ctl` and TiDB send.

use super::rules::{call, get};
use crate::common::{Pd, on_core, start, store, with_pd};
use serde_json::{Value, json};

const HOT: &str = "scheduler-config/balance-hot-region-scheduler";

async fn post(pd: &Pd, path: &str, body: Value) -> u16 {
    call(pd, "POST", path, body).await.0
}

fn scatter(name: &str, start: &str, end: &str) -> Value {
    json!({ "name": "scatter-range", "range_name": name, "start_key": start, "end_key": end })
}

#[test]
fn settings_schedulers_and_pauses_outlast_a_restart() {
    on_core(|path| async move {
        let pd = start(&path).await;
        pd.bootstrap().await;
        let settings = json!({
            "halt-scheduling": "true", "leader-schedule-policy": "size", "tolerant-size-ratio": 2.5,
            "high-space-ratio": 0.6, "enable-cross-table-merge": "false",
        });
        for (path, body, status) in [
            ("config", settings.clone(), 200),
            ("config", json!({ "low-space-ratio": 0.5 }), 400),
            ("config", json!({ "leader-schedule-policy": "weight" }), 400),
            ("schedulers", json!({ "name": "evict-slow-store-scheduler" }), 200),
            ("schedulers", json!({ "name": "grant-leader-scheduler", "store_id": 9 }), 404),
            ("scheduler-config/grant-leader-scheduler/config", json!({ "store_id": 1 }), 200),
            ("schedulers", scatter("my table", "t%80a", "t%80b"), 200),
            ("schedulers", scatter("my table", "t%80a", "t%80c"), 400),
            ("schedulers", scatter("overlapping", "t", ""), 400),
            ("schedulers", scatter("empty", "b", "a"), 400),
            (&format!("{HOT}/config"), json!({ "src-tolerance-ratio": 1.5 }), 200),
            (&format!("{HOT}/config"), json!({ "src-tolerance-ratio": 2, "dst-tolerance-ratio": 0.5 }), 400),
            (&format!("{HOT}/config"), json!({ "rank-formula-version": "v2" }), 400),
            ("schedulers/grant-leader-scheduler", json!({ "delay": 600 }), 200),
            ("checker/merge", json!({ "delay": 600 }), 200),
        ] {
            assert_eq!(post(&pd, path, body.clone()).await, status, "{path} {body}");
        }
        let pauses = get(&pd, "schedulers?status=paused&timestamp=true").await;
        pd.server.stop().await.expect("stops");

        let pd = start(&path).await;
        let (schedule, defaults) = (get(&pd, "config/schedule").await, get(&pd, "config/default").await);
        for (name, value) in settings.as_object().expect("an object") {
            assert!(schedule[name] == *value && defaults["schedule"][name] != *value, "{name}");
        }
        assert_eq!(defaults["schedule"]["high-space-ratio"], 0.7);
        assert_eq!(get(&pd, "schedulers?status=paused&timestamp=true").await, pauses);
        assert_eq!(pauses[0]["name"], "grant-leader-scheduler");
        assert_eq!(get(&pd, "checker/merge").await["paused"], true);
        assert_eq!(get(&pd, &format!("{HOT}/list")).await["src-tolerance-ratio"], 1.5);
        assert_eq!(get(&pd, "scheduler-config/scatter-range-scheduler-my%20table/list").await["end-key"], "748062");
        let console = pd.get_json("/console/data/state").await.to_string();
        assert!(console.contains("scheduling-halted") && console.contains("leaders-granted"), "{console}");

        for name in ["scatter-range-my%20table", "grant-leader-scheduler-1", "evict-slow-store-scheduler"] {
            for status in [200, 404] {
                assert_eq!(call(&pd, "DELETE", &format!("schedulers/{name}"), Value::Null).await.0, status, "{name}");
            }
        }
        let (_, message) =
            call(&pd, "POST", "schedulers", json!({ "name": "grant-leader-scheduler", "store_id": 1 })).await;
        assert!(message.to_string().contains("halt-scheduling"), "{message}");
        assert_eq!(get(&pd, "schedulers?status=paused").await, json!([]));
    });
}

#[test]
fn only_a_store_that_is_being_removed_has_progress() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(pd.put_store(store(2)).await, None);
        for (query, status) in [("", 400), ("?id=x", 400), ("?id=1", 404), ("?action=removing", 404)] {
            assert_eq!(call(&pd, "GET", &format!("stores/progress{query}"), Value::Null).await.0, status, "{query}");
        }
        for id in 1..=2 {
            assert_eq!(post(&pd, &format!("store/{id}/state?state=Offline"), json!({})).await, 200);
        }
        let empty =
            json!({ "action": "removing", "store_id": 2, "progress": 1.0, "current_speed": 0.0, "left_seconds": 0.0 });
        assert_eq!(get(&pd, "stores/progress?id=2").await, empty);
        assert_eq!(get(&pd, "stores/progress?action=removing").await["progress"], 0.5);
    });
}

#[test]
fn keys_that_would_be_misread_are_refused() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let mut job = json!({
            "name": "balance-range-scheduler", "alias": "a", "engine": "tikv", "rule": "peer-scatter",
            "start-key": "7480", "end-key": "",
        });
        assert_eq!(post(&pd, "schedulers", job.clone()).await, 400);
        job["format"] = json!("hex");
        assert_eq!(post(&pd, "schedulers", job).await, 200);
        assert_eq!(get(&pd, "scheduler-config/balance-range-scheduler").await[0]["ranges"][0]["start-key"], "7480");

        let group = json!({ "affinity_groups": { "g": { "ranges": [{ "startKey": "YQ==", "endKey": "Yg==" }] } } });
        let (status, error) = pd.http("POST", "/pd/api/v2/affinity-groups", &group.to_string()).await;
        assert!(status == 400 && error.contains("Key"), "{error}");
    });
}

#[test]
fn resource_groups_and_prices_are_read_and_changed_over_http() {
    with_pd(|pd| async move {
        let url = |path: &str| format!("/resource-manager/api/v1/config/{path}");
        let runaway = json!({ "action": 3, "switch_group_name": "", "watch": { "lasting_duration_ms": 5, "type": 1 } });
        let units = json!({ "r_u": { "settings": { "fill_rate": 100 } } });
        let group = json!({ "name": "app", "mode": 1, "r_u_settings": units, "runaway_settings": runaway });
        for (method, path, body, status) in [
            ("PUT", "group", group.clone(), 404),
            ("POST", "group", group, 200),
            ("POST", "group", json!({ "name": "app", "mode": 1, "r_u_settings": units, "priorty": 1 }), 400),
            ("DELETE", "group/default", Value::Null, 400),
            ("GET", "groups?keyspace_name=none", Value::Null, 404),
            ("POST", "controller", json!({ "read-base-cost": 2, "ltb-max-wait-duration": "1m" }), 200),
            ("POST", "controller", json!({ "read-base-cost": 3, "write-base-cost": -1 }), 400),
            ("POST", "controller", json!({ "request-unit": "1s" }), 400),
        ] {
            assert_eq!(pd.http(method, &url(path), &body.to_string()).await.0, status, "{method} {path} {body}");
        }
        let app = &pd.get_json(&url("groups?with_stats=true")).await[0];
        assert_eq!(app["r_u_settings"]["r_u"]["settings"]["fill_rate"], 100);
        assert_eq!((&app["runaway_settings"], &app["ru_consumption"]["r_r_u"]), (&runaway, &json!(0.0)));
        let controller = pd.get_json(&url("controller")).await;
        assert_eq!(controller["request-unit"]["read-base-cost"], 2.0);
        assert_eq!(controller["ltb-max-wait-duration"], "1m0s");
        assert_eq!(pd.get_json(&url("")).await["controller"], controller);
        assert_eq!(pd.http("DELETE", &url("group/app"), "").await.0, 200);
        assert_eq!(pd.http("GET", &url("group/app"), "").await.0, 404);
    });
}
