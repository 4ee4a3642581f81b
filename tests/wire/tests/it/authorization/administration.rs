//! The commands that manage the policy, its protection, the mode that only logs, and the audit log.

use std::process::Command;

use basalt_wire::certificates::Authority;
use basalt_wire::process::{binary, wait_for};
use proto::etcdserverpb::{DeleteRangeRequest, KvClient, PutRequest, RangeRequest};
use proto::kvrpcpb as kv;
use proto::meta_storagepb::{self as meta, MetaStorageClient};
use proto::pdpb::{PdClient, UpdateServiceGcSafePointRequest};
use proto::tikvpb::TikvClient;

use super::site::{Site, cx, is_refusal, run, section};

#[test]
fn an_import_matches_keyspaces_by_name() {
    let site = Site::start("enforce", 2, 1, 1);
    site.administer(&["keyspace create bank", "keyspace create shop", "auth role grant own read --keyspace bank"]);
    let policy = || site.cluster.get("/basalt/authorization")["policy"]["roles"]["own"][0]["keyspace"].clone();
    let (bank, exported) = (policy(), site.ctl_as("root", "auth export").expect("the policy"));
    // As if from a cluster in which another keyspace has the bank's ID.
    let import = |name: &str| {
        let file = site.dir.path().join("policy.json");
        std::fs::write(&file, exported.replace("bank", name)).expect("a file");
        site.ctl_as("root", &format!("auth import {}", file.display()))
    };
    assert!(import("absent").expect_err("an unknown keyspace").contains("there is no keyspace"));
    import("shop").expect("an import");
    let shop = site.cluster.get("/pd/api/v2/keyspaces/shop");
    assert_eq!((&policy()["name"], &policy()["id"]), (&shop["name"], &shop["id"]));
    assert_ne!(shop["id"], bank["id"]);
}

