//! Kills the node (SIGKILL) at random times under load, with splits and migrations. Every acknowledged write must
//! survive.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use basalt_wire::process::{DevCluster, DevOptions, config_file};
use base::Prng;
use tikv_client::{Config, RawClient};

/// Default number of kills. `BASALT_KILLS` overrides it.
const KILLS: u32 = 8;
const WRITERS: u64 = 8;
const KEYS: u64 = 400;

/// The last acknowledged value of each key, and the value in flight when the node died.
#[derive(Default)]
struct History {
    acked: BTreeMap<Vec<u8>, u64>,
    pending: BTreeMap<Vec<u8>, u64>,
}

static ACKNOWLEDGED: AtomicU64 = AtomicU64::new(0);

fn kills() -> u32 {
    std::env::var("BASALT_KILLS").ok().and_then(|kills| kills.parse().ok()).unwrap_or(KILLS)
}

async fn client(cluster: &DevCluster) -> RawClient {
    let config = Config::default().with_timeout(Duration::from_secs(5));
    RawClient::new_with_config(vec![cluster.pd.clone()], config).await.expect("a client")
}

/// Writes increasing values to this writer's own keys until the node dies.
async fn write(client: RawClient, writer: u64, seed: u64, history: Arc<Mutex<History>>) {
    let mut prng = Prng::new(seed);
    loop {
        let key = format!("crash-{:04}-{writer}", prng.below(KEYS)).into_bytes();
        let next = {
            let mut history = history.lock().expect("no panic while locked");
            let last = history.acked.get(&key).max(history.pending.get(&key)).copied().unwrap_or(0);
            history.pending.insert(key.clone(), last + 1);
            last + 1
        };
        let value = format!("{next}:{}", "v".repeat(prng.below(600) as usize));
        if client.put(key.clone(), value.into_bytes()).await.is_err() {
            return;
        }
        ACKNOWLEDGED.fetch_add(1, Ordering::Relaxed);
        let mut history = history.lock().expect("no panic while locked");
        history.acked.insert(key.clone(), next);
        history.pending.remove(&key);
    }
}

/// Checks that every key has its last acknowledged value or its pending value.
async fn check(cluster: &DevCluster, history: &Mutex<History>, round: u32) {
    let client = client(cluster).await;
    let keys: Vec<Vec<u8>> = {
        let history = history.lock().expect("no panic while locked");
        history.acked.keys().chain(history.pending.keys()).cloned().collect()
    };
    for chunk in keys.chunks(500) {
        let found = client.batch_get(chunk.to_vec()).await.expect("a batch get");
        let found: BTreeMap<Vec<u8>, u64> = found
            .into_iter()
            .map(|pair| {
                let text = String::from_utf8(pair.1).expect("text");
                let number = text.split(':').next().and_then(|number| number.parse().ok()).expect("a number");
                (pair.0.into(), number)
            })
            .collect();
        let mut history = history.lock().expect("no panic while locked");
        for key in chunk {
            let stored = found.get(key).copied().unwrap_or(0);
            let (acked, pending) = (history.acked.get(key).copied().unwrap_or(0), history.pending.get(key).copied());
            assert!(
                stored == acked || Some(stored) == pending,
                "round {round}: {} is {stored}, acknowledged {acked}, pending {pending:?}",
                String::from_utf8_lossy(key)
            );
            if stored > 0 {
                history.acked.insert(key.clone(), stored);
            }
            history.pending.remove(key);
        }
    }
}

#[test]
fn sigkill_loses_no_acknowledged_write() {
    let dir = tempfile::tempdir().expect("a directory");
    // Regions of 100 to 200 keys (314 bytes per pair on average).
    let config = config_file(
        dir.path(),
        "[coprocessor]\nregion-max-size = \"60KiB\"\nregion-split-size = \"30KiB\"\n\
         [raftstore]\nregion-split-check-diff = \"4KiB\"\n\
         [basalt]\nreplay-cap = \"4MiB\"\nlog-segment-size = \"1MiB\"\n",
    );
    let seed = 20_260_722;
    let mut prng = Prng::new(seed);
    let history = Arc::new(Mutex::new(History::default()));
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let (mut splits, mut migrations) = (0, 0);
    for round in 0..kills() {
        let start = DevOptions {
            data_dir: dir.path().join("data"),
            cores: 1 + prng.below(4) as usize,
            io: if prng.one_in(2) { "auto" } else { "epoll" }.into(),
            config: Some(config.clone()),
            ..Default::default()
        };
        let cluster = DevCluster::start(&start);
        runtime.block_on(async {
            check(&cluster, &history, round).await;
            let client = client(&cluster).await;
            for writer in 0..WRITERS {
                tokio::spawn(write(client.clone(), writer, prng.next_u64(), history.clone()));
            }
            tokio::time::sleep(Duration::from_millis(prng.range(200, 1500))).await;
            splits += cluster.metric("basalt_shard_splits_total");
            migrations += cluster.metric("basalt_shard_moves_in_total");
            cluster.kill_node();
        });
        // Writers stop when their client gives up. Their pending values stay in the history.
        runtime.block_on(async { tokio::time::sleep(Duration::from_millis(100)).await });
    }
    let start = DevOptions {
        data_dir: dir.path().join("data"),
        cores: 2,
        io: "auto".into(),
        config: Some(config),
        ..Default::default()
    };
    let cluster = DevCluster::start(&start);
    runtime.block_on(check(&cluster, &history, kills()));
    let written = history.lock().expect("no panic while locked").acked.len();
    let acknowledged = ACKNOWLEDGED.load(Ordering::Relaxed);
    println!("{} kills: {acknowledged} acknowledged writes, {splits} splits, {migrations} migrations", kills());
    assert!(written > 100, "only {written} keys were ever written");
    assert!(splits > 0 && migrations > 0, "{splits} splits and {migrations} migrations");
    cluster.stop();
}
