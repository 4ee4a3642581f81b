//! Transactions through `tikv-client`: each feature on one node, then all of them on three nodes during region changes
//! and kills.

#![allow(clippy::result_large_err, reason = "the errors are the client's")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::region_changes::while_regions_change;
use crate::common::txn::{
    Progress, account, client, no_retries, open_bank, optimistic, pairs, pessimistic, run_transfers, to_key,
};
use crate::common::{FAST_HEARTBEATS, block_on, start};
use basalt_wire::certificates::{shared, with_shared_tls};
use basalt_wire::cluster::Cluster;
use basalt_wire::http;
use basalt_wire::process::{DevCluster, wait_for};
use serde_json::{Value, json};
use tikv_client::transaction::{HeartbeatOption, Mutation, ResolveLocksOptions};
use tikv_client::{Backoff, Config, Error, Key, Result, TimestampExt as _, TransactionClient};

/// Regions of 10 to 20 write records.
const SMALL_REGIONS: &str = "[coprocessor]\nregion-max-keys = 20\nregion-split-keys = 10\n\
                             [raftstore]\nregion-split-check-diff = \"256B\"\n";
/// API V2, regions of 50 or more keys, and frequent PD heartbeats. Pessimistic locks are persisted, so they survive
/// their leader.
const KEYSPACES: &str = "[coprocessor]\nregion-max-keys = 100\nregion-split-keys = 50\n\
                         [raftstore]\nregion-split-check-diff = \"1KiB\"\n\
                         pd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n\
                         [storage]\napi-version = 2\n[pessimistic-txn]\npipelined = false\n";

/// Runs `test` against a single node. Any error fails the test.
fn with_client(cores: usize, config: &str, test: impl AsyncFnOnce(&TransactionClient, &DevCluster) -> Result<()>) {
    let (cluster, _dir) = start(cores, "auto", config, &[]);
    block_on(async {
        let client = client(&cluster.pd).await;
        test(&client, &cluster).await.expect("the scenario succeeds");
    });
    cluster.stop();
}

/// Commits `pairs`, then reads them back to resolve their locks. The client commits secondaries in the background, and
/// as in TiKV, a pessimistic lock request that waits for one gets a write conflict.
async fn put(client: &TransactionClient, pairs: &[(&str, &str)]) -> Result<()> {
    let mut txn = client.begin_with_options(optimistic()).await?;
    for (key, value) in pairs {
        txn.put(to_key(key), value.as_bytes().to_vec()).await?;
    }
    txn.commit().await?;
    for (key, value) in pairs {
        assert_eq!(get(client, key).await?.as_deref(), Some(*value));
    }
    Ok(())
}

async fn get(client: &TransactionClient, key: &str) -> Result<Option<String>> {
    let now = client.current_timestamp().await?;
    let found = client.snapshot(now, optimistic().read_only()).get(to_key(key)).await?;
    Ok(found.map(|value| String::from_utf8(value).expect("text")))
}

/// Returns whether an error comes from an outdated route or an unreachable node. The client retries these for a second
/// or two before it returns them.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::RegionError(_) | Error::LeaderNotFound { .. } | Error::RegionForKeyNotFound { .. } => true,
        Error::Grpc(_) | Error::GrpcAPI(_) => true,
        Error::UndeterminedError(inner) | Error::PessimisticLockError { inner, .. } => is_transient(inner),
        Error::ExtractedErrors(all) | Error::MultipleKeyErrors(all) => !all.is_empty() && all.iter().all(is_transient),
        _ => false,
    }
}

/// Returns the text of an expected error. Propagates transient errors.
#[track_caller]
fn expect_error<T>(result: Result<T>) -> Result<String> {
    match result {
        Ok(_) => panic!("the request must fail"),
        Err(error) if is_transient(&error) => Err(error),
        Err(error) => Ok(format!("{error:?}")),
    }
}

#[test]
fn commits_are_visible_only_to_later_snapshots() {
    with_client(2, "", async |client, _| snapshots(client).await);
}

