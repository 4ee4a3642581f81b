//! Reads one small range of a new cluster of three nodes with two cores each. Reports when the load has spread over the
//! cores, and whether anything moves afterwards.

use std::time::{Duration, Instant};

use basalt_wire::cluster::Cluster;
use basalt_wire::probe::client;
use base::Prng;
use serde_json::Value;
use tikv_client::RawClient;
use tokio::time::MissedTickBehavior;

const NODES: usize = 3;
const CORES: usize = 2;
const KEYS: u64 = 10_000;
const READERS: u32 = 64;
/// The offered rate, as a multiple of `split.qps-threshold`. With much less, the regions stay too coarse to be spread
/// evenly. It is fixed, because a rising rate causes further splits and moves.
const RATE_PER_THRESHOLD: u32 = 25;
/// The load of the busiest core over the mean that counts as balanced.
const IMBALANCE_MAX: f64 = 1.3;
/// The time to get there, and the time for which the cluster is watched afterwards.
const LIMIT: Duration = Duration::from_secs(60);
const WATCH: Duration = Duration::from_secs(60);
/// The interval of the nodes' load reports.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

fn key(number: u64) -> String {
    format!("hot-{number:05}")
}

/// Reads a random key once per `period` until it is aborted. A read may fail while its region splits or moves.
async fn read(raw: RawClient, seed: u32, period: Duration) {
    let (mut prng, mut ticks) = (Prng::new(seed.into()), tokio::time::interval(period));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        if let Ok(value) = raw.get(key(prng.below(KEYS))).await {
            assert!(value.is_some(), "a key is missing");
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the load of each core in requests per second.
fn core_loads(cluster: &Cluster) -> Vec<u64> {
    let report = cluster.get("/pd/api/v1/hotspot/cores");
    items(&report["stores"]).flat_map(|store| items(&store["cores"])).filter_map(|core| core["load"].as_u64()).collect()
}

/// Returns the number of operators and of migrations between cores so far.
fn moves(cluster: &Cluster) -> (usize, u64) {
    let count = |path| items(&cluster.get(path)).count();
    let migrations = (0..NODES).map(|node| cluster.metric(node, "basalt_shard_moves_in_total")).sum();
    (count("/pd/api/v1/operators") + count("/pd/api/v1/operators/records"), migrations)
}

/// Prints the state of the cluster until the end of the run, and then a summary.
fn watch(cluster: &Cluster) {
    let (started, mut seen) = (Instant::now(), moves(cluster));
    let (mut last_move, mut last_unbalanced, mut worst) = (Duration::ZERO, Duration::ZERO, 0.0_f64);
    while started.elapsed() < LIMIT + WATCH {
        std::thread::sleep(SAMPLE_INTERVAL);
        let (elapsed, loads, moves) = (started.elapsed(), core_loads(cluster), moves(cluster));
        let mean = loads.iter().sum::<u64>().max(1) as f64 / (NODES * CORES) as f64;
        let imbalance = loads.iter().max().map_or(0.0, |busiest| *busiest as f64 / mean);
        if std::mem::replace(&mut seen, moves) != moves {
            last_move = elapsed;
        }
        if !(1.0..=IMBALANCE_MAX).contains(&imbalance) {
            last_unbalanced = elapsed;
        }
        if elapsed > LIMIT {
            worst = worst.max(imbalance);
        }
        let (regions, (operators, migrations)) = (cluster.regions().len(), moves);
        println!(
            "{elapsed:>4.0?}: busiest core {imbalance:.2} x the mean of {loads:?}; \
             {regions} regions, {operators} operators, {migrations} migrations"
        );
    }
    println!("last above {IMBALANCE_MAX} x at {last_unbalanced:.0?}, last move at {last_move:.0?}");
    println!("after {LIMIT:?}, the busiest core had at most {worst:.2} x the mean");
}

/// `qps_threshold` is `split.qps-threshold`. The client must reach [`RATE_PER_THRESHOLD`] times as much.
pub(crate) fn run(qps_threshold: u32) {
    let cluster = Cluster::replicated(NODES, CORES, &format!("[split]\nqps-threshold = {qps_threshold}\n"));
    super::block_on(async {
        let raw = client(&cluster.pd).await;
        raw.batch_put((0..KEYS).map(|number| (key(number), vec![b'v'; 100]))).await.expect("a batch put");
        let period = Duration::from_secs(1) * READERS / (qps_threshold.max(1) * RATE_PER_THRESHOLD);
        let readers: Vec<_> = (0..READERS).map(|seed| tokio::spawn(read(raw.clone(), seed, period))).collect();
        tokio::task::block_in_place(|| watch(&cluster));
        assert!(readers.iter().all(|reader| !reader.is_finished()), "a reader has failed");
        readers.iter().for_each(tokio::task::JoinHandle::abort);
    });
    cluster.check_consistency();
}
