//! Latency, the loss of a site, a lagging follower and balancing, over delayed links.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use basalt_wire::probe::{Probes, client, quantiles};
use base::Prng;
use proto::kvrpcpb::{self as kv, Context};
use tikv_client::{Config, TransactionClient};
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::common::clients::Clients;
use crate::common::{block_on, bytes, txn};
use crate::links::SITES;
use crate::sites::{Sites, time_until};

/// Between sites 0 and 1, 1 and 2, and 2 and 0.
const ROUND_TRIPS_MS: [u64; SITES] = [2, 60, 150];
const SAMPLE_PERIOD: Duration = Duration::from_secs(5);
/// The client's timeout, which bounds its wait for a lost site.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Calls `request` over and over for a while. Returns the sorted latencies, except for those of the first second.
async fn sample(request: impl AsyncFn()) -> Vec<Duration> {
    let (started, mut latencies) = (Instant::now(), Vec::new());
    while started.elapsed() < SAMPLE_PERIOD + Duration::from_secs(1) {
        let sent = Instant::now();
        request().await;
        latencies.extend((sent - started > Duration::from_secs(1)).then(|| sent.elapsed()));
    }
    latencies.sort_unstable();
    latencies
}

/// Splits the cluster at user keys, whose encoded form suits both raw and transactional clients.
fn split(sites: &Sites, keys: impl Iterator<Item = String>) {
    for key in keys {
        time_until("a split", || sites.cluster.ctl_output(&["--txn", "split", &key]).status.success());
    }
}

pub(crate) fn latency() {
    let sites = Sites::start(1);
    sites.pin_leaders(0);
    block_on(async {
        let raw = client(&sites.cluster.pd).await;
        let put = async || raw.put("key".to_owned(), "value").await.expect("a put");
        let median = |latencies: &[Duration]| latencies[latencies.len() / 2];
        let local = median(&sample(&put).await);
        println!("a commit without delays: p50 {local:.2?}");
        sites.links.set_round_trips(ROUND_TRIPS_MS);
        let get = async || drop(raw.get("key".to_owned()).await.expect("a get"));
        // Site 1 is the nearest to both of the others.
        for site in [0, 2] {
            block_in_place(|| sites.pin_leaders(site));
            sites.links.move_client(1);
            let remote_read = median(&sample(&get).await);
            sites.links.move_client(site);
            let (commit, reads) = (median(&sample(&put).await), sample(&get).await);
            // The router's timers add to the configured delay.
            let round_trip = remote_read.saturating_sub(median(&reads));
            let waited = reads.iter().filter(|latency| **latency >= round_trip).count();
            println!("leaders {round_trip:.2?} from a quorum:");
            let ratio = commit.div_duration_f64(round_trip + local);
            println!("  commit p50 {commit:.2?}, {ratio:.2} x (round trip + local commit)");
            println!("  leader reads: {}; {waited} of {} took a round trip or longer", quantiles(&reads), reads.len());
        }
        stale_reads(&sites).await;
    });
}

/// Reads at the follower that is farthest from the leader at site 2.
async fn stale_reads(sites: &Sites) {
    sites.links.move_client(0);
    let clients = Clients::connect(&sites.cluster).await;
    let (route, version) = (clients.route(b"key").await, clients.timestamp().await);
    let peer = route.followers().find(|peer| peer.store_id == sites.cluster.nodes[0].store_id).expect("a follower");
    let context = Some(Context { stale_read: true, replica_read: false, ..route.context(peer) });
    let request = kv::GetRequest { context, key: bytes("key"), version, ..Default::default() };
    let is_served =
        async || clients.store(peer).tikv::<kv::GetResponse>("KvGet", &request).await.region_error.is_none();
    let started = Instant::now();
    while !is_served().await {
        assert!(started.elapsed() < Duration::from_secs(120), "the safe timestamp does not advance");
        sleep(Duration::from_millis(100)).await;
    }
    println!("a follower 150 ms from its leader serves a timestamp after {:.1?}", started.elapsed());
    let reads = sample(async || assert!(is_served().await)).await;
    println!("  stale reads there: {}", quantiles(&reads));
}