async fn snapshots(client: &TransactionClient) -> Result<()> {
    put(client, &[("a", "1"), ("b", "1")]).await?;
    let before = client.current_timestamp().await?;
    for options in [optimistic(), optimistic().use_async_commit(), optimistic().try_one_pc()] {
        let mut txn = client.begin_with_options(options).await?;
        assert!(txn.get(to_key("a")).await?.is_some());
        txn.put(to_key("a"), "x".repeat(1000)).await?;
        txn.delete(to_key("b")).await?;
        assert_eq!(txn.get(to_key("b")).await?, None);
        let commit_ts = txn.commit().await?.expect("a commit timestamp");
        assert!(commit_ts.version() > before.version());
        assert_eq!(get(client, "a").await?.map(|value| value.len()), Some(1000));
        assert_eq!(get(client, "b").await?, None);
        put(client, &[("b", "2")]).await?;
    }
    let mut old = client.snapshot(before, optimistic().read_only());
    assert_eq!(old.get(to_key("a")).await?, Some(b"1".to_vec()));
    assert_eq!(old.get(to_key("b")).await?, Some(b"1".to_vec()));
    Ok(())
}

#[test]
fn later_writer_gets_a_write_conflict() {
    with_client(1, "", async |client, _| conflicts(client).await);
}

async fn conflicts(client: &TransactionClient) -> Result<()> {
    for options in [optimistic(), optimistic().use_async_commit(), optimistic().try_one_pc()] {
        let mut first = client.begin_with_options(options.clone()).await?;
        let mut second = client.begin_with_options(options).await?;
        first.put(to_key("k"), "first").await?;
        // This read raises `max_ts`, so that `first` commits above `second`'s start timestamp. This client fetches no
        // new timestamp before async commit or 1PC, so `first` could otherwise commit at exactly that timestamp, which
        // is no conflict.
        second.get(to_key("k")).await?;
        second.put(to_key("k"), "second").await?;
        second.put(to_key("other"), "second").await?;
        first.commit().await?;
        let error = expect_error(second.commit().await)?;
        assert!(error.contains("WriteConflict"), "{error}");
        second.rollback().await?;
        assert_eq!(get(client, "k").await?.as_deref(), Some("first"));
        assert_eq!(get(client, "other").await?, None);
    }
    Ok(())
}

#[test]
fn insert_of_an_existing_key_fails() {
    with_client(1, "", async |client, _| inserts(client).await);
}

async fn inserts(client: &TransactionClient) -> Result<()> {
    put(client, &[("k", "v")]).await?;
    let mut txn = client.begin_with_options(optimistic()).await?;
    txn.insert(to_key("k"), "w").await?;
    let error = expect_error(txn.commit().await)?;
    assert!(error.contains("AlreadyExist"), "{error}");
    txn.rollback().await?;
    let mut txn = client.begin_with_options(optimistic()).await?;
    txn.insert(to_key("l"), "w").await?;
    txn.commit().await?;
    assert_eq!(get(client, "k").await?.as_deref(), Some("v"));
    assert_eq!(get(client, "l").await?.as_deref(), Some("w"));
    Ok(())
}

#[test]
fn locking_read_keys_prevents_write_skew() {
    with_client(1, "", async |client, _| locked_reads(client).await);
}

async fn locked_reads(client: &TransactionClient) -> Result<()> {
    put(client, &[("a", "on call"), ("b", "on call")]).await?;
    let mut one = client.begin_with_options(optimistic()).await?;
    let mut two = client.begin_with_options(optimistic()).await?;
    for (txn, own, other) in [(&mut one, "a", "b"), (&mut two, "b", "a")] {
        assert_eq!(txn.get(to_key(other)).await?, Some(b"on call".to_vec()));
        txn.lock_keys([to_key(other)]).await?;
        txn.put(to_key(own), "home").await?;
    }
    one.commit().await?;
    // The second transaction locked a key that the first has changed.
    expect_error(two.commit().await)?;
    two.rollback().await?;
    assert_eq!(get(client, "b").await?.as_deref(), Some("on call"));
    Ok(())
}

