//! Nodes under the stock PD (tikv/pd): its operators, schedulers and checkers, and restarts of nodes and of PD. These
//! tests are ignored by default; `make interop` builds the stock PD and runs them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::block_on;
use crate::common::raw::{KEYS, exercise_api, key, value};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::http;
use basalt_wire::probe::client;
use basalt_wire::process::wait_for;
use basalt_wire::stock_pd::StockPd;
use base::Prng;
use serde_json::{Value, json};
use tikv_client::RawClient;

/// Frequent PD heartbeats, and regions that split only on request.
const FAST_HEARTBEATS: &str =
    "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
/// The same, with regions of 10 to 20 raw keys (21 bytes per pair).
const SMALL: &str = "[coprocessor]\nregion-max-size = \"420B\"\nregion-split-size = \"210B\"\n\
                     [raftstore]\nregion-split-check-diff = \"42B\"\n\
                     pd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
/// Time limit for an operator on a busy machine. PD resends a lost step only after some seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum outage of a key during restarts. The target is one second, tripled for busy machines.
const OUTAGE_MAX: Duration = Duration::from_secs(3);
/// Number of regions in a new cluster, since PD immediately splits at the bounds of the default keyspace.
const INITIAL_REGIONS: usize = 5;

/// Three fully replicated nodes under the stock PD. Field order stops the nodes before PD.
struct StockCluster {
    cluster: Cluster,
    pd: StockPd,
    /// How long a key may be unavailable. The client returns an error when it cannot connect to a node.
    allowed_outage: Duration,
}

impl StockCluster {
    fn start(config: &str) -> StockCluster {
        let pd = StockPd::start();
        let options = ClusterOptions {
            external_pd: Some(pd.address.clone()),
            certificates: None,
            config: config.into(),
            ..ClusterOptions::default()
        };
        let stock = StockCluster { cluster: Cluster::start(options), pd, allowed_outage: Duration::ZERO };
        stock.lift_limits();
        wait_for("the first regions", || stock.cluster.regions().len() >= INITIAL_REGIONS);
        stock.cluster.wait_for_replicas(3);
        stock
    }

    /// Raises the store limit, which defaults to 15 new peers per minute.
    fn lift_limits(&self) {
        self.cluster.send("POST", "/pd/api/v1/stores/limit", &json!({ "rate": 5000 })).expect("limits");
    }

    fn region(&self, id: u64) -> Value {
        self.cluster.get(&format!("/pd/api/v1/region/id/{id}"))
    }

    /// Returns the id of the first key's region.
    fn first_key_region(&self) -> u64 {
        self.cluster.get("/pd/api/v1/region/key/key-000000")["id"].as_u64().expect("an id")
    }

