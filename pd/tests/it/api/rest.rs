//! The REST API, as tools, TiDB and tests use it.

use crate::common::{Pd, cx, peer, region, store, with_pd};
use proto::pdpb::*;
use serde_json::{Value, json};

async fn with_three_regions(pd: &Pd) {
    pd.bootstrap().await;
    pd.split_in_three().await;
}

fn ids(list: &Value) -> Vec<u64> {
    list["regions"].as_array().expect("a list").iter().filter_map(|region| region["id"].as_u64()).collect()
}

#[test]
fn routes_return_the_json_that_tools_expect() {
    with_pd(|pd| async move {
        with_three_regions(&pd).await;
        let url = pd.server.url().to_owned();
        // Path, JSON pointer into the response, and expected value.
        let table: Vec<(&str, &str, Value)> = vec![
            ("/pd/api/v1/status", "/version", json!("v8.5.0")),
            ("/pd/api/v1/version", "/version", json!("v8.5.0")),
            ("/pd/api/v1/leader", "/client_urls/0", json!(url)),
            ("/pd/api/v1/members", "/etcd_leader/client_urls/0", json!(url)),
            ("/pd/api/v2/members", "/members/0/name", json!("pd")),
            ("/pd/api/v1/health", "/0/client_urls/0", json!(url)),
            ("/pd/api/v1/cluster", "/max_peer_count", json!(3)),
            ("/pd/api/v1/cluster/status", "/is_initialized", json!(true)),
            ("/pd/api/v1/min-resolved-ts", "/is_real_time", json!(true)),
            ("/pd/api/v1/min-resolved-ts/1", "/persist_interval", json!("1s")),
            ("/pd/api/v1/regions/count", "/count", json!(3)),
            ("/pd/api/v1/regions/store/1", "/count", json!(3)),
            ("/pd/api/v1/regions/store/7", "/count", json!(0)),
            ("/pd/api/v1/regions/sibling/3", "/count", json!(2)),
            ("/pd/api/v1/regions/range-holes", "", json!([])),
            ("/pd/api/v1/regions/check/empty-region", "/count", json!(0)),
            ("/pd/api/v1/regions/replicated?startKey=&endKey=", "", json!("PENDING")),
            ("/pd/api/v1/stores?state=0", "/count", json!(1)),
            ("/pd/api/v1/stores?state=2", "/count", json!(0)),
            ("/pd/api/v1/hotspot/regions/write", "/as_leader/1/regions_count", json!(0)),
            ("/pd/api/v1/hotspot/regions/read", "/as_peer/1/statistics", json!([])),
            ("/pd/api/v1/hotspot/regions/history", "/history_hot_region", json!([])),
            ("/pd/api/v1/hotspot/stores", "/keys-read-rate/1", json!(0.0)),
            ("/pd/api/v1/min-resolved-ts?scope=cluster", "/stores_min_resolved_ts/1", json!(u64::MAX)),
            ("/pd/api/v1/min-resolved-ts?scope=1,9", "/stores_min_resolved_ts/9", json!(u64::MAX)),
            ("/pd/api/v1/regions/check/hist-size?bound=4", "", json!([{ "start": 4, "end": 7, "count": 3 }])),
            ("/pd/api/v1/regions/check/hist-keys", "", json!([{ "start": 0, "end": 999, "count": 3 }])),
            ("/pd/api/v1/regions/check/undersized-region", "/count", json!(3)),
            ("/pd/api/v1/regions/keyspace/id/0", "/regions/0/id", json!(4)),
            ("/pd/api/v1/region/id/2/labels", "", json!([])),
            ("/pd/api/v1/schedulers/diagnostic/balance-leader-scheduler", "/status", json!("normal")),
            ("/pd/api/v1/config/rules/region/2/detail", "/rule-fits/0/peers/0/id", json!(20)),
            ("/pd/api/v1/config/pd-server", "/metric-storage", json!("")),
            ("/pd/api/v1/config/replication-mode", "/replication-mode", json!("majority")),
            ("/pd/api/v1/admin/unsafe/remove-failed-stores/show", "/0/info", json!("No on-going recovery.")),
            ("/pd/api/v1/operators", "", json!([])),
            ("/pd/api/v1/schedulers", "/1", json!("balance-region-scheduler")),
            ("/pd/api/v1/scheduler-config", "/balance-leader-scheduler/batch", json!(4)),
            ("/pd/api/v1/stores/limit", "/1/add-peer", json!(15.0)),
            ("/pd/api/v1/regions/check/silent-leader", "/count", json!(0)),
            ("/pd/api/v1/regions/check/miss-peer", "/count", json!(3)),
            ("/pd/api/v1/operators/records", "", json!([])),
            ("/pd/api/v1/config", "/replication/location-labels", json!("")),
            ("/pd/api/v1/config", "/pd-server/metric-storage", json!("")),
            ("/pd/api/v1/config/schedule", "/max-merge-region-size", json!(54)),
            ("/pd/api/v1/config/schedule", "/max-merge-region-keys", json!(540_000)),
            ("/pd/api/v1/config/schedule", "/store-limit/1/add-peer", json!(15.0)),
            ("/pd/api/v1/config/replicate", "/max-replicas", json!(3)),
            ("/pd/api/v1/config/cluster-version", "", json!("8.1.0")),
            ("/pd/api/v1/config/rules/group/pd", "/0/role", json!("voter")),
            ("/pd/api/v1/config/rules/group/tiflash", "", json!([])),
            ("/pd/api/v1/config/rule/pd/default", "/count", json!(3)),
            ("/pd/api/v1/config/placement-rule", "/0/group_id", json!("pd")),
            ("/pd/api/v1/config/placement-rule/pd", "/rules/0/id", json!("default")),
            ("/pd/api/v1/config/region-label/rules", "", json!([])),
            ("/pd/api/v1/gc/safepoint", "/gc_safe_point", json!(0)),
            ("/pd/api/v2/keyspaces", "/keyspaces/0/name", json!("DEFAULT")),
            ("/pd/api/v2/keyspaces/DEFAULT", "/state", json!("ENABLED")),
        ];
        for (path, pointer, expected) in table {
            let response = pd.get_json(path).await;
            assert_eq!(response.pointer(pointer), Some(&expected), "{path}: {response}");
        }
        assert_eq!(pd.http("GET", "/pd/api/v1/ping", "").await, (200, String::new()));
        for (method, path, status) in [
            ("GET", "/pd/api/v1/operators/2", 404),
            ("GET", "/pd/api/v1/store/x", 400),
            ("GET", "/pd/api/v1/region/id/x", 400),
            ("GET", "/pd/api/v1/regions/sibling/99", 404),
            ("GET", "/pd/api/v1/regions/loudest", 404),
            ("GET", "/pd/api/v1/regions/check/loud-region", 404),
            ("GET", "/pd/api/v1/regions/keyspace/id/77", 400),
            ("GET", "/pd/api/v1/region/id/77/labels", 404),
            ("GET", "/pd/api/v1/min-resolved-ts?scope=all", 400),
            ("GET", "/pd/api/v1/regions/size?limit=all", 400),
            ("GET", "/pd/api/v1/regions/replicated?startKey=7&endKey=", 400),
            ("GET", "/index.php", 404),
            ("POST", "/pd/api/v1/config/rules", 400),
            ("POST", "/pd/api/v1/schedulers", 400),
            ("DELETE", "/pd/api/v1/schedulers/x", 404),
            ("DELETE", "/pd/api/v1/operators/2", 404),
            ("DELETE", "/pd/api/v1/store/9", 404),
            ("POST", "/pd/api/v1/store/1/state?state=Sideways", 400),
        ] {
            let (got, body) = pd.http(method, path, "{}").await;
            assert_eq!(got, status, "{method} {path}: {body}");
            let is_text = serde_json::from_str::<Value>(&body).is_ok_and(|body| body.is_string());
            assert!(is_text, "an error is a JSON string: {body}");
        }
    });
}