#[test]
fn forward_and_reverse_scans_span_regions() {
    with_client(4, SMALL_REGIONS, async |client, cluster| {
        scans(client).await?;
        assert!(cluster.metric("basalt_shard_splits_total") > 5, "too few splits");
        Ok(())
    });
}

async fn scans(client: &TransactionClient) -> Result<()> {
    const KEYS: u32 = 600;
    for first in (0..KEYS).step_by(50) {
        let mut txn = client.begin_with_options(optimistic()).await?;
        for i in first..first + 50 {
            txn.put(account(i), format!("{i}")).await?;
        }
        txn.commit().await?;
    }
    let expected: Vec<_> = (0..KEYS).map(|i| (account(i), format!("{i}").into_bytes())).collect();
    let mut reversed = expected.clone();
    reversed.reverse();
    for _ in 0..5 {
        let now = client.current_timestamp().await?;
        let mut snapshot = client.snapshot(now, optimistic().read_only());
        let all = account(0)..account(KEYS);
        assert_eq!(pairs(snapshot.scan(all.clone(), KEYS).await?), expected);
        assert_eq!(pairs(snapshot.scan_reverse(all.clone(), KEYS).await?), reversed);
        assert_eq!(pairs(snapshot.scan(account(7)..account(300), 20).await?), expected[7..27]);
        let keys: Vec<Vec<u8>> = snapshot.scan_keys(account(100)..account(200), 200).await?.map(Into::into).collect();
        assert_eq!(keys.len(), 100);
        let requested = (0..KEYS).step_by(3).map(account).chain([b"absent".to_vec()]);
        let mut some = pairs(snapshot.batch_get(requested).await?);
        some.sort();
        assert_eq!(some.len(), 200);
    }
    Ok(())
}

/// A client dies between prewrite and commit. Later readers resolve its locks.
#[test]
fn locks_of_a_dead_client_are_resolved() {
    with_client(2, "", async |client, _| dead_clients(client).await);
}

/// Both keys are in one region, so either both are locked or neither. `tikv-client` 0.4.0 cannot resolve a lock whose
/// primary was never written, because it does not recognise its own "transaction not found" error.
async fn dead_clients(client: &TransactionClient) -> Result<()> {
    put(client, &[("a", "old"), ("aa", "old")]).await?;
    let mut txn = client.begin_with_options(optimistic()).await?;
    txn.put(to_key("a"), "new").await?;
    txn.put(to_key("aa"), "new").await?;
    // Cancel the commit at various points.
    for micros in [0, 300, 1000, 2000, 3000, 5000] {
        let mut txn = client.begin_with_options(no_retries()).await?;
        txn.put(to_key("a"), format!("{micros}")).await?;
        txn.put(to_key("aa"), format!("{micros}")).await?;
        let _ = tokio::time::timeout(Duration::from_micros(micros), txn.commit()).await;
        drop(txn);
        let now = client.current_timestamp().await?;
        let read = async || {
            let mut snapshot = client.snapshot(now.clone(), optimistic().read_only());
            let pairs = snapshot.batch_get([to_key("a"), to_key("aa")]).await?;
            Ok::<_, Error>(pairs.map(|pair| pair.1).collect::<Vec<_>>())
        };
        let mut found = read().await;
        for _ in 1..100 {
            if found.is_ok() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            found = read().await;
        }
        let found = found.expect("locks are resolved in ten seconds");
        assert_eq!(found.len(), 2);
        assert_eq!(found[0], found[1], "a transaction must be atomic");
    }
    // A cancelled prewrite may still be in flight and lock a key after a GC. The next GC resolves it.
    let mut left = usize::MAX;
    for _ in 0..100 {
        let now = client.current_timestamp().await?;
        assert!(client.gc(now.clone()).await?);
        left = client.scan_locks(&now, .., 100).await?.len();
        if left == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(left, 0, "locks remain after ten seconds");
    let _ = txn.rollback().await;
    Ok(())
}

#[test]
fn pessimistic_lock_blocks_the_next_transaction() {
    with_client(2, "", async |client, _| waits(client).await);
}

async fn waits(client: &TransactionClient) -> Result<()> {
    put(client, &[("k", "old")]).await?;
    let mut first = client.begin_with_options(pessimistic()).await?;
    assert_eq!(first.get_for_update(to_key("k")).await?, Some(b"old".to_vec()));
    let started = Instant::now();
    let second = async {
        // Retry after a write conflict.
        loop {
            let mut txn = client.begin_with_options(pessimistic()).await?;
            match txn.get_for_update(to_key("k")).await {
                Ok(found) => {
                    txn.put(to_key("k"), "newer").await?;
                    txn.commit().await?;
                    return Ok((found, started.elapsed()));
                }
                Err(error) => {
                    let _ = txn.rollback().await;
                    if started.elapsed() > Duration::from_secs(10) {
                        return Err(error);
                    }
                }
            }
        }
    };
    let commit = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        first.put(to_key("k"), "new").await?;
        first.commit().await
    };
    let ((found, waited), _) = tokio::try_join!(second, commit)?;
    assert_eq!(found, Some(b"new".to_vec()));
    assert!(waited >= Duration::from_millis(300), "{waited:?}");
    assert_eq!(get(client, "k").await?.as_deref(), Some("newer"));
    Ok(())
}

