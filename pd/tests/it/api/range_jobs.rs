//! The jobs of the balance-range scheduler, as TiDB's `DISTRIBUTE TABLE` uses them.

use super::rules::{call, get, wait_for};
use crate::common::{Pd, cx, on_core, peer, region, start, store, with_pd};
use proto::metapb::Region;
use proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use serde_json::{Value, json};
use std::time::Duration;

const SCHEDULER: &str = "schedulers/balance-range-scheduler";
const LIST: &str = "scheduler-config/balance-range-scheduler/list";
const JOB: &str = "scheduler-config/balance-range-scheduler/job";

/// Returns a job for the keys from `b` to `h`, with `changes`.
fn job(alias: &str, changes: Value) -> Value {
    let mut job = json!({
        "name": "balance-range-scheduler", "alias": alias, "engine": "tikv", "rule": "leader-scatter",
        "start-key": "b", "end-key": "h",
    });
    changes.as_object().into_iter().flatten().for_each(|(name, value)| job[name] = value.clone());
    job
}

async fn add(pd: &Pd, alias: &str, changes: Value) -> u16 {
    call(pd, "POST", "schedulers", job(alias, changes)).await.0
}

async fn cancel(pd: &Pd, id: &str) -> u16 {
    call(pd, "DELETE", &format!("{JOB}?job-id={id}"), Value::Null).await.0
}

async fn statuses(pd: &Pd) -> Value {
    get(pd, LIST).await.as_array().expect("a list").iter().map(|job| job["status"].clone()).collect()
}

async fn heartbeat_stores(pd: &Pd) {
    for store_id in 1..=3 {
        pd.store_heartbeat(StoreStats { store_id, ..StoreStats::default() }).await;
    }
}

/// Returns eight regions on stores 1 to 3, of which six are between `b` and `h`.
fn regions() -> Vec<Region> {
    let bounds = ["", "b", "c", "d", "e", "f", "g", "h", ""];
    let replicated = |(pair, id): (&[&str], u64)| Region {
        peers: (1..=3).map(|store| peer(id * 10 + store, store)).collect(),
        ..region(id, pair[0], pair[1], 2)
    };
    bounds.windows(2).zip(10..).map(replicated).collect()
}

#[test]
fn a_job_spreads_leaders_after_a_restart() {
    on_core(|path| async move {
        let pd = start(&path).await;
        pd.bootstrap().await;
        for id in 2..=3 {
            assert_eq!(pd.put_store(store(id)).await, None);
        }
        assert_eq!(call(&pd, "DELETE", "schedulers/balance-leader-scheduler", Value::Null).await.0, 200);
        let regions = regions();
        pd.report(&regions).await;
        assert_eq!(add(&pd, "shop.orders.", json!({})).await, 200);
        let before = get(&pd, LIST).await;
        pd.server.stop().await.expect("stops");

        let pd = start(&path).await;
        assert_eq!(get(&pd, LIST).await, before);
        let (requests, mut responses) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        let report = async |region: &Region, leader, term| {
            let (header, region) = (pd.header(), Some(region.clone()));
            let request = RegionHeartbeatRequest { header, region, leader, term, ..Default::default() };
            requests.send(&request).await.expect("sent");
        };
        for region in &regions {
            report(region, Some(region.peers[0]), 6).await;
        }
        heartbeat_stores(&pd).await;
        let mut moved = std::collections::BTreeMap::new();
        for _ in 0..100 {
            let next = executor::timeout(Duration::from_secs(30), responses.next()).await.expect("a command in time");
            let command = next.expect("no error").expect("a command");
            moved.insert(command.region_id, command.transfer_leader.expect("a transfer").peer);
            if moved.len() == 4 {
                break;
            }
        }
        assert_eq!(statuses(&pd).await, json!(["running"]));
        for (id, leader) in moved {
            report(&regions[id as usize - 10], leader, 7).await;
        }
        wait_for(&pd, LIST, |jobs| jobs[0]["status"] == "finished").await;
        assert_eq!(get(&pd, LIST).await[0]["result"], "even");
        let stats = get(&pd, "stats/region?start_key=b&end_key=h").await;
        assert_eq!(stats["store_leader_count"], json!({ "1": 2, "2": 2, "3": 2 }));
    });
}