#[test]
fn regions_are_listed_by_raw_and_by_hexadecimal_keys() {
    with_pd(|pd| async move {
        with_three_regions(&pd).await;
        let all = pd.get_json("/pd/api/v1/regions").await;
        assert_eq!((all["count"].as_u64(), ids(&all)), (Some(3), vec![2, 3, 4]));
        assert_eq!((&all["regions"][0]["start_key"], &all["regions"][2]["end_key"]), (&"".into(), &"".into()));
        assert_eq!(all["regions"][1]["epoch"], json!({ "conf_ver": 1, "version": 3 }));
        assert_eq!(all["regions"][1]["peers"][0], json!({ "id": 30, "store_id": 1, "role_name": "Voter" }));
        for (path, expected) in [
            ("regions/key?key=b1", vec![3, 4]),
            ("regions/key?key=%62%31&end_key=c", vec![3]),
            ("regions/key?key=6231&format=hex&limit=1", vec![3]),
            ("regions/key?key=&limit=-1", vec![2, 3, 4]),
        ] {
            assert_eq!(ids(&pd.get_json(&format!("/pd/api/v1/{path}")).await), expected, "{path}");
        }
        for path in ["region/key/b1", "region/key/6231?format=hex", "region/key/%62%31"] {
            assert_eq!(pd.get_json(&format!("/pd/api/v1/{path}")).await["id"], 3, "{path}");
        }
        let part = pd.get_json("/pd/api/v1/stats/region?start_key=c&end_key=").await;
        assert_eq!((&part["count"], &part["store_leader_count"]["1"]), (&2.into(), &2.into()));
    });
}

