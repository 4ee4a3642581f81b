//! The maintenance lock, and the markers of restores.

use crate::common::{Pd, on_core, start};
use serde_json::{Value, json};

async fn lock(pd: &Pd, method: &str, path: &str, body: &str) -> (u16, Value) {
    let (status, text) = pd.http(method, &format!("/pd/api/v2/maintenance{path}"), body).await;
    (status, serde_json::from_str(&text).expect("JSON"))
}

#[test]
fn one_task_holds_the_lock_across_restarts() {
    on_core(|path| async move {
        let pd = start(&path).await;
        for (method, path) in [("GET", ""), ("GET", "/tikv"), ("DELETE", "/tikv/1"), ("PUT", "/tikv")] {
            assert_eq!(lock(&pd, method, path, "").await.0, 404, "{method} {path}");
        }
        assert_eq!(lock(&pd, "PUT", "/tikv/1", &"x".repeat(64 << 10)).await.0, 400);
        assert_eq!(lock(&pd, "PUT", "//1", "").await.0, 400);
        assert_eq!(lock(&pd, "PUT", "/tikv/node%201", "a new {disk").await.0, 200);
        pd.server.stop().await.expect("stops");

        let pd = start(&path).await;
        let task = lock(&pd, "GET", "/tikv", "").await.1;
        let started = task["start_timestamp"].as_u64().filter(|at| executor::unix_time().seconds().abs_diff(*at) < 600);
        let expected =
            json!({ "type": "tikv", "id": "node 1", "start_timestamp": started, "description": "a new {disk" });
        assert_eq!(task, expected);
        assert_eq!(lock(&pd, "GET", "", "").await, (200, json!([task])));
        for (method, path) in [("PUT", "/tikv/node%201"), ("PUT", "/tikv/2"), ("PUT", "/pd/2"), ("DELETE", "/tikv/2")] {
            let (status, conflict) = lock(&pd, method, path, "").await;
            assert_eq!((status, &conflict["existing_task"]), (409, &task), "{method} {path}");
        }
        for (method, path, status) in [
            ("GET", "/pd", 404),
            ("DELETE", "/pd/node%201", 404),
            ("DELETE", "/tikv/node%201", 200),
            ("GET", "", 404),
            ("PUT", "/pd/2", 200),
        ] {
            assert_eq!(lock(&pd, method, path, "").await.0, status, "{method} {path}");
        }
    });
}

#[test]
fn the_marker_of_a_log_restore_is_durable_and_separate() {
    on_core(|path| async move {
        let marker = |name: &str| format!("/pd/api/v1/admin/cluster/markers/{name}");
        let (pitr, snapshot) = (marker("pitr-restore-mode"), marker("snapshot-recovering"));
        let pd = start(&path).await;
        assert_eq!(pd.http("POST", &pitr, "").await.0, 200);
        assert_eq!(pd.http("POST", &marker("other"), "").await.0, 404);
        pd.server.stop().await.expect("stops");

        let pd = start(&path).await;
        assert_eq!(pd.get_json(&pitr).await, json!({ "marked": true }));
        assert_eq!(pd.get_json(&snapshot).await, json!({ "marked": false }));
        assert_eq!(pd.http("DELETE", &pitr, "").await.0, 200);
        assert_eq!(pd.get_json(&pitr).await, json!({ "marked": false }));
    });
}