#[test]
fn jobs_are_listed_queued_cancelled_and_timed_out() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(get(&pd, LIST).await, json!([]));
        assert_eq!(call(&pd, "POST", "schedulers/all", json!({ "delay": 600 })).await.0, 200);
        let keys = json!({ "start-key": "t%80%2C+,a", "end-key": "u,b", "rule": "peer-scatter" });
        assert_eq!(add(&pd, "d.a.partition(p0,p1)", keys).await, 200);
        assert_eq!(add(&pd, "d.b.", json!({ "timeout": "1ms" })).await, 200);
        assert_eq!(call(&pd, "PUT", JOB, job("d.c.", json!({ "rule": "learner-scatter" }))).await.0, 200);
        assert_eq!(add(&pd, "d.b.", json!({})).await, 400);
        let jobs = get(&pd, LIST).await;
        let created = jobs[0]["create"].as_str().expect("a time");
        created.parse::<jiff::Timestamp>().expect("RFC 3339");
        let ranges = json!([{ "start-key": "61", "end-key": "62" }, { "start-key": "74802c20", "end-key": "75" }]);
        let first = json!({
            "job-id": 1, "alias": "d.a.partition(p0,p1)", "engine": "tikv", "rule": "peer-scatter", "ranges": ranges,
            "timeout": 1_800_000_000_000_u64, "status": "running", "create": created, "start": created,
        });
        assert_eq!(jobs[0], first);
        assert_eq!((&jobs[1]["status"], jobs[1].get("start")), (&json!("pending"), None));
        assert!(get(&pd, "schedulers?status=paused").await.to_string().contains("balance-range-scheduler"));

        for (id, status) in [("1", 200), ("1", 400), ("9", 404), ("x", 400), ("", 400)] {
            assert_eq!(cancel(&pd, id).await, status, "{id}");
        }
        wait_for(&pd, LIST, |jobs| jobs[1]["result"] == "timeout" && jobs[1]["finish"].is_string()).await;
        assert_eq!(add(&pd, "d.b.", json!({})).await, 200);
        assert_eq!(statuses(&pd).await, json!(["cancelled", "finished", "running", "pending"]));
        for status in [200, 404] {
            assert_eq!(call(&pd, "DELETE", SCHEDULER, Value::Null).await.0, status);
        }
        assert_eq!(statuses(&pd).await, json!(["cancelled", "finished", "cancelled", "cancelled"]));
        assert!(!get(&pd, "schedulers").await.to_string().contains("balance-range-scheduler"));
    });
}

#[test]
fn invalid_jobs_are_refused() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        for (changes, reason) in [
            (json!({ "engine": "tiflash" }), "\"tiflash\" is not supported"),
            (json!({ "rule": "leader" }), "leader-scatter"),
            (json!({ "alias": "" }), "alias"),
            (json!({ "timeout": "0s" }), "timeout"),
            (json!({ "timeout": "soon" }), "timeout"),
            (json!({ "timeout": "3000000h" }), "timeout"),
            (json!({ "timeout": 5 }), "timeout"),
            (json!({ "start-key": "a,b" }), "same number"),
            (json!({ "start-key": "x" }), "is empty"),
            (json!({ "start-key": "a%f" }), "percent escape"),
            (json!({ "start-key": "a,c", "end-key": "d,e" }), "overlap"),
        ] {
            let (status, text) = call(&pd, "POST", "schedulers", job("a", changes)).await;
            assert!(status == 400 && text.as_str().is_some_and(|text| text.contains(reason)), "{reason}: {text}");
        }
        assert_eq!(call(&pd, "POST", "schedulers", json!({ "name": "balance-range-scheduler" })).await.0, 400);
        assert_eq!(get(&pd, LIST).await, json!([]));
    });
}