#[test]
fn regions_are_ranked_by_the_requested_metric() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let (requests, mut responses) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        // Each region ranks first in a different metric.
        let regions = [(2, "", "b", [9, 1, 2, 3]), (3, "b", "d", [3, 9, 1, 2]), (4, "f", "k", [2, 3, 9, 9])];
        for (id, start, end, [written, read, size, keys]) in regions {
            let request = RegionHeartbeatRequest {
                header: pd.header(),
                region: Some(region(id, start, end, 10 - id)),
                leader: Some(peer(id * 10, 1)),
                bytes_written: written,
                bytes_read: read,
                approximate_size: size << 20,
                approximate_keys: keys,
                ..Default::default()
            };
            requests.send(&request).await.expect("sent");
        }
        requests.close();
        assert_eq!(responses.next().await.expect("the stream ends cleanly"), None);
        for (path, expected) in [
            ("writeflow", vec![2, 3, 4]),
            ("readflow", vec![3, 4, 2]),
            ("size?limit=2", vec![4, 2]),
            ("keys?limit=1", vec![4]),
            ("version", vec![2, 3, 4]),
            ("confver?limit=2", vec![2, 3]),
            ("size?limit=0", vec![]),
            ("size?limit=-1", vec![]),
        ] {
            assert_eq!(ids(&pd.get_json(&format!("/pd/api/v1/regions/{path}")).await), expected, "{path}");
        }
        let holes = pd.get_json("/pd/api/v1/regions/range-holes").await;
        assert_eq!(holes, json!([["64", "66"], ["6B", ""]]));
    });
}