#[test]
fn no_change_locks_the_administrator_or_the_nodes_out() {
    run(async || {
        let mut site = Site::start("enforce", 1, 1, 1);
        site.administer(&[
            "auth role grant own readwrite --prefix a\\xff",
            "auth user add ann own",
            "auth user add dba admin",
        ]);
        assert_eq!(site.ctl_as("ann", "put a\\xff1 value").map(drop), Ok(()));
        assert_eq!(site.ctl_as("ann", "get a\\xff1"), Ok("value\n".into()));
        assert!(!site.pd_log().contains("refused a call"), "a tool makes no call of a node: {}", site.pd_log());
        for command in ["get b", "put b value", "scan", "--txn get b", "auth show", "auth user add ann admin"] {
            assert!(is_refusal(&site.ctl_as("ann", command).expect_err(command)), "{command}");
        }
        let shown = site.ctl_as("dba", "auth").expect("the policy");
        let rows: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
        for row in [["root", "admin", "configuration"], ["ann", "own", "policy"], ["own", "readwrite", "a\\xff"]] {
            assert!(rows.contains(&row.to_vec()), "{shown}");
        }
        for (command, error) in
            [("auth user add ann node", "only security"), ("auth role grant own read --prefix=", "--all-keys")]
        {
            assert!(site.ctl_as("root", command).expect_err(command).contains(error));
        }

        // Not even an administrator reaches the policy through etcd.
        let (root, key) = (site.pd("root"), bytes::Bytes::from(auth::POLICY_KEY));
        let (etcd, meta) = (KvClient::new(root.clone()), MetaStorageClient::new(root));
        let delete = DeleteRangeRequest { key: "/basalt/".into(), range_end: "/basalt0".into(), prev_kv: false };
        assert!(etcd.delete_range(cx(), &delete).await.is_err());
        assert!(etcd.put(cx(), &PutRequest { key: key.clone(), ..Default::default() }).await.is_err());
        assert!(meta.put(cx(), &meta::PutRequest { key: key.clone(), ..Default::default() }).await.is_err());
        assert!(meta.delete(cx(), &meta::DeleteRequest { key, ..Default::default() }).await.is_err());

        let [saved, empty] = ["saved.json", "empty.json"].map(|name| site.dir.path().join(name));
        std::fs::write(&saved, site.ctl_as("root", "auth export").expect("the policy")).expect("a file");
        std::fs::write(&empty, r#"{"users": {"root": [], "node": []}, "roles": {}}"#).expect("a file");
        site.ctl_as("dba", &format!("auth import {}", empty.display())).expect("an import");
        site.administer(&["put b value"]);
        assert!(is_refusal(&site.ctl_as("dba", "auth")) && is_refusal(&site.ctl_as("ann", "get a\\xff1")));
        site.cluster.stop(0);
        site.cluster.launch(0);
        site.administer(&[&format!("auth import {}", saved.display())]);
        assert_eq!(site.ctl_as("ann", "get a\\xff1"), Ok("value\n".into()));

        // Without PD, the node keeps its policy.
        let (context, ann) = (site.context(), TikvClient::new(site.node("ann")));
        site.members.kill();
        wait_for("a failed fetch", || site.cluster.node_log(0).contains("failed to fetch the authorization policy"));
        let get =
            |key: &'static [u8]| kv::RawGetRequest { context: context.clone(), key: key.into(), ..Default::default() };
        assert_eq!(ann.raw_get(cx(), &get(b"a\xff1")).await.expect("a response").value, "value");
        assert!(is_refusal(&ann.raw_get(cx(), &get(b"b")).await));
    });
}

#[test]
fn users_read_their_safe_points_and_only_gc_advances_them() {
    run(async || {
        let site = Site::start("enforce", 2, 1, 1);
        site.administer(&[
            "keyspace create own",
            "auth role grant own read --keyspace own",
            "auth user add ann own cdc",
            "auth user add collector own gc",
        ]);
        for (user, is_gc) in [("ann", false), ("collector", true)] {
            let etcd = KvClient::new(site.pd(user));
            for (scope, is_own) in [("", true), ("/keyspaces/tidb/1", true), ("/keyspaces/tidb/2", false)] {
                let key = bytes::Bytes::from(format!("{scope}/tidb/store/gcworker/saved_safe_point"));
                let read = etcd.range(cx(), &RangeRequest { key: key.clone(), ..Default::default() }).await;
                let written = etcd.put(cx(), &PutRequest { key, value: "0".into(), ..Default::default() }).await;
                assert_eq!([read.is_ok(), written.is_ok()], [is_own, is_own && is_gc], "{user} in {scope:?}");
            }
            for (service, is_allowed) in [("feed", true), ("gc_worker", is_gc)] {
                let (header, service_id) = (site.header(), service.into());
                let request = UpdateServiceGcSafePointRequest { header, service_id, ttl: i64::MAX, safe_point: 1 };
                let response = PdClient::new(site.pd(user)).update_service_gc_safe_point(cx(), &request).await;
                assert_eq!(response.is_ok(), is_allowed, "{user} for {service}: {response:?}");
            }
        }
    });
}

#[test]
fn the_log_mode_serves_denied_calls_and_bounds_their_lines() {
    run(async || {
        let site = Site::start("log", 1, 1, 1);
        site.cluster.post("/pd/api/v1/admin/log", &"error".into());
        assert_eq!(site.cluster.get("/pd/api/v1/config")["log"]["level"], "error");
        site.administer(&["auth user add ann", "config set max-merge-region-size 7"]);
        assert!(is_refusal(&site.ctl_as("ann", "auth user add ann admin")), "the policy is protected in every mode");
        assert_eq!(site.ctl_as("ann", "put secret-key secret-value").map(drop), Ok(()));
        assert_eq!(site.ctl_as("ann", "get secret-key"), Ok("secret-value\n".into()));
        assert_eq!(site.http("ann", &site.cluster.pd, ("GET", "/pd/api/v1/region/key/secret-key")).await, 200);

        let (flood, started) = (TikvClient::new(site.node("flood\nuser=\"ann\"")), std::time::Instant::now());
        for _ in 0..500 {
            assert!(!is_refusal(&flood.raw_get(cx(), &Default::default()).await));
        }
        let lines_max = 21 + started.elapsed().as_secs() as usize;
        assert_eq!(site.ctl_as("ann", "delete secret-key").map(drop), Ok(()));
        let has_line =
            |log: String, parts: &[&str]| log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        wait_for("the lines of the node", || {
            has_line(site.cluster.node_log(0), &["audit", "served", "user=\"ann\"", "RawDelete"])
        });
        wait_for("the lines of PD", || {
            has_line(site.pd_log(), &["audit", "user=\"ann\"", "GET /pd/api/v1/region/key"])
        });
        assert!(has_line(site.pd_log(), &["audit", "user=\"root\"", "add-user", "subject=\"ann\""]));
        assert!(has_line(site.pd_log(), &["audit", "user=\"root\"", "POST /pd/api/v1/config"]));
        let log = site.cluster.node_log(0) + &site.pd_log();
        assert!((20..=lines_max).contains(&log.matches(r#"user="flood\nuser=\"ann\"""#).count()), "{log}");
        assert!(!log.contains("secret"), "{log}");
        assert!(site.cluster.metric(0, "basalt_authorization_denials_total") >= 503);
        assert!(site.cluster.metric(0, "basalt_authorization_audit_suppressed_total") >= 500 - lines_max as u64);
    });
}

#[test]
fn settings_that_cannot_work_stop_the_start() {
    let (dir, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("authority"));
    let tls = |name: &str| {
        let files = authority.write(&dir.path().join(name), &authority.sign(name, false), &[]);
        format!("[security]\nca-path = {:?}\ncert-path = {:?}\nkey-path = {:?}\n", files.ca, files.cert, files.key)
    };
    for (config, error) in [
        (section("enforce"), "needs mutual TLS"),
        (section("log"), "needs mutual TLS"),
        (tls("node") + &section("on"), "`enforce`"),
        (tls("node") + &section("enforce").replace("\"root\"", ""), "security.authorization.admins must list"),
        (tls("other") + &section("enforce"), "security.authorization.nodes lacks \"other\""),
    ] {
        let path = dir.path().join("config.toml");
        std::fs::write(&path, &config).expect("a file");
        for role in ["serve", "pd"] {
            let output = Command::new(binary())
                .args([role, "--config-check", "--config"])
                .arg(&path)
                .output()
                .expect("basalt runs");
            let message = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && message.contains(error), "{role} with {config}: {message}");
        }
    }
}