#[test]
fn pessimistic_counter_loses_no_increment() {
    with_client(2, "", async |client, cluster| {
        counts(client).await?;
        assert_eq!(cluster.metric("basalt_service_lock_waits"), 0);
        Ok(())
    });
}

async fn counts(client: &TransactionClient) -> Result<()> {
    const CLIENTS: u32 = 8;
    const ROUNDS: u32 = 10;
    put(client, &[("counter", "0")]).await?;
    let mut tasks = Vec::new();
    for number in 0..CLIENTS {
        let client = client.clone();
        tasks.push(tokio::spawn(async move {
            let own = to_key(&format!("rounds-{number}"));
            for round in 1..=ROUNDS {
                let started = Instant::now();
                while let Err(error) = increment(&client, &own, round).await {
                    assert!(started.elapsed() < Duration::from_secs(60), "{error:?}");
                }
            }
        }));
    }
    for task in tasks {
        task.await.expect("a client");
    }
    assert_eq!(get(client, "counter").await?, Some((CLIENTS * ROUNDS).to_string()));
    Ok(())
}

/// Increments the counter once per round. The `own` key records the round, because a commit's response may be lost.
async fn increment(client: &TransactionClient, own: &Key, round: u32) -> Result<()> {
    let round = round.to_string();
    let mut txn = client.begin_with_options(pessimistic()).await?;
    let done = async {
        let value = txn.get_for_update(to_key("counter")).await?.expect("the key exists");
        if txn.get_for_update(own.clone()).await?.is_some_and(|recorded| recorded == round.as_bytes()) {
            return txn.rollback().await;
        }
        let next = String::from_utf8(value).expect("text").parse::<u32>().expect("a number") + 1;
        txn.put(to_key("counter"), next.to_string()).await?;
        txn.put(own.clone(), round).await?;
        txn.commit().await.map(drop)
    }
    .await;
    if done.is_err() {
        let _ = txn.rollback().await;
    }
    done
}

#[test]
fn bank_is_consistent_during_splits_and_migrations() {
    with_client(4, SMALL_REGIONS, async |client, cluster| {
        open_bank(client).await;
        let scenario = |progress: &Progress| {
            wait_for("a migration", || cluster.metric("basalt_shard_moves_in_total") > 0);
            (0..10).for_each(|_| progress.wait_for_more(100, 2));
        };
        run_transfers(client.clone(), scenario).await;
        Ok(())
    });
}