#[test]
fn removing_tombstones_removes_their_settings() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(pd.put_store(store(3)).await, None);
        assert_eq!(pd.http("POST", "/pd/api/v1/config", r#"{"max-replicas":1}"#).await.0, 200);
        assert_eq!(pd.http("POST", "/pd/api/v1/store/3/weight", r#"{"leader":2,"region":2}"#).await.0, 200);
        assert_eq!(pd.http("DELETE", "/pd/api/v1/store/3", "").await.0, 200);
        pd.store_heartbeat(StoreStats { store_id: 3, ..StoreStats::default() }).await;
        assert_eq!(pd.get_json("/pd/api/v1/stores?state=2").await["count"], 1);
        let remove_tombstones = async || pd.http("DELETE", "/pd/api/v1/stores/remove-tombstone", "").await;
        assert_eq!(remove_tombstones().await, (200, json!("Remove tombstone successfully.").to_string()));
        assert_eq!(pd.http("GET", "/pd/api/v1/store/3", "").await.0, 404);
        assert_eq!(pd.get_json("/pd/api/v1/stores").await["count"], 1, "the live store remains");
        assert_eq!(remove_tombstones().await.0, 200, "succeeds without tombstones");
        assert_eq!(pd.put_store(store(3)).await, None, "a store without a start count is accepted");
        assert_eq!(pd.get_json("/pd/api/v1/store/3").await["status"]["leader_weight"], 1.0);
    });
}

#[test]
fn scheduler_batch_size_is_configurable() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        for name in ["balance-leader-scheduler", "evict-leader-scheduler"] {
            let path = format!("/pd/api/v1/scheduler-config/{name}");
            let set = async |body: &str| pd.http("POST", &format!("{path}/config"), body).await.0;
            assert_eq!(pd.get_json(&format!("{path}/list")).await["batch"], 4);
            assert_eq!(set(r#"{"batch":7.0}"#).await, 200, "pd-ctl sends floats");
            for bad in [r#"{"batch":0}"#, r#"{"batch":11}"#, r#"{"batch":1.5}"#, r#"{"ranges":[]}"#, "{}", ""] {
                assert_eq!(set(bad).await, 400, "{bad}");
            }
            assert_eq!(pd.get_json(&format!("{path}/list")).await["batch"], 7);
        }
        let path = "/pd/api/v1/scheduler-config/evict-leader-scheduler";
        let store = r#"{"name":"evict-leader-scheduler","store_id":1}"#;
        assert_eq!(pd.http("POST", &format!("{path}/config"), store).await.0, 200);
        assert!(pd.get_json(&format!("{path}/list")).await["store-id-ranges"]["1"].is_array());
    });
}

#[test]
fn offline_store_can_be_set_up_again() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(pd.put_store(store(3)).await, None);
        assert_eq!(pd.http("POST", "/pd/api/v1/config", r#"{"max-replicas":1}"#).await.0, 200);
        let state = async || pd.get_json("/pd/api/v1/store/1").await["store"]["state_name"].clone();
        assert_eq!(state().await, "Up");
        assert_eq!(pd.http("DELETE", "/pd/api/v1/store/1", "").await.0, 200);
        assert_eq!(state().await, "Offline");
        assert_eq!(pd.get_json("/pd/api/v1/stores?state=1").await["count"], 1);
        assert_eq!(pd.http("POST", "/pd/api/v1/store/1/state?state=Up", "").await.0, 200);
        assert_eq!(state().await, "Up");
        // A physically destroyed store cannot be set up again.
        assert_eq!(pd.http("DELETE", "/pd/api/v1/store/1?force", "").await.0, 200);
        assert_eq!(pd.http("POST", "/pd/api/v1/store/1/state?state=Up", "").await.0, 400);
        assert_eq!(pd.http("DELETE", "/pd/api/v1/store/3", "").await.0, 400, "no up store would remain");
    });
}

#[test]
fn stores_are_found_by_their_labels() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(pd.put_store(store(3)).await, None);
        for (id, labels) in [(1, r#"{"zone":"east","host":"h1"}"#), (3, r#"{"zone":"West"}"#)] {
            assert_eq!(pd.http("POST", &format!("/pd/api/v1/store/{id}/label"), labels).await.0, 200);
        }
        let label = |key: &str, value: &str| json!({ "key": key, "value": value });
        let all = async || pd.get_json("/pd/api/v1/labels").await;
        assert_eq!(all().await, json!([label("host", "h1"), label("zone", "West"), label("zone", "east")]));
        for (query, count) in [("name=zone", 2), ("name=zone&value=west", 1), ("name=host&value=east", 0), ("", 2)] {
            assert_eq!(pd.get_json(&format!("/pd/api/v1/labels/stores?{query}")).await["count"], count, "{query}");
        }
        let remove =
            async |id: u64, body: &str| pd.http("DELETE", &format!("/pd/api/v1/store/{id}/label"), body).await.0;
        assert_eq!(
            [remove(1, r#""zone""#).await, remove(9, r#""zone""#).await, remove(1, "{}").await],
            [200, 404, 400]
        );
        assert_eq!(all().await, json!([label("host", "h1"), label("zone", "West")]));
    });
}

