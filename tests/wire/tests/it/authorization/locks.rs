//! What readers and tenants can do to the locks and timestamps of others. All prefixes are in one region.

use std::process::Command;
use std::time::Duration;

use basalt_wire::process::binary;
use base::TimeStamp;
use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::tikvpb::TikvClient;

use super::site::{Site, TIMEOUT, cx, is_refusal, run};

/// The TTL of a transaction that runs throughout a test, in milliseconds.
const LONG_TTL: u64 = 600_000;

struct Store {
    site: Site,
    context: Option<kv::Context>,
    /// One connection, because each core has its own searches.
    reader: TikvClient<net::Channel>,
}

impl Store {
    /// `ann` writes the prefix `a`, and `reader` reads it.
    fn start() -> Store {
        let site = Site::start("enforce", 1, 1, 1);
        site.administer(&[
            "auth role grant writes readwrite --prefix a",
            "auth role grant reads read --prefix a",
            "auth user add ann writes",
            "auth user add reader reads",
        ]);
        Store { context: site.context(), reader: TikvClient::new(site.node("reader")), site }
    }

    fn client(&self, user: &str) -> TikvClient<net::Channel> {
        TikvClient::new(self.site.node(user))
    }

    /// Prewrites the keys, of which the first is the primary, and returns the start timestamp.
    async fn prewrite(&self, keys: &[&'static str], lock_ttl: u64, use_async_commit: bool) -> u64 {
        let (start_version, keys) = (self.site.timestamp().await, bytes_of(keys));
        let put = |key: &Bytes| kv::Mutation { key: key.clone(), value: "new".into(), ..Default::default() };
        let request = kv::PrewriteRequest {
            context: self.context.clone(),
            mutations: keys.iter().map(put).collect(),
            primary_lock: keys[0].clone(),
            secondaries: if use_async_commit { keys[1..].to_vec() } else { Vec::new() },
            start_version,
            lock_ttl,
            use_async_commit,
            ..Default::default()
        };
        let response = self.client("root").kv_prewrite(cx(), &request).await.expect("a response");
        assert_eq!((response.region_error, response.errors), (None, Vec::new()));
        start_version
    }

    /// Prewrites `keys` alone, with a primary that may be elsewhere.
    async fn prewrite_part(&self, keys: Vec<Bytes>, primary: &'static str, start_version: u64, lock_ttl: u64) {
        let put = |key| kv::Mutation { key, value: "new".into(), ..Default::default() };
        let request = kv::PrewriteRequest {
            context: self.context.clone(),
            mutations: keys.into_iter().map(put).collect(),
            primary_lock: primary.into(),
            start_version,
            lock_ttl,
            ..Default::default()
        };
        let response = self.client("root").kv_prewrite(cx(), &request).await.expect("a response");
        assert_eq!((response.region_error, response.errors), (None, Vec::new()));
    }

    /// Returns a timestamp from 10 s ago.
    async fn old_timestamp(&self) -> u64 {
        self.site.timestamp().await - TimeStamp::from_millis(10_000).0
    }

    async fn resolve(
        &self,
        user: &str,
        start_version: u64,
        commit_version: u64,
        keys: &[&'static str],
    ) -> kv::ResolveLockResponse {
        let (context, keys) = (self.context.clone(), bytes_of(keys));
        let request = kv::ResolveLockRequest { context, start_version, commit_version, keys, ..Default::default() };
        let response = self.client(user).kv_resolve_lock(cx(), &request).await.expect("a response");
        assert_eq!(response.region_error, None);
        response
    }

    /// Asks as `reader`, with every field set so as to roll the transaction back.
    async fn check_status(&self, primary: &'static str, lock_ts: u64) -> kv::CheckTxnStatusResponse {
        let request = kv::CheckTxnStatusRequest {
            context: self.context.clone(),
            primary_key: primary.into(),
            lock_ts,
            current_ts: u64::MAX,
            rollback_if_not_exist: true,
            force_sync_commit: true,
            ..Default::default()
        };
        self.reader.kv_check_txn_status(cx(), &request).await.expect("a response")
    }

    async fn lock(&self, op: kv::Op, keys: &[&'static str], primary: &'static str, start_version: u64, lock_ttl: u64) {
        let lock = |key| kv::Mutation { op: op.into(), key, ..Default::default() };
        let request = kv::PessimisticLockRequest {
            context: self.context.clone(),
            mutations: bytes_of(keys).into_iter().map(lock).collect(),
            primary_lock: primary.into(),
            start_version,
            for_update_ts: start_version,
            lock_ttl,
            ..Default::default()
        };
        let response = self.client("root").kv_pessimistic_lock(cx(), &request).await.expect("a response");
        assert_eq!((response.region_error, response.errors), (None, Vec::new()));
    }

    fn lock_scans(&self) -> u64 {
        let Site { authority, cluster, .. } = &self.site;
        let page = authority.page(&cluster.nodes[0].status, &authority.sign("root", false), "/metrics");
        let counts = page.lines().filter(|line| line.starts_with("tikv_grpc_msg_duration_seconds_count"));
        let scans = counts.filter(|line| line.contains("kv_scan_lock"));
        scans.map(|line| basalt_wire::http::metric(line, "tikv_grpc_msg_duration_seconds_count")).sum()
    }

    async fn get_at(&self, user: &str, key: &'static str, version: u64) -> kv::GetResponse {
        let request = kv::GetRequest { context: self.context.clone(), key: key.into(), version, ..Default::default() };
        self.client(user).kv_get(cx(), &request).await.expect("a response")
    }

    async fn states<const N: usize>(&self, keys: [&'static str; N]) -> [&'static str; N] {
        let (now, mut states) = (self.site.timestamp().await, [""; N]);
        for (key, state) in keys.into_iter().zip(&mut states) {
            *state = match self.get_at("root", key, now).await {
                response if response.error.as_ref().is_some_and(|error| error.locked.is_some()) => "locked",
                response if response.not_found => "absent",
                response if response.value == "new" => "committed",
                response => panic!("{response:?}"),
            };
        }
        states
    }
}

fn bytes_of(keys: &[&'static str]) -> Vec<Bytes> {
    keys.iter().map(|key| Bytes::from(*key)).collect()
}

#[test]
fn a_reader_finishes_transactions_only_as_their_primaries_have_decided() {
    run(async || {
        let store = Store::start();
        let start = store.prewrite(&["a1", "a2"], LONG_TTL, false).await;
        let commit = store.site.timestamp().await;
        for (claim, keys) in [(commit, &["a2"][..]), (0, &["a2"]), (commit, &[]), (0, &[])] {
            assert!(is_refusal(&store.resolve("reader", start, claim, keys).await));
        }
        assert_eq!(store.check_status("a1", start).await.lock_ttl, LONG_TTL);
        assert_eq!(store.states(["a1", "a2"]).await, ["locked"; 2]);

        // Its primary commits, and the secondary's TTL has expired.
        let start = store.prewrite(&["a3", "a4"], 0, false).await;
        assert_eq!(store.resolve("root", start, store.site.timestamp().await, &["a3"]).await.error, None);
        executor::sleep(Duration::from_millis(200)).await;
        assert!(store.check_status("a4", start).await.error.is_some_and(|error| error.primary_mismatch.is_some()));
        assert_eq!(store.resolve("reader", start, 0, &["a4"]).await.error, None);
        assert_eq!(store.states(["a3", "a4"]).await, ["committed"; 2]);

        // An async commit whose keys are all prewritten has committed, although one is outside the grant.
        let start = store.prewrite(&["a5", "b5"], 0, true).await;
        executor::sleep(Duration::from_millis(200)).await;
        assert!(store.check_status("a5", start).await.commit_version > start);

        // A primary outside the grant does not block the reader.
        let start = store.prewrite(&["b6", "a6"], 0, false).await;
        executor::sleep(Duration::from_millis(200)).await;
        assert_eq!(store.check_status("b6", start).await.action(), kv::Action::TtlExpireRollback);
        assert_eq!(store.resolve("reader", start, 0, &[]).await.error, None);
        assert_eq!(store.states(["a6"]).await, ["absent"]);
        assert!(store.check_status("b7", 1).await.error.is_some_and(|error| error.txn_not_found.is_some()));
    });
}

#[test]
fn a_missing_primary_outside_the_grant_blocks_a_reader_only_until_its_lock_expires() {
    run(async || {
        let store = Store::start();
        let is_missing = |status: kv::CheckTxnStatusResponse| status.error.is_some_and(|e| e.txn_not_found.is_some());
        let start = store.old_timestamp().await;
        store.prewrite_part(bytes_of(&["a1"]), "b1", start, LONG_TTL).await;
        assert!(is_missing(store.check_status("b1", start).await), "the primary may still arrive");

        store.prewrite_part(bytes_of(&["a2"]), "b2", start + 1, 3000).await;
        store.prewrite_part(bytes_of(&["b4"]), "b3", start + 1, 3000).await;
        assert!(is_missing(store.check_status("b3", start + 1).await), "no lock in the grant names this primary");
        let status = store.check_status("b2", start + 1).await;
        assert_eq!((status.error, status.lock_ttl, status.commit_version), (None, 0, 0));
        assert_eq!(store.states(["a1", "a2", "b4"]).await, ["locked", "absent", "locked"]);

        let request = kv::CheckTxnStatusRequest {
            context: store.context.clone(),
            primary_key: "b5".into(),
            lock_ts: start + 2,
            rollback_if_not_exist: true,
            resolving_pessimistic_lock: true,
            ..Default::default()
        };
        let status = store.client("ann").kv_check_txn_status(cx(), &request).await.expect("a response");
        assert_eq!((status.action(), status.error), (kv::Action::LockNotExistDoNothing, None));
        store.prewrite_part(bytes_of(&["b5"]), "b5", start + 2, LONG_TTL).await;
    });
}

#[test]
fn a_retry_continues_the_search_for_a_readable_lock() {
    run(async || {
        let store = Store::start();
        store.site.administer(&["auth role grant reads read --prefix c", "auth role grant reads read --prefix e"]);
        let start = store.old_timestamp().await;
        let scans_of_check = async || {
            let before = store.lock_scans();
            assert!(store.check_status("b1", start).await.error.is_some_and(|error| error.txn_not_found.is_some()));
            store.lock_scans() - before
        };
        // Each check removes one of these, which leaves the transaction undecided.
        store.lock(kv::Op::PessimisticLock, &["e1", "e2"], "b1", start, 3000).await;
        assert_eq!([scans_of_check().await, scans_of_check().await], [3, 1]);

        // The next search finds a lock that this one has passed.
        store.prewrite_part(bytes_of(&["a1"]), "b1", start, 3000).await;
        assert_eq!(scans_of_check().await, 1);
        assert_eq!(store.check_status("b1", start).await.error, None);
        assert_eq!(store.states(["a1"]).await, ["absent"]);
    });
}

#[test]
fn a_live_lock_does_not_hide_an_expired_one_from_the_search() {
    run(async || {
        let store = Store::start();
        let start = store.old_timestamp().await;
        store.prewrite_part(bytes_of(&["a1"]), "b1", start, LONG_TTL).await;
        store.prewrite_part(bytes_of(&["a2"]), "b1", start, 3000).await;
        assert_eq!(store.check_status("b1", start).await.error, None);
        assert_eq!(store.states(["a2"]).await, ["absent"]);
    });
}

#[test]
fn the_search_reaches_a_holder_of_a_shared_lock_beyond_a_page() {
    run(async || {
        let store = Store::start();
        let (context, start) = (store.context.clone(), store.old_timestamp().await);
        let keys = (0..1023).map(|number| format!("a{number:04}").into()).collect();
        store.prewrite_part(keys, "a0000", start, LONG_TTL).await;
        for holder in [start + 1, start + 2] {
            store.lock(kv::Op::SharedPessimisticLock, &["az"], "b1", holder, 3000).await;
        }
        store.check_status("b1", start + 2).await;
        let scan =
            kv::ScanLockRequest { context, max_version: start + 2, start_key: "az".into(), ..Default::default() };
        let left = store.client("root").kv_scan_lock(cx(), &scan).await.expect("a response").locks;
        assert_eq!(Vec::from_iter(left[0].shared_lock_infos.iter().map(|lock| lock.lock_version)), [start + 1]);
    });
}

#[test]
fn under_api_v1_a_primary_may_look_like_a_key_of_a_keyspace() {
    run(async || {
        let store = Store::start();
        for keys in [["reports/1", "a1"], ["xml/1", "a2"]] {
            let (start, commit) = (store.prewrite(&keys, LONG_TTL, false).await, store.site.timestamp().await);
            assert_eq!(store.check_status(keys[0], start).await.lock_ttl, LONG_TTL);
            assert_eq!(store.resolve("root", start, commit, &keys[..1]).await.error, None);
            assert_eq!(store.check_status(keys[0], start).await.commit_version, commit);
        }
    });
}

#[test]
fn a_log_backup_keeps_apart_transactions_with_the_same_start_timestamp() {
    run(async || {
        let store = Store::start();
        let mut command = Command::new(binary());
        command.args(["backup", "log", "start", "--flush-interval", "1s", "--pd", &store.site.cluster.pd]);
        command.arg("--storage").arg(store.site.dir.path().join("log"));
        let output = command.args(store.site.files("root").flags()).output().expect("the command runs");
        assert!(output.status.success(), "{output:?}");

        let start = store.site.timestamp().await;
        // More locks than one scan returns.
        let keys = (0..600).map(|number| format!("a{number:03}").into()).collect();
        store.prewrite_part(keys, "a000", start, LONG_TTL).await;
        store.prewrite_part(bytes_of(&["b1"]), "b1", start, LONG_TTL).await;
        assert_eq!(store.resolve("ann", start, store.site.timestamp().await, &["a000"]).await.error, None);
        let deadline = executor::now() + TIMEOUT;
        while store.states(["a599"]).await != ["committed"] {
            assert!(executor::now() < deadline, "the log backup resolves no locks");
            executor::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(store.states(["b1"]).await, ["locked"]);
    });
}

#[test]
fn a_resolve_without_keys_reaches_a_shared_lock_at_the_end_of_a_page() {
    roll_back_last_holder(2);
}

#[test]
fn a_resolve_without_keys_reaches_all_holders_of_a_lock_that_fills_a_page() {
    roll_back_last_holder(1025);
}

fn roll_back_last_holder(holders: u64) {
    run(async move || {
        let store = Store::start();
        let (context, start) = (store.context.clone(), store.old_timestamp().await);
        // With them, the first holder of the shared lock is the last entry of a page.
        let keys = (0..1023).map(|number| format!("a{number:04}").into()).collect();
        store.prewrite_part(keys, "a0000", start, LONG_TTL).await;
        for start_version in start + 1..=start + holders {
            store.lock(kv::Op::SharedPessimisticLock, &["az"], "ap", start_version, LONG_TTL).await;
        }
        let (start_version, for_update_ts) = (start + holders, u64::MAX);
        let rollback =
            kv::PessimisticRollbackRequest { context: context.clone(), start_version, for_update_ts, keys: Vec::new() };
        store.client("ann").kv_pessimistic_rollback(cx(), &rollback).await.expect("a response");
        let scan =
            kv::ScanLockRequest { context, max_version: start_version, start_key: "az".into(), ..Default::default() };
        let left = store.client("root").kv_scan_lock(cx(), &scan).await.expect("a response").locks;
        let left = Vec::from_iter(left[0].shared_lock_infos.iter().map(|lock| lock.lock_version));
        assert_eq!(left, Vec::from_iter(start + 1..start + holders));
    });
}

#[test]
fn a_resolve_without_keys_stays_inside_the_grant() {
    run(async || {
        let store = Store::start();
        let start = store.prewrite(&["a1", "a2", "b1"], LONG_TTL, false).await;
        assert_eq!(store.resolve("ann", start, store.site.timestamp().await, &[]).await.error, None);
        assert_eq!(store.states(["a1", "a2", "b1"]).await, ["committed", "committed", "locked"]);

        let (context, start_version) = (store.context.clone(), store.site.timestamp().await);
        store.lock(kv::Op::PessimisticLock, &["a3", "b3"], "b3", start_version, LONG_TTL).await;
        let rollback = kv::PessimisticRollbackRequest {
            context: context.clone(),
            start_version,
            for_update_ts: u64::MAX,
            keys: Vec::new(),
        };
        store.client("ann").kv_pessimistic_rollback(cx(), &rollback).await.expect("a response");
        let scan = kv::ScanLockRequest { context, max_version: start_version, ..Default::default() };
        let left = store.client("root").kv_scan_lock(cx(), &scan).await.expect("a response").locks;
        assert_eq!(Vec::from_iter(left.into_iter().map(|lock| lock.key)), ["b1", "b3"]);
    });
}

#[test]
fn a_tenant_cannot_read_in_the_future() {
    run(async || {
        let store = Store::start();
        let now = store.site.timestamp().await;
        assert!(store.get_at("ann", "a", now).await.not_found);
        assert!(store.get_at("ann", "a", u64::MAX).await.not_found);
        for ahead_ms in [0, 70, 70, 70, 300] {
            let soon = store.site.timestamp().await + TimeStamp::from_millis(ahead_ms).0 + 1000;
            assert!(store.get_at("reader", "a", soon).await.not_found);
            assert!(store.site.timestamp().await > soon, "the read was served before PD reached its timestamp");
        }
        let future = TimeStamp::from_millis(TimeStamp(now).millis() + 50_000).0;
        assert!(is_refusal(&store.get_at("ann", "a", future).await));
        assert!(store.get_at("root", "a", future).await.not_found, "the node itself accepts a minute of drift");
        assert!(is_refusal(&store.get_at("ann", "a", future).await), "the drift of others proves nothing");
    });
}

#[test]
fn a_tenant_cannot_commit_in_the_future() {
    run(async || {
        let store = Store::start();
        let start_version = store.prewrite(&["a1"], LONG_TTL, false).await;
        let commit = async |commit_version| {
            let (context, keys) = (store.context.clone(), bytes_of(&["a1"]));
            let request = kv::CommitRequest { context, keys, start_version, commit_version, ..Default::default() };
            store.client("ann").kv_commit(cx(), &request).await.expect("a response")
        };
        for future in [start_version * 2, u64::MAX] {
            assert!(is_refusal(&commit(future).await));
            assert!(is_refusal(&store.resolve("ann", start_version, future, &["a1"]).await));
        }
        let early = commit(start_version + TimeStamp::from_millis(50_000).0).await;
        assert!(early.region_error.is_some_and(|error| error.server_is_busy.is_some()));
        assert_eq!(store.states(["a1"]).await, ["locked"]);
        commit(store.site.timestamp().await + 1).await;
        assert_eq!(store.states(["a1"]).await, ["committed"]);
    });
}