#[test]
fn bank_is_consistent_during_transfers_and_merges() {
    let cluster = Cluster::replicated(3, 1, &format!("{SMALL_REGIONS}{FAST_HEARTBEATS}"));
    block_on(async { open_bank(&client(&cluster.pd).await).await });
    while_regions_change(&cluster, async |changes| {
        let scenario = |progress: &Progress| {
            for step in 1..=10 {
                wait_for("operators", || changes.operators.load(Ordering::Relaxed) >= 4 * step);
                progress.wait_for_more(10, 1);
            }
            wait_for("merges and replaced replicas", || changes.has_every_kind());
        };
        run_transfers(client(&cluster.pd).await, scenario).await;
    });
}

#[test]
fn bank_is_consistent_while_nodes_are_killed() {
    let mut cluster = Cluster::replicated(3, 1, &format!("{SMALL_REGIONS}{FAST_HEARTBEATS}"));
    block_on(async {
        let client = client(&cluster.pd).await;
        open_bank(&client).await;
        let scenario = |progress: &Progress| {
            for _ in 0..3 {
                progress.wait_for_more(50, 2);
                cluster.kill_until_failover(cluster.with_most_leaders());
            }
            progress.wait_for_more(50, 2);
        };
        run_transfers(client, scenario).await;
    });
}

/// Returns a client for a new keyspace that is split at "b".
async fn in_new_keyspace(pd: &str) -> TransactionClient {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let keyspace = format!("keyspace_{}", COUNT.fetch_add(1, Ordering::Relaxed));
    let post = |path: &str, body: &Value| -> Value {
        let response = http::send(pd, shared(), &http::post(path, body)).expect_ok(path);
        serde_json::from_str(&response).expect("JSON")
    };
    tokio::task::block_in_place(|| {
        let id = post("/pd/api/v2/keyspaces", &json!({ "name": keyspace }))["id"].as_u64().expect("an id");
        let key = [b"x", &id.to_be_bytes()[5..], b"b"].concat();
        let digits = hex::encode(base::codec::memcomparable(&key));
        post("/pd/api/v1/regions/split", &json!({ "split_keys": [digits], "retry_limit": 1 }));
    });
    let config = Config::default().with_timeout(Duration::from_secs(10)).with_keyspace(&keyspace);
    TransactionClient::new_with_config(vec![pd.to_string()], with_shared_tls(config)).await.expect("a client")
}

/// Runs `test` in a new keyspace. After a transient error, starts over in another one.
async fn with_retries(pd: &str, test: impl AsyncFn(&TransactionClient) -> Result<()>) {
    const TRIES: u32 = 10;
    for _ in 0..TRIES {
        let Err(error) = test(&in_new_keyspace(pd).await).await else { return };
        assert!(is_transient(&error), "{error:?}");
        println!("starting over after {error:?}");
    }
    panic!("all {TRIES} attempts had transient errors");
}

/// Runs the single-node scenarios in a loop, except the deadlock, whose outcome depends on leadership.
async fn run_all_scenarios(pd: &str) {
    let done = AtomicBool::new(false);
    let scenarios = async {
        let mut rounds = 0;
        while !done.load(Ordering::Relaxed) {
            with_retries(pd, snapshots).await;
            with_retries(pd, conflicts).await;
            with_retries(pd, inserts).await;
            with_retries(pd, locked_reads).await;
            with_retries(pd, scans).await;
            with_retries(pd, waits).await;
            with_retries(pd, counts).await;
            with_retries(pd, many_keys).await;
            with_retries(pd, async |client| large_transactions(client, 4_000).await).await;
            with_retries(pd, dead_clients).await;
            rounds += 1;
        }
        println!("{rounds} rounds");
    };
    // This scenario waits for a lock to expire, and reads nothing that the others' GC could remove.
    let slow_scenario = async {
        with_retries(pd, lock_maintenance).await;
        done.store(true, Ordering::Relaxed);
    };
    tokio::join!(scenarios, slow_scenario);
}

#[test]
fn everything_works_on_three_nodes_while_regions_split_merge_and_move() {
    let cluster = Cluster::replicated(3, 1, KEYSPACES);
    while_regions_change(&cluster, async |changes| {
        for _ in 0..3 {
            run_all_scenarios(&cluster.pd).await;
            if changes.has_every_kind() {
                break;
            }
        }
    });
}