#[test]
fn ttl_override_leaves_the_stored_setting_unchanged() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let set = async |query: &str, body: Value| {
            pd.http("POST", &format!("/pd/api/v1/config{query}"), &body.to_string()).await.0
        };
        let overrides = json!({ "schedule.leader-schedule-limit": 0, "schedule.enable-location-replacement": "false" });
        assert_eq!(set("?ttlSecond=60", overrides.clone()).await, 200);
        let shown = pd.get_json("/pd/api/v1/config/schedule").await;
        assert_eq!(
            (&shown["leader-schedule-limit"], &shown["enable-location-replacement"]),
            (&4.into(), &"true".into())
        );
        assert_eq!(set("", json!({ "leader-schedule-limit": 9 })).await, 400, "the override would hide it");
        assert_eq!(set("?ttlSecond=0", overrides).await, 200);
        assert_eq!(set("", json!({ "leader-schedule-limit": 9 })).await, 200);
        assert_eq!(set("?ttlSecond=60", json!({ "replication.max-replicas": 1 })).await, 400);
        assert_eq!(set("?ttlSecond=soon", json!({})).await, 400);
        assert_eq!(pd.http("POST", "/pd/api/v1/stores/limit?ttlSecond=9", r#"{"rate":9}"#).await.0, 400);
    });
}

#[test]
fn restored_cluster_can_raise_its_ids_and_timestamps() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let post = async |path: &str, body: Value| {
            pd.http("POST", &format!("/pd/api/v1/admin/{path}"), &body.to_string()).await.0
        };
        let mark = "cluster/markers/snapshot-recovering";
        assert_eq!(post("base-alloc-id", json!({ "id": "5000" })).await, 403, "the marker is not set");
        assert_eq!(post(mark, Value::Null).await, 200);
        assert_eq!(pd.get_json(&format!("/pd/api/v1/admin/{mark}")).await["marked"], true);
        for (id, status) in [("5000", 200), ("50", 200), ("x", 400), ("18446744073709551615", 400)] {
            assert_eq!(post("base-alloc-id", json!({ "id": id })).await, status, "{id}");
        }
        let request = AllocIdRequest { header: pd.header(), count: 0 };
        assert!(pd.pd.alloc_id(cx(), &request).await.expect("response").id > 5000);
        assert_eq!(pd.http("DELETE", &format!("/pd/api/v1/admin/{mark}"), "").await.0, 200);
        assert_eq!(pd.get_json(&format!("/pd/api/v1/admin/{mark}")).await["marked"], false);

        let newest = async || {
            let response = pd.pd.get_min_ts(cx(), &GetMinTsRequest { header: pd.header() }).await.expect("response");
            let timestamp = response.timestamp.expect("a timestamp");
            u64::try_from(timestamp.physical << 18 | timestamp.logical).expect("positive")
        };
        let now = newest().await;
        let (hour, days) = (now + (3_600_000 << 18), now + (200_000_000 << 18));
        for (tso, force, status) in [
            (now, false, 403),
            (hour, false, 200),
            (hour, false, 403),
            (days, false, 403),
            (days, true, 200),
            (u64::MAX, true, 403),
        ] {
            let body = json!({ "tso": tso.to_string(), "force-use-larger": force });
            assert_eq!(post("reset-ts", body).await, status, "{tso} {force}");
            assert!(status != 200 || newest().await > tso, "{tso}");
        }
        assert_eq!(post("reset-ts", json!({ "tso": 7 })).await, 400);
    });
}