    /// Adds an operator. Retries while PD rejects it, since the region may have another one.
    fn add_operator(&self, operator: &Value) {
        let limit = Instant::now() + TIMEOUT;
        while let Err(why) = self.cluster.send("POST", "/pd/api/v1/operators", operator) {
            assert!(Instant::now() < limit, "{operator}: {why}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Adds an operator and waits until the region satisfies `condition` and PD reports success. Returns PD's
    /// description of the operator.
    fn run_operator(&self, region: u64, operator: &Value, condition: impl Fn(&Value) -> bool) -> String {
        let started = Instant::now();
        self.add_operator(operator);
        while !condition(&self.region(region)) {
            let listed = || self.region(region);
            assert!(started.elapsed() < TIMEOUT, "{operator}: {:#}\n{:#?}", listed(), self.records());
            std::thread::sleep(Duration::from_millis(10));
        }
        println!("{operator}: {:?}", started.elapsed());
        let status = || self.cluster.get(&format!("/pd/api/v1/operators/{region}")).to_string();
        wait_for("the operator's success", || status().contains("status: SUCCESS"));
        status()
    }

    /// Returns PD's records of finished operators.
    fn records(&self) -> Vec<String> {
        let records = self.cluster.get("/pd/api/v1/operators/records");
        records.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_string).collect()
    }

    /// Retries `request` for up to the allowed outage. Each retry uses a new client, because a client keeps trying a
    /// node that it failed to connect to.
    async fn with_retries<T>(
        &self,
        raw: &mut RawClient,
        request: impl AsyncFn(&RawClient) -> tikv_client::Result<T>,
    ) -> T {
        let started = Instant::now();
        loop {
            match request(raw).await {
                Ok(response) => return response,
                Err(error) => {
                    assert!(started.elapsed() < self.allowed_outage, "after {:?}: {error:?}", started.elapsed())
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            *raw = client(&self.cluster.pd).await;
        }
    }

    fn pause_rules(&self, seconds: u64) {
        self.cluster.send("POST", "/pd/api/v1/checker/rule", &json!({ "delay": seconds })).expect("a pause");
    }
}

fn peers(region: &Value) -> &[Value] {
    region["peers"].as_array().map_or(&[], Vec::as_slice)
}

/// Returns the role of the peer on `store`, if any.
fn role(region: &Value, store: u64) -> Option<&str> {
    peers(region).iter().find(|peer| peer["store_id"] == store)?["role_name"].as_str()
}

fn is_led_by(region: &Value, store: u64) -> bool {
    region["leader"]["store_id"] == store
}

/// Returns the stores of the leader and the two followers.
fn stores_of(region: &Value) -> (u64, u64, u64) {
    let leader = region["leader"]["store_id"].as_u64().expect("a leader");
    let followers: Vec<u64> =
        peers(region).iter().filter_map(|peer| peer["store_id"].as_u64()).filter(|store| *store != leader).collect();
    let [one, other] = followers[..] else { panic!("three peers: {region:#}") };
    (leader, one, other)
}

fn fill(stock: &StockCluster, keys: u32, round: u32) {
    block_on(async {
        let mut raw = client(&stock.cluster.pd).await;
        for i in 0..keys {
            stock.with_retries(&mut raw, async |raw| raw.put(key(i), value(i, round)).await).await;
        }
    });
}

fn check(stock: &StockCluster, keys: u32, round: u32) {
    block_on(async {
        let mut raw = client(&stock.cluster.pd).await;
        for i in 0..keys {
            let found = stock.with_retries(&mut raw, async |raw| raw.get(key(i)).await).await;
            assert_eq!(found, Some(value(i, round)), "key {i}");
        }
    });
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn conf_changes_and_leader_transfers_are_executed() {
    let stock = StockCluster::start(FAST_HEARTBEATS);
    fill(&stock, 200, 1);
    let id = stock.first_key_region();
    // Otherwise the rule checker would immediately undo these operators.
    stock.pause_rules(600);

    let (_, follower, _) = stores_of(&stock.region(id));
    let transfer = json!({ "name": "transfer-leader", "region_id": id, "to_store_id": follower });
    stock.run_operator(id, &transfer, |region| is_led_by(region, follower));
    let (a, b, c) = stores_of(&stock.region(id));

    let remove = |store: u64| json!({ "name": "remove-peer", "region_id": id, "store_id": store });
    let learner = |store: u64| json!({ "name": "add-learner", "region_id": id, "store_id": store });
    let move_to = |roles: &[(u64, &str)]| {
        let (stores, roles): (Vec<u64>, Vec<&str>) = roles.iter().copied().unzip();
        json!({ "name": "transfer-region", "region_id": id, "to_store_ids": stores, "peer_roles": roles })
    };
    let settled = |region: &Value, roles: &[(u64, &str)]| {
        peers(region).len() == roles.len() && roles.iter().all(|(store, name)| role(region, *store) == Some(*name))
    };

    stock.run_operator(id, &remove(c), |region| settled(region, &[(a, "Voter"), (b, "Voter")]));
    stock.run_operator(id, &learner(c), |region| settled(region, &[(a, "Voter"), (b, "Voter"), (c, "Learner")]));
    let all = [(a, "voter"), (b, "voter"), (c, "voter")];
    let voters = [(a, "Voter"), (b, "Voter"), (c, "Voter")];
    stock.run_operator(id, &move_to(&all), |region| settled(region, &voters));
    check(&stock, 200, 1);
    stock.run_operator(id, &remove(c), |region| settled(region, &voters[..2]));
    let add = json!({ "name": "add-peer", "region_id": id, "store_id": c });
    stock.run_operator(id, &add, |region| settled(region, &voters));

    // Two roles change at once, through a joint configuration.
    stock.run_operator(id, &remove(c), |region| settled(region, &voters[..2]));
    stock.run_operator(id, &learner(c), |region| settled(region, &[(a, "Voter"), (b, "Voter"), (c, "Learner")]));
    let swap = move_to(&[(a, "voter"), (b, "learner"), (c, "voter")]);
    let description =
        stock.run_operator(id, &swap, |region| settled(region, &[(a, "Voter"), (b, "Learner"), (c, "Voter")]));
    assert!(description.contains("use joint consensus") && description.contains("leave joint state"), "{description}");
    fill(&stock, 200, 2);
    // The leader is demoted, and the only possible transferee is a learner, so the transfer happens in the joint state.
    stock.run_operator(id, &remove(c), |region| settled(region, &[(a, "Voter"), (b, "Learner")]));
    let swap = move_to(&[(a, "learner"), (b, "voter")]);
    let description = stock
        .run_operator(id, &swap, |region| settled(region, &[(a, "Learner"), (b, "Voter")]) && is_led_by(region, b));
    assert!(description.contains("use joint consensus") && description.contains("transfer leader"), "{description}");
    check(&stock, 200, 2);

    stock.pause_rules(0);
    stock.cluster.wait_for_replicas(3);
    fill(&stock, 200, 3);
    check(&stock, 200, 3);
    assert!(stock.cluster.ctl(&["consistency", "--all"]).contains(&id.to_string()));
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn split_scatter_and_evict_leader_work() {
    let stock = StockCluster::start(FAST_HEARTBEATS);
    fill(&stock, 200, 1);
    let count = || stock.cluster.regions().len();
    for policy in ["scan", "approximate"] {
        let (before, id) = (count(), stock.first_key_region());
        let split = json!({ "name": "split-region", "region_id": id, "policy": policy });
        let version = stock.region(id)["epoch"]["version"].clone();
        stock.run_operator(id, &split, |region| region["epoch"]["version"] != version);
        wait_for("one more region", || count() == before + 1);
    }
    // Finds the region that contains a key after those splits.
    let holder = |key: &[u8]| {
        let at = hex::encode_upper(key);
        let regions = stock.cluster.regions();
        let contains_key = |region: &&Value| {
            let (start, end) = (region["start_key"].as_str().unwrap_or(""), region["end_key"].as_str().unwrap_or(""));
            start < at.as_str() && (end.is_empty() || at.as_str() < end)
        };
        regions.iter().find(contains_key).and_then(|region| region["id"].as_u64())
    };
    for i in [33, 77, 133] {
        // The key may already be a region boundary.
        let Some(id) = holder(&key(i)) else { continue };
        let at = hex::encode_upper(key(i));
        let split = json!({ "name": "split-region", "region_id": id, "policy": "usekey", "keys": [at] });
        stock.add_operator(&split);
        wait_for("a region that starts at the key", || {
            stock.cluster.regions().iter().any(|region| region["start_key"] == at.as_str())
        });
    }
    wait_for("all parts", || count() >= INITIAL_REGIONS + 4);
    stock.cluster.wait_for_replicas(3);
    check(&stock, 200, 1);

    let scattered = || stock.records().iter().filter(|record| record.starts_with("scatter-region")).count();
    let mut group = 0;
    wait_for("a region that is scattered", || {
        group += 1;
        for region in stock.cluster.regions() {
            let operator = json!({ "name": "scatter-region", "region_id": region["id"], "group": format!("g{group}") });
            // The region may be busy with another operator.
            drop(stock.cluster.send("POST", "/pd/api/v1/operators", &operator));
        }
        std::thread::sleep(Duration::from_millis(300));
        scattered() > 0
    });

    // This scheduler's transfers list several candidate stores.
    let store = stock.cluster.nodes[0].store_id;
    let evict = json!({ "name": "evict-leader-scheduler", "store_id": store });
    stock.cluster.send("POST", "/pd/api/v1/schedulers", &evict).expect("a scheduler");
    wait_for("no leader on the store", || !stock.cluster.regions().iter().any(|region| is_led_by(region, store)));
    let remove = format!("/pd/api/v1/schedulers/evict-leader-scheduler-{store}");
    stock.cluster.send("DELETE", &remove, &Value::Null).expect("the scheduler is removed");
    let id = stock.first_key_region();
    let back = json!({ "name": "transfer-leader", "region_id": id, "to_store_id": store });
    stock.run_operator(id, &back, |region| is_led_by(region, store));
    check(&stock, 200, 1);
    let failed: Vec<String> = stock
        .records()
        .into_iter()
        .filter(|record| record.starts_with("admin-") && !record.contains(" finished"))
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Adds random leader transfers, peer removals, splits and scatters until `done`. Returns how many PD accepted.
fn add_random_operators(cluster: &Cluster, done: &AtomicBool) -> u64 {
    let mut prng = Prng::new(11);
    let mut accepted = 0;
    while !done.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(50));
        let regions = cluster.regions();
        let Some(region) = regions.get(prng.below(regions.len().max(1) as u64) as usize) else { continue };
        let id = &region["id"];
        let leader = region["leader"]["store_id"].as_u64();
        let follower = peers(region).iter().filter_map(|peer| peer["store_id"].as_u64()).find(|s| Some(*s) != leader);
        let Some(store) = follower else { continue };
        let operator = match prng.below(6) {
            0 | 1 if peers(region).len() == 3 => json!({ "name": "remove-peer", "region_id": id, "store_id": store }),
            // PD waits a minute for a split of a region that is too small to split.
            2 if region["approximate_keys"].as_u64() > Some(4) => {
                json!({ "name": "split-region", "region_id": id, "policy": "scan" })
            }
            3 => json!({ "name": "scatter-region", "region_id": id }),
            _ => json!({ "name": "transfer-leader", "region_id": id, "to_store_id": store }),
        };
        accepted += u64::from(cluster.add_operator(&operator));
    }
    accepted
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn raw_api_works_while_operators_and_schedulers_run() {
    let stock = StockCluster::start(SMALL);
    let (cluster, done) = (&stock.cluster, AtomicBool::new(false));
    let accepted = std::thread::scope(|scope| {
        let operator_thread = scope.spawn(|| add_random_operators(cluster, &done));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            block_on(exercise_api(&cluster.pd, KEYS, || cluster.regions().len() as u64));
        }));
        done.store(true, Ordering::Relaxed);
        let accepted = operator_thread.join().expect("the operator thread");
        if let Err(panic) = result {
            std::panic::resume_unwind(panic);
        }
        accepted
    });
    println!("{accepted} operators, {} regions", cluster.regions().len());
    assert!(accepted > 10, "only {accepted} operators were accepted");
    cluster.wait_for_replicas(3);
    let leaders = |store: u64| cluster.regions().iter().filter(|region| is_led_by(region, store)).count();
    wait_for("leaders everywhere", || cluster.nodes.iter().all(|node| leaders(node.store_id) > 0));
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn cluster_survives_restarts_and_node_replacement() {
    let mut stock = StockCluster::start(SMALL);
    fill(&stock, 300, 1);
    stock.allowed_outage = OUTAGE_MAX;
    wait_for("regions", || stock.cluster.regions().len() > 10);
    stock.cluster.wait_for_replicas(3);

    stock.cluster.stop(0);
    check(&stock, 300, 1);
    stock.cluster.launch(0);
    stock.cluster.kill(1);
    fill(&stock, 300, 2);
    stock.cluster.launch(1);
    stock.cluster.wait_for_replicas(3);
    check(&stock, 300, 2);

    // PD persists regions but not their leaders, so the nodes must report them again.
    stock.pd.kill();
    std::thread::sleep(Duration::from_secs(1));
    stock.pd.launch();
    wait_for("leaders of all regions", || {
        let regions = stock.cluster.regions();
        !regions.is_empty()
            && regions.iter().all(|region| region["leader"]["store_id"].as_u64().is_some_and(|id| id > 0))
    });
    fill(&stock, 300, 3);
    check(&stock, 300, 3);

    // Add a fourth node and drain the first.
    let drained = stock.cluster.nodes[0].store_id;
    let data_dir = stock.cluster.dir().join("node-3");
    stock.cluster.add(data_dir, "127.0.0.1:0");
    stock.lift_limits();
    stock.cluster.send("DELETE", &format!("/pd/api/v1/store/{drained}"), &Value::Null).expect("a drained store");
    wait_for("an empty store", || {
        let listed = stock.cluster.regions();
        let state = stock.cluster.get(&format!("/pd/api/v1/store/{drained}"))["store"]["state_name"].clone();
        state == "Tombstone" && listed.iter().all(|region| role(region, drained).is_none())
    });
    stock.cluster.wait_for_replicas(3);
    check(&stock, 300, 3);
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn pd_shows_the_reported_statistics() {
    let stock = StockCluster::start(SMALL);
    fill(&stock, 300, 1);
    let cluster = &stock.cluster;
    wait_for("regions", || cluster.regions().len() > 10);
    cluster.wait_for_replicas(3);
    wait_for("the store heartbeats", || {
        let regions = cluster.regions().len() as u64;
        let list = cluster.get("/pd/api/v1/stores");
        let stores = list["stores"].as_array().map_or(&[][..], Vec::as_slice);
        let leaders: u64 = stores.iter().filter_map(|store| store["status"]["leader_count"].as_u64()).sum();
        stores.len() == 3
            && leaders == regions
            && stores.iter().all(|store| {
                let status = &store["status"];
                store["store"]["state_name"] == "Up"
                    && store["store"]["version"] == "8.5.0"
                    && status["region_count"].as_u64() == Some(regions)
                    && status["capacity"].as_str().is_some_and(|size| size.ends_with("iB") && !size.starts_with('0'))
                    && status["available"].as_str().is_some_and(|size| size.ends_with("iB") && !size.starts_with('0'))
                    && status["used_size"].as_str().is_some_and(|size| !size.starts_with('0'))
                    && status["start_ts"].is_string()
                    && status["uptime"].is_string()
            })
    });
    let keys = |region: &Value| region["approximate_keys"].as_u64().unwrap_or(0);
    wait_for("sizes of regions", || {
        let regions = cluster.regions();
        regions.iter().map(keys).sum::<u64>() >= 150
            && regions.iter().all(|region| region["approximate_size"].as_u64() > Some(0))
    });
    let written = |region: &Value| region["written_keys"].as_u64().unwrap_or(0);
    fill(&stock, 300, 2);
    wait_for("traffic", || cluster.regions().iter().any(|region| written(region) > 0));
    let reads = || cluster.get("/pd/api/v1/hotspot/stores")["bytes-read-rate"].clone();
    wait_for("reads of every store", || {
        check(&stock, 300, 2);
        reads()
            .as_object()
            .is_some_and(|rates| rates.len() == 3 && rates.values().all(|rate| rate.as_f64() > Some(0.0)))
    });
    let stats = cluster.get("/pd/api/v1/stats/region?start_key=&end_key=");
    assert_eq!(stats["count"].as_u64(), Some(cluster.regions().len() as u64), "{stats:#}");
    for check in ["miss-peer", "extra-peer", "down-peer", "pending-peer", "offline-peer", "learner-peer"] {
        wait_for(check, || cluster.get(&format!("/pd/api/v1/regions/check/{check}"))["count"] == 0);
    }
    // PD needs the status address to fetch a node's split sizes.
    let status = cluster.nodes[0].status.as_str();
    assert!(cluster.get("/pd/api/v1/stores").to_string().contains(status));

    let list = stock.cluster.ctl(&["store", "list"]);
    assert!(cluster.nodes.iter().all(|node| list.contains(&node.address)), "{list}");
    assert_eq!(stock.cluster.ctl(&["stores"]).lines().count(), 1 + 3);
    assert!(stock.cluster.ctl(&["regions"]).lines().count() > 10);
    assert!(stock.cluster.ctl(&["member"]).contains("leads"));
    assert!(stock.cluster.ctl(&["scheduler", "list"]).contains("balance-region-scheduler"));
    assert!(stock.cluster.ctl(&["config", "show", "replication"]).contains("max-replicas"));
    stock.cluster.ctl(&["operator", "list"]);
    stock.cluster.ctl(&["put", "by-ctl", "here"]);
    assert_eq!(stock.cluster.ctl(&["get", "by-ctl"]).trim(), "here");
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn merges_are_executed() {
    let stock = StockCluster::start(FAST_HEARTBEATS);
    fill(&stock, 200, 1);
    let source = stock.first_key_region();
    stock.add_operator(&json!({ "name": "split-region", "region_id": source, "policy": "scan" }));
    wait_for("one more region", || stock.cluster.regions().len() == INITIAL_REGIONS + 1);
    stock.cluster.wait_for_replicas(3);
    // Merge the two halves.
    let (source, end) = (stock.first_key_region(), stock.region(stock.first_key_region())["end_key"].clone());
    let target = stock.cluster.regions().into_iter().find(|region| region["start_key"] == end).expect("a neighbour");
    let merge = json!({ "name": "merge-region", "source_region_id": source, "target_region_id": target["id"] });
    stock.add_operator(&merge);
    wait_for("one region less", || stock.cluster.regions().len() == INITIAL_REGIONS);
    stock.cluster.wait_for_replicas(3);
    check(&stock, 200, 1);
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn safe_point_advanced_by_nodes_is_visible_to_clients() {
    let stock = StockCluster::start(&format!("{FAST_HEARTBEATS}[basalt]\ngc-life-time = \"3s\"\n"));
    // client-go reads `/tidb/store/gcworker/saved_safe_point`. etcd's HTTP API takes the key in base64.
    let request = http::post("/v3/kv/range", &json!({ "key": "L3RpZGIvc3RvcmUvZ2N3b3JrZXIvc2F2ZWRfc2FmZV9wb2ludA==" }));
    let saved = || {
        let response = http::send(&stock.pd.address, None, &request).expect_ok("the saved safe point");
        serde_json::from_str::<Value>(&response).expect("JSON")["kvs"][0]["value"].clone()
    };
    wait_for("a safe point", || saved().is_string());
    let first = saved();
    wait_for("a later one", || saved() != first);
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn unsafe_recovery_plans_are_executed() {
    let mut stock = StockCluster::start(FAST_HEARTBEATS);
    crate::unsafe_recovery::lose_two_of_three_nodes(&mut stock.cluster);
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn a_hold_on_gc_acts_alike_on_both_pds() {
    let (stock, options) = (StockCluster::start(""), ClusterOptions { certificates: None, ..Default::default() });
    let own = Cluster::start(options);
    for address in [stock.cluster.pd.clone(), own.pd.clone()] {
        executor::run_one(executor::IoChoice::Epoll, async move || {
            let pd = pd_client::PdClient::connect(&[address], Default::default()).await.expect("PD serves");
            let (ttl, ts) = (Duration::from_secs(600), pd.timestamps(1).await.expect("a timestamp") - 100);
            let scopes = pd_client::GcScopes::of(&pd, &[Default::default()], false).await.expect("the scopes");
            let hold = pd_client::GcHold::new("test".into(), scopes);
            assert_eq!(hold.renew(&pd, ts, ttl).await, Ok(Ok(())));
            assert_eq!(pd.advance_txn_safe_point(None, ts + 10).await, Ok(ts));
            assert_eq!(hold.release(&pd).await, Ok(()));
            assert_eq!(pd.advance_txn_safe_point(None, ts + 10).await, Ok(ts + 10));
            assert_eq!(hold.renew(&pd, ts, ttl).await, Ok(Err(pd_client::GcPassed { ts, safe_point: ts + 10 })));
            std::io::Result::Ok(())
        })
        .expect("the executor runs");
    }
}
