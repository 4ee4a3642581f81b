//! client-go's raw and transactional APIs against Basalt's PD and the stock PD, during leader transfers and splits.
//! Also compares the REST APIs of the two PDs. These tests are ignored by default; `make interop` builds
//! `tests/interop/client-go` and runs them.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::common::FAST_HEARTBEATS;
use basalt_wire::certificates::Authority;
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::json_shape::differences;
use basalt_wire::pd_cluster::PdCluster;
use basalt_wire::process::{binary, wait_for};
use basalt_wire::stock_pd::StockPd;
use base::Prng;
use serde_json::{Value, json};

/// A program in `tests/interop/client-go`, and its arguments after PD's address.
type Program = (&'static str, &'static [&'static str]);

const RAW: Program = ("rawkv", &["3"]);
const TRANSACTIONS: Program = ("txnkv", &[]);
/// The same with a newer client, which uses PD RPCs that the pinned stock PD lacks.
const NEWEST_TRANSACTIONS: Program = ("newest/txnkv", &[]);
/// Resource groups in keyspaces, which only the PD client of this version has.
const RESOURCE_GROUPS: Program = ("newest/groups", &[]);
/// The newest available client-go and PD client.
const SHARED_LOCKS: Program = ("current", &["shared-locks"]);
const KEYSPACES: Program = ("current", &["keyspaces"]);
/// PD's HTTP client.
const HTTP: Program = ("pdhttp", &[]);
const NEWEST_HTTP: Program = ("newest/pdhttp", &[]);

/// The paths that `pd-ctl`'s read-only commands use. Omits those that Basalt lacks: `config show all` (etcd's
/// settings), `service-middleware`, `store limit-scene`, the hot region scheduler, resource groups, keyspace
/// groups and PD microservices.
const PD_CTL_PATHS: &[&str] = &[
    "v1/cluster",
    "v1/cluster/status",
    "v1/config/cluster-version",
    "v1/config/label-property",
    "v1/config/pd-server",
    "v1/config/placement-rule",
    "v1/config/placement-rule/pd",
    "v1/config/region-label/rules",
    "v1/config/replicate",
    "v1/config/replication-mode",
    "v1/config/rule/pd/default",
    "v1/config/rule_group/pd",
    "v1/config/rule_groups",
    "v1/config/rules",
    "v1/config/rules/group/pd",
    "v1/config/rules/region/REGION",
    "v1/config/rules/region/REGION/detail",
    "v1/config/schedule",
    "v1/gc/safepoint",
    "v1/health",
    "v1/hotspot/buckets",
    "v1/hotspot/regions/read",
    "v1/hotspot/regions/write",
    "v1/hotspot/stores",
    "v1/labels",
    "v1/labels/stores?name=zone&value=a",
    "v1/leader",
    "v1/members",
    "v1/min-resolved-ts",
    "v1/min-resolved-ts?scope=cluster",
    "v1/operators",
    "v1/region/id/0",
    "v1/region/id/REGION",
    "v1/region/id/REGION/labels",
    "v1/region/key/a",
    "v1/regions",
    "v1/regions/check/down-peer",
    "v1/regions/check/empty-region",
    "v1/regions/check/extra-peer",
    "v1/regions/check/hist-keys?bound=10000",
    "v1/regions/check/hist-size?bound=10",
    "v1/regions/check/learner-peer",
    "v1/regions/check/miss-peer",
    "v1/regions/check/offline-peer",
    "v1/regions/check/oversized-region",
    "v1/regions/check/pending-peer",
    "v1/regions/check/undersized-region",
    "v1/regions/confver",
    "v1/regions/count",
    "v1/regions/cpu",
    "v1/regions/key?key=a&end_key=b&limit=5",
    "v1/regions/keys",
    "v1/regions/keyspace/id/0",
    "v1/regions/range-holes",
    "v1/regions/readflow?limit=5",
    "v1/regions/replicated?startKey=&endKey=",
    "v1/regions/sibling/REGION",
    "v1/regions/size",
    "v1/regions/store/STORE?type=leader",
    "v1/regions/version",
    "v1/regions/writeflow",
    "v1/replication_mode/status",
    "v1/scheduler-config/balance-leader-scheduler/list",
    "v1/scheduler-config/evict-leader-scheduler/list",
    "v1/schedulers",
    "v1/schedulers/diagnostic/balance-leader-scheduler",
    "v1/schedulers?status=paused",
    "v1/stats/region?start_key=&end_key=",
    "v1/status",
    "v1/store/STORE",
    "v1/stores",
    "v1/stores/check?state=up",
    "v1/stores/limit",
    "v1/version",
    "v1/admin/unsafe/remove-failed-stores/show",
    "v2/keyspaces",
    "v2/keyspaces/DEFAULT",
];

fn start((name, args): Program, pd: &str) -> Child {
    let programs = std::env::var("BASALT_CLIENT_GO").expect("BASALT_CLIENT_GO must be set; run `make interop`");
    // The parent-death signal kills the program however the test exits.
    Command::new("setpriv")
        .args(["--pdeathsig", "KILL", &format!("{programs}/{name}"), pd])
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("the program starts")
}

/// Runs a program and transfers leaders until it exits, which takes at most four minutes.
fn run_with_leader_transfers(program: Program, cluster: &Cluster) {
    let mut child = start(program, &cluster.pd);
    let mut prng = Prng::new(5);
    let mut transfers = 0;
    while child.try_wait().expect("the program's state").is_none() {
        std::thread::sleep(Duration::from_millis(50));
        let regions = cluster.regions();
        let Some(region) = regions.get(prng.below(regions.len().max(1) as u64) as usize) else { continue };
        let peers = region["peers"].as_array().map_or(&[][..], Vec::as_slice);
        let Some(peer) = peers.get(prng.below(peers.len().max(1) as u64) as usize) else { continue };
        let operator = json!({ "name": "transfer-leader", "region_id": region["id"], "to_store_id": peer["store_id"] });
        transfers += u32::from(peer["store_id"] != region["leader"]["store_id"] && cluster.add_operator(&operator));
    }
    let exit_status = child.wait().expect("the process has exited");
    println!("{transfers} transfers, {} regions", cluster.regions().len());
    assert!(exit_status.success(), "the program failed; see its output: {exit_status}");
    assert!(transfers > 5, "only {transfers} transfers were accepted");
    assert!(cluster.regions().len() > 10, "{} regions", cluster.regions().len());
}

/// Runs a program against an undisturbed cluster.
fn run_undisturbed(program: Program, cluster: &Cluster) {
    let exit_status = start(program, &cluster.pd).wait().expect("the process exits");
    assert!(exit_status.success(), "the program failed; see its output: {exit_status}");
}

/// Frequent heartbeats and GC polls, and regions of 10 to 20 of `program`'s keys. Raw data splits by size only.
fn config_for(program: Program) -> String {
    let by_size = |pair_bytes: u32| {
        let (max, split) = (20 * pair_bytes, 10 * pair_bytes);
        (format!("region-max-size = {max}\nregion-split-size = {split}"), 2 * pair_bytes)
    };
    let (limits, check_bytes) = match program {
        RAW => by_size(20),
        HTTP | NEWEST_HTTP => by_size(16),
        _ => ("region-max-keys = 20\nregion-split-keys = 10".into(), 256),
    };
    format!(
        "[coprocessor]\n{limits}\n[raftstore]\nregion-split-check-diff = {check_bytes}\n{FAST_HEARTBEATS}\
         [basalt]\ngc-poll-interval = \"500ms\"\n"
    )
}

fn run_with_basalt_pd(program: Program, cores: usize) {
    run_with_leader_transfers(program, &Cluster::replicated(3, cores, &config_for(program)));
}

/// Starts nodes under the stock PD.
fn stock(nodes: usize, cores: usize, program: Program) -> (StockPd, Cluster) {
    let pd = StockPd::start();
    let under = Some(pd.address.clone());
    let cluster = Cluster::start(ClusterOptions {
        nodes,
        cores,
        external_pd: under,
        certificates: None,
        config: config_for(program),
        ..ClusterOptions::default()
    });
    (pd, cluster)
}

fn run_with_stock_pd(program: Program, cores: usize) {
    let (_pd, cluster) = stock(3, cores, program);
    cluster.wait_for_replicas(3);
    run_with_leader_transfers(program, &cluster);
}

#[test]
#[ignore = "needs Go: make interop"]
fn etcd_client_works_with_every_pd_member() {
    let programs = std::env::var("BASALT_CLIENT_GO").expect("BASALT_CLIENT_GO must be set; run `make interop`");
    let (dir, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("authority"));
    let files = authority.write(dir.path(), &authority.sign("node", false), &[]);
    for tls in [Vec::new(), vec![files.ca, files.cert, files.key]] {
        let data = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(format!("{programs}/etcd"));
        let exit_status = command.arg(binary()).arg(data.path()).args(tls).status().expect("the program starts");
        assert!(exit_status.success(), "the program failed; see its output: {exit_status}");
    }
}

#[test]
#[ignore = "needs Go: make interop"]
fn raw_api_works_with_basalt_pd() {
    run_with_basalt_pd(RAW, 1);
}

#[test]
#[ignore = "needs Go: make interop"]
fn raw_api_works_with_stock_pd() {
    run_with_stock_pd(RAW, 1);
}

#[test]
#[ignore = "needs Go: make interop"]
fn transactions_work_with_basalt_pd() {
    run_with_basalt_pd(TRANSACTIONS, 2);
}

#[test]
#[ignore = "needs Go: make interop"]
fn newest_client_transactions_work_with_basalt_pd() {
    run_with_basalt_pd(NEWEST_TRANSACTIONS, 2);
}

#[test]
#[ignore = "needs Go: make interop"]
fn current_client_takes_shared_locks() {
    run_undisturbed(SHARED_LOCKS, &Cluster::replicated(3, 1, &config_for(SHARED_LOCKS)));
}

/// Starts one node with API V2.
fn with_keyspaces(external_pd: Option<String>) -> Cluster {
    let config = format!("[storage]\napi-version = 2\n[raftstore]\n{FAST_HEARTBEATS}");
    Cluster::start(ClusterOptions { nodes: 1, external_pd, config, ..ClusterOptions::default() })
}

#[test]
#[ignore = "needs Go: make interop"]
fn current_client_works_in_keyspaces_and_with_pd_followers() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut members = PdCluster::new(dir.path(), 3);
    members.start_initial_members();
    run_undisturbed(KEYSPACES, &with_keyspaces(Some(members.addresses[members.leader()].clone())));
}

#[test]
#[ignore = "needs Go: make interop"]
fn controllers_follow_the_resource_groups_of_their_keyspaces() {
    run_undisturbed(RESOURCE_GROUPS, &with_keyspaces(None));
}

#[test]
#[ignore = "needs Go: make interop"]
fn transactions_work_with_stock_pd() {
    run_with_stock_pd(TRANSACTIONS, 2);
}

#[test]
#[ignore = "needs Go: make interop"]
fn http_client_works_with_basalt_pd() {
    run_undisturbed(HTTP, &Cluster::replicated(3, 1, &config_for(HTTP)));
}

#[test]
#[ignore = "needs Go: make interop"]
fn newest_http_client_works_with_basalt_pd() {
    run_undisturbed(NEWEST_HTTP, &Cluster::replicated(3, 1, &config_for(NEWEST_HTTP)));
}

#[test]
#[ignore = "needs Go: make interop"]
fn http_client_works_with_stock_pd() {
    let (_pd, cluster) = stock(3, 1, HTTP);
    cluster.wait_for_replicas(3);
    run_undisturbed(HTTP, &cluster);
}

/// Adds a label and a scheduler, so that optional fields appear in responses. Returns a store id and a region id.
fn prepare(cluster: &Cluster) -> (String, String) {
    let store = cluster.nodes[0].store_id;
    cluster.post(&format!("/pd/api/v1/store/{store}/label"), &json!({ "zone": "a" }));
    cluster.post("/pd/api/v1/schedulers", &json!({ "name": "evict-leader-scheduler", "store_id": store }));
    let is_reported = |region: &Value| region["leader"]["id"].is_u64() && region["approximate_size"] != 0;
    wait_for("the first heartbeats and the schedulers", || {
        let regions = cluster.regions();
        let status = cluster.get(&format!("/pd/api/v1/store/{store}"))["status"].clone();
        let runs = cluster.get("/pd/api/v1/schedulers").to_string().contains("balance-leader-scheduler");
        !regions.is_empty() && regions.iter().all(is_reported) && status["uptime"].is_string() && runs
    });
    (store.to_string(), cluster.regions()[0]["id"].to_string())
}

#[test]
#[ignore = "needs the stock PD: make interop"]
fn rest_responses_have_the_stock_pds_fields() {
    let (_pd, theirs) = stock(1, 1, HTTP);
    let ours = Cluster::start(ClusterOptions {
        nodes: 1,
        certificates: None,
        config: config_for(HTTP),
        ..ClusterOptions::default()
    });
    let clusters = [&theirs, &ours].map(|cluster| (cluster, prepare(cluster)));
    let mut found = Vec::new();
    for path in PD_CTL_PATHS {
        let [theirs, ours] = clusters.each_ref().map(|(cluster, (store, region))| {
            cluster.get(&format!("/pd/api/{}", path.replace("STORE", store).replace("REGION", region)))
        });
        found.extend(differences(&theirs, &ours).into_iter().map(|difference| format!("{path}: {difference}")));
    }
    assert!(found.is_empty(), "{found:#?}");
}