/// Cuts off the site that leads all regions. The client is at site 1, whose quorum is then 60 ms away. PD's leader stays
/// there too, because `tikv-client` has no timeout for timestamps; `make faults` cuts it off under client-go.
pub(crate) fn site_loss() {
    let sites = Sites::start(1);
    split(&sites, (1..5).map(|number| format!("account-{:04}", number * 20)));
    split(&sites, (0..8).map(|number| format!("probe-{number}")));
    sites.links.set_round_trips(ROUND_TRIPS_MS);
    sites.links.move_client(1);
    sites.pin_leaders(0);
    block_on(async {
        let config = Config::default().with_timeout(CALL_TIMEOUT);
        let bank = TransactionClient::new_with_config(vec![&sites.cluster.pd], config).await.expect("a client");
        txn::open_bank(&bank).await;
        let keys = (0..8).map(|number| format!("probe-{number}x").into_bytes());
        let probes = Probes::start_with_own_clients(&sites.cluster.pd, CALL_TIMEOUT, keys).await;
        let faults = async {
            sleep(Duration::from_secs(5)).await;
            sites.links.set_cut(0, true);
            println!("site 0 is lost: write outage per region: {}", quantiles(&probes.outages(Instant::now()).await));
            sleep(Duration::from_secs(30)).await;
            sites.links.set_cut(0, false);
            let waited = block_in_place(|| time_until("the rules", || sites.are_leaders_at(0)));
            println!("site 0 is back: the rules hold again after {waited:.1?}");
            sleep(Duration::from_secs(3)).await;
        };
        // The transfers are optimistic: a pessimistic lock request that times out would block its key for 20 s.
        let (transfers, audits) = crate::bank::run(bank, faults).await;
        let puts = probes.acknowledged();
        probes.finish().await;
        println!("{transfers} transfers, {audits} audits with the right total; {puts} acknowledged puts, none lost");
    });
    sites.cluster.check_consistency();
}

/// Stops a follower that is 150 ms away for 20 s, while 6 MiB/s are written over 200 MiB.
pub(crate) fn catch_up() {
    const VALUE_BYTES: usize = 64 << 10;
    const KEYS: u64 = 3200;
    const WRITERS: u64 = 6;
    const PUTS_PER_SECOND: u32 = 16;
    let sites = Sites::start(1);
    sites.pin_leaders(0);
    block_on(async {
        let (raw, written) = (client(&sites.cluster.pd).await, Arc::new(AtomicU64::new(0)));
        let mut prng = Prng::new(1);
        let value: Vec<u8> = (0..VALUE_BYTES).map(|_| prng.next_u64() as u8).collect();
        for key in 0..KEYS {
            raw.put(format!("{key:05}"), value.clone()).await.expect("a put");
        }
        sites.links.set_round_trips([2, 150, 150]);
        let write = |seed| {
            let (raw, value, written, mut prng) = (raw.clone(), value.clone(), written.clone(), Prng::new(seed));
            tokio::spawn(async move {
                let mut ticks = tokio::time::interval(Duration::from_secs(1) / PUTS_PER_SECOND);
                for _ in 0..600 * PUTS_PER_SECOND {
                    ticks.tick().await;
                    raw.put(format!("{:05}", prng.below(KEYS)), value.clone()).await.expect("a put");
                    written.fetch_add(VALUE_BYTES as u64, Ordering::Relaxed);
                }
            })
        };
        let (started, writers) = (Instant::now(), (0..WRITERS).map(write).collect::<Vec<_>>());
        sleep(Duration::from_secs(10)).await;
        let snapshots = || sites.cluster.metric(0, "basalt_shard_snapshots_sent_total");
        let before = snapshots();
        sites.cluster.signal("STOP", 2);
        sleep(Duration::from_secs(20)).await;
        let pending = sites.cluster.regions().iter().filter(|region| region["pending_peers"][0].is_object()).count();
        sites.cluster.signal("CONT", 2);
        let applied =
            |site| sites.shards(site).concat().iter().filter_map(|found| found["applied_index"].as_u64()).sum();
        // 16 entries are about what the leader commits in one round trip.
        let waited = block_in_place(|| time_until("the follower", || u64::le(&applied(0), &(applied(2) + 16))));
        let rate = written.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64() / f64::from(1 << 20);
        println!("{pending} regions had a pending peer; caught up after {waited:.1?} at {rate:.1} MiB/s of writes");
        println!("{} snapshots", snapshots() - before);
        assert!(writers.iter().all(|writer| !writer.is_finished()), "a writer has failed");
        writers.iter().for_each(tokio::task::JoinHandle::abort);
    });
    sites.cluster.check_consistency();
}