#[test]
fn everything_works_on_three_nodes_while_nodes_are_killed() {
    let mut cluster = Cluster::replicated(3, 1, KEYSPACES);
    let pd = cluster.pd.clone();
    std::thread::scope(|scope| {
        let user = scope.spawn(|| block_on(run_all_scenarios(&pd)));
        while !user.is_finished() {
            cluster.kill_until_failover(cluster.with_most_leaders());
            // The pause sets the rate of faults.
            std::thread::sleep(Duration::from_secs(8));
        }
        user.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

/// After dropping a table, TiDB sends UnsafeDestroyRange to every store.
#[test]
fn destroyed_range_stays_deleted_on_every_store() {
    let check = async |client: &TransactionClient| {
        for (key, value) in [("a", Some("1")), ("b", None), ("c", None), ("d", Some("4"))] {
            assert_eq!(get(client, key).await.expect("a read").as_deref(), value, "{key}");
        }
    };
    let mut cluster = Cluster::replicated(3, 2, SMALL_REGIONS);
    cluster.wait_for_replicas(3);
    block_on(async {
        let client = client(&cluster.pd).await;
        put(&client, &[("a", "1"), ("b", "2"), ("c", "3"), ("d", "4")]).await.expect("a commit");
        // Every replica has applied the puts after this.
        cluster.check_consistency();
        client.unsafe_destroy_range(to_key("b")..to_key("d")).await.expect("every store destroys the range");
        check(&client).await;
    });
    for number in 0..3 {
        cluster.kill(number);
        cluster.launch(number);
    }
    block_on(async { check(&client(&cluster.pd).await).await });
    cluster.check_consistency();
}

#[test]
fn batch_mutations_locks_and_existence_checks_work() {
    with_client(2, "", async |client, _| many_keys(client).await);
}

async fn many_keys(client: &TransactionClient) -> Result<()> {
    for (options, absent) in [(optimistic(), "x"), (pessimistic(), "y"), (pessimistic().use_async_commit(), "z")] {
        put(client, &[("a", "1"), ("b", "2"), ("c", "3")]).await?;
        let mut txn = client.begin_with_options(options).await?;
        let found = txn.batch_get_for_update([to_key("a"), to_key("b"), to_key(absent)]).await?;
        let mut found = pairs(found.into_iter());
        found.sort();
        assert_eq!(found, [(b"a".to_vec(), b"1".to_vec()), (b"b".to_vec(), b"2".to_vec())]);
        let changes = [Mutation::Put(to_key("a"), b"changed".to_vec()), Mutation::Delete(to_key("c"))];
        txn.batch_mutate(changes).await?;
        assert!(txn.key_exists(to_key("a")).await? && !txn.key_exists(to_key("c")).await?);
        txn.commit().await?;
        let now = client.current_timestamp().await?;
        let mut snapshot = client.snapshot(now, optimistic().read_only());
        let keys = snapshot.scan_keys_reverse(to_key("a")..to_key("z"), 10).await?;
        assert_eq!(keys.collect::<Vec<_>>(), [to_key("b"), to_key("a")]);
        assert!(!snapshot.key_exists(to_key("c")).await?);
        assert_eq!(get(client, "a").await?.as_deref(), Some("changed"));
    }
    Ok(())
}

/// A client dies while holding pessimistic locks, and others remove them with explicit requests.
#[test]
fn locks_are_kept_alive_cleaned_up_and_resolved_on_request() {
    with_client(2, "", async |client, _| lock_maintenance(client).await);
}

async fn lock_maintenance(client: &TransactionClient) -> Result<()> {
    let locks = async |keys: &[&str]| {
        let options = pessimistic().heartbeat_option(HeartbeatOption::NoHeartbeat);
        let mut txn = client.begin_with_options(options).await?;
        // A lock may be granted before it is applied, so a scan could miss it. A second request waits for the apply.
        for _ in 0..2 {
            txn.lock_keys(keys.iter().map(|key| to_key(key))).await?;
        }
        Ok::<_, Error>(txn)
    };
    let left = async || {
        let now = client.current_timestamp().await?;
        let mut found = client.scan_locks(&now, .., 100).await?;
        // If two regions merge meanwhile, the client may scan the first one's keys twice.
        found.sort_by(|one, other| one.key.cmp(&other.key));
        found.dedup();
        Ok::<_, Error>(found)
    };
    let mut txn = locks(&["a", "b"]).await?;
    assert!(txn.send_heart_beat().await? > 0);
    drop(txn);
    assert_eq!(left().await?.len(), 2);
    let now = client.current_timestamp().await?;
    client.cleanup_locks(.., &now, ResolveLocksOptions::default()).await?;
    assert_eq!(left().await?.len(), 0);
    drop(locks(&["c"]).await?);
    let now = client.current_timestamp().await?;
    // The lock's TTL has some seconds left.
    let backoff = Backoff::no_jitter_backoff(200, 1000, 40);
    let alive = match client.resolve_locks(left().await?, now, backoff).await {
        // A pessimistic lock leaves no record. If it goes while its node is killed, the client's retry finds no
        // transaction, and `tikv-client` 0.4.0 does not recognise that error.
        Err(Error::MultipleKeyErrors(all)) if matches!(&all[..], [Error::KeyError(error)] if error.txn_not_found.is_some()) => {
            Vec::new()
        }
        alive => alive?,
    };
    assert_eq!((alive.len(), left().await?.len()), (0, 0));
    Ok(())
}

#[test]
fn large_transaction_across_regions_is_atomic() {
    let config = "[coprocessor]\nregion-max-keys = 2000\nregion-split-keys = 1000\n\
                  [raftstore]\nregion-split-check-diff = \"64KiB\"\n";
    with_client(2, config, async |client, cluster| {
        large_transactions(client, 20_000).await?;
        assert!(cluster.metric("basalt_shard_splits_total") > 5, "too few splits");
        Ok(())
    });
}

async fn large_transactions(client: &TransactionClient, keys: u32) -> Result<()> {
    let key = |i: u32| format!("large-{i:05}").into_bytes();
    for round in 0..2 {
        let mut txn = client.begin_with_options(optimistic()).await?;
        for i in 0..keys {
            txn.put(key(i), format!("{round}").repeat(100)).await?;
        }
        txn.commit().await?;
        let now = client.current_timestamp().await?;
        let mut snapshot = client.snapshot(now, optimistic().read_only());
        let found = snapshot.scan(key(0)..key(keys), keys).await?;
        let wanted = format!("{round}").repeat(100).into_bytes();
        assert_eq!(found.filter(|pair| pair.1 == wanted).count(), keys as usize);
    }
    Ok(())
}

mod timed {
    use super::*;

    #[test]
    fn deadlock_is_reported_to_one_transaction() {
        with_client(4, "", async |client, _| {
            put(client, &[("a", "0"), ("b", "0")]).await?;
            let mut one = client.begin_with_options(pessimistic()).await?;
            let mut two = client.begin_with_options(pessimistic()).await?;
            one.lock_keys([to_key("a")]).await?;
            two.lock_keys([to_key("b")]).await?;
            let started = Instant::now();
            let first = async {
                let locked = one.lock_keys([to_key("b")]).await;
                if locked.is_err() {
                    one.rollback().await.expect("a rollback");
                }
                locked
            };
            let second = async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let locked = two.lock_keys([to_key("a")]).await;
                if locked.is_err() {
                    two.rollback().await.expect("a rollback");
                }
                locked
            };
            let (first, second) = tokio::join!(first, second);
            // The other transaction gets its lock or a write conflict.
            let refused =
                [first, second].into_iter().filter_map(|locked| locked.err().map(|error| format!("{error:?}")));
            let deadlocks = refused.filter(|error| error.contains("deadlock: Some"));
            assert_eq!(deadlocks.count(), 1, "exactly one transaction must get the deadlock error");
            assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
            Ok(())
        });
    }
}
