//! The region heartbeat stream between a node and PD: reports after a PD restart, and PD's operators. The periodic
//! heartbeat interval is an hour, so only event-driven heartbeats can satisfy these tests.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use basalt_tests::client::{CallResult, Client};
use basalt_tests::sim::start_fault_free_node;
use bytes::Bytes;
use executor::io::{AsyncReadExt as _, AsyncWriteExt as _};
use executor::sim::{Sim, SimConfig, SimNode};
use proto::pdpb;
use proto::rpc::CallContext;
use server::{DEFAULT_MAILBOX_CAPACITY, NodeConfig};
use shard::{ApiMode, ShardConfig};

pub(super) const PD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 2379);
pub(super) const NODE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2)), 20160);
const STATUS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2)), 20180);
pub(super) const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
const HOUR: Duration = Duration::from_secs(3600);
/// The limit for each step in virtual time, far below the heartbeat interval.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster of one node, and a machine for clients.
pub(super) struct Fixture {
    pub(super) sim: Sim,
    pub(super) pd: SimNode,
    pub(super) node: SimNode,
    pub(super) client: SimNode,
}

impl Fixture {
    fn new(seed: u64, cores: usize) -> Fixture {
        let sim = Sim::new(seed, SimConfig::default());
        let pd = sim.add_node("pd", PD.ip());
        let node = sim.add_node("node", NODE.ip());
        let client = sim.add_node("client", CLIENT);
        start_fault_free_node(&sim, node, config(cores));
        let fixture = Fixture { sim, pd, node, client };
        fixture.start_pd();
        fixture
    }

    pub(super) fn start_pd(&self) {
        self.sim.start(self.pd, 1, |_| {
            Box::pin(async {
                let config = pd::PdConfig { listen: PD, data_dir: PathBuf::from("/pd"), ..Default::default() };
                pd::run(config).await.expect("PD runs until it is stopped");
            })
        });
    }

    pub(super) fn run<T: 'static>(&self, step: &str, future: impl Future<Output = T> + 'static) -> T {
        self.sim.block_on(self.client, future, TIMEOUT).unwrap_or_else(|| panic!("{step}: not within {TIMEOUT:?}"))
    }

    pub(super) fn write(&self, keys: std::ops::Range<u32>) {
        self.run("writing", async move {
            let client = Client::new(&PD.to_string());
            for number in keys {
                let value = Bytes::from(vec![b'x'; 100]);
                assert_eq!(client.put(&key(number), &value).await.result, CallResult::Done(()), "{number}");
            }
        });
    }

    fn split_at(&self, keys: &[u32]) -> Vec<RegionInfo> {
        let split_keys = keys.iter().map(|number| key(*number)).collect();
        self.run("splitting", async move {
            let (pd, header) = connect_pd().await;
            let request = pdpb::SplitRegionsRequest { header, split_keys, retry_limit: 5 };
            let response = pd.split_regions(cx(), &request).await.expect("a response");
            assert_eq!(response.finished_percentage, 100);
            regions().await
        })
    }

    /// Waits until each of `count` regions has a leader.
    fn wait_for_leaders(&self, count: usize) -> Vec<RegionInfo> {
        self.run("leaders", async move {
            loop {
                let found = regions().await;
                if found.len() == count && found.iter().all(|region| region.leader_store != 0) {
                    return found;
                }
                executor::sleep(Duration::from_millis(20)).await;
            }
        })
    }

    fn metrics(&self) -> String {
        self.run("metrics", http(STATUS, "GET", "/metrics", String::new()))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct RegionInfo {
    id: u64,
    start: Bytes,
    leader_store: u64,
}

fn key(number: u32) -> Bytes {
    format!("key-{number:04}").into()
}

pub(super) fn cx() -> CallContext {
    CallContext::with_deadline(executor::now() + Duration::from_secs(20))
}

pub(super) async fn connect_pd() -> (pdpb::PdClient<net::Channel>, Option<pdpb::RequestHeader>) {
    let pd = pdpb::PdClient::new(net::Channel::new(PD.to_string(), net::ChannelConfig::default()));
    loop {
        if let Ok(members) = pd.get_members(cx(), &pdpb::GetMembersRequest::default()).await {
            let cluster_id = members.header.map_or(0, |header| header.cluster_id);
            return (pd, Some(pdpb::RequestHeader { cluster_id, sender_id: 0 }));
        }
        executor::sleep(Duration::from_millis(20)).await;
    }
}

async fn regions() -> Vec<RegionInfo> {
    let (pd, header) = connect_pd().await;
    let request = pdpb::ScanRegionsRequest { header, ..Default::default() };
    let Ok(response) = pd.scan_regions(cx(), &request).await else { return Vec::new() };
    let infos = response.region_metas.into_iter().zip(response.leaders);
    infos
        .map(|(region, leader)| RegionInfo { id: region.id, start: region.start_key, leader_store: leader.store_id })
        .collect()
}

pub(super) async fn http(to: SocketAddr, method: &'static str, path: &'static str, body: String) -> String {
    let mut stream = executor::net::TcpStream::connect(to).await.expect("connects");
    let length = body.len();
    let request =
        format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.expect("writes");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.expect("reads");
    let response = String::from_utf8(response).expect("text");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    assert!(head.starts_with("HTTP/1.1 200"), "{response}");
    body.to_owned()
}

pub(super) fn config(cores: usize) -> NodeConfig {
    NodeConfig {
        listen: NODE,
        advertise: String::new(),
        status_listen: STATUS,
        advertise_status: String::new(),
        pd: vec![PD.to_string()],
        pd_options: Default::default(),
        join_only: false,
        data_dir: PathBuf::from("/node"),
        log_dir: Default::default(),
        disk: Default::default(),
        cores,
        mailbox_capacity: DEFAULT_MAILBOX_CAPACITY,
        api: ApiMode::V1,
        absent: Default::default(),
        labels: Vec::new(),
        shard: ShardConfig::default(),
        service: Default::default(),
        snapshots: Default::default(),
        log: raftlog::LogConfig {
            segment_bytes: 64 << 10,
            sync: Some(executor::LogSync::Fdatasync),
            ..Default::default()
        },
        server: net::ServerConfig::default(),
        region_heartbeat: HOUR,
        store_heartbeat: HOUR,
        source: None,
        memory_budget: Default::default(),
        balance: Default::default(),
        seed: 1,
    }
}

#[test]
fn new_cluster_reports_its_leader_immediately() {
    for seed in 1..=20 {
        let fixture = Fixture::new(seed, 1 + seed as usize % 3);
        let infos = fixture.wait_for_leaders(1);
        assert_eq!((infos[0].start.len(), infos[0].leader_store), (0, 1), "seed {seed}");
    }
}

#[test]
fn node_reports_again_after_pd_restarts() {
    for (seed, cores) in [(1, 1), (2, 2), (3, 4)] {
        let fixture = Fixture::new(seed, cores);
        fixture.wait_for_leaders(1);
        fixture.write(0..50);
        fixture.split_at(&[10, 20, 30, 40]);
        let before = fixture.wait_for_leaders(5);
        for power_failure in [false, true, false] {
            if power_failure {
                fixture.sim.kill(fixture.pd);
            } else {
                fixture.sim.kill_process(fixture.pd);
            }
            fixture.sim.run_for(Duration::from_secs(3));
            fixture.start_pd();
            assert_eq!(fixture.wait_for_leaders(5), before, "seed {seed}");
            // PD keeps store stats only in memory too.
            fixture.run("the store's heartbeat", async {
                let (pd, header) = connect_pd().await;
                loop {
                    let store = pd.get_store(cx(), &pdpb::GetStoreRequest { header, store_id: 1 }).await;
                    if store.is_ok_and(|store| store.stats.is_some_and(|stats| stats.region_count == 5)) {
                        return;
                    }
                    executor::sleep(Duration::from_millis(20)).await;
                }
            });
        }
        fixture.write(50..60);
    }
}

#[test]
fn region_splits_at_the_keys_pd_requests() {
    for (seed, cores) in [(5, 1), (6, 3)] {
        let fixture = Fixture::new(seed, cores);
        fixture.wait_for_leaders(1);
        fixture.write(0..30);
        let infos = fixture.split_at(&[10, 20]);
        let starts: Vec<Bytes> = infos.iter().map(|region| region.start.clone()).collect();
        assert_eq!(starts, [Bytes::new(), key(10), key(20)]);
        assert!(infos.iter().all(|region| region.leader_store == 1), "{infos:?}");
        fixture.write(0..30);
        let metrics = fixture.metrics();
        let count = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
        assert!(count("basalt_pd_orders_total{core=\"0\",kind=\"split_region\"}") >= Some(1), "{metrics}");
        assert_eq!(count("basalt_pd_orders_ignored_total{core=\"0\"}"), Some(0));
        assert!(count("basalt_pd_streams_total{core=\"0\"}") >= Some(1));
    }
}

#[test]
fn region_splits_in_half_when_pd_names_no_key() {
    for (seed, policy) in [(7, "scan"), (8, "approximate")] {
        let fixture = Fixture::new(seed, 2);
        let region_id = fixture.wait_for_leaders(1)[0].id;
        fixture.write(0..100);
        let operator = format!(r#"{{"name":"split-region","region_id":{region_id},"policy":"{policy}"}}"#);
        fixture.run("the operator", http(PD, "POST", "/pd/api/v1/operators", operator));
        let infos = fixture.wait_for_leaders(2);
        assert_eq!(infos[1].start, key(50), "{policy}");
        fixture.write(0..100);
    }
}

#[test]
fn region_with_one_key_is_not_split() {
    let fixture = Fixture::new(9, 1);
    let region_id = fixture.wait_for_leaders(1)[0].id;
    fixture.write(0..1);
    let operator = format!(r#"{{"name":"split-region","region_id":{region_id},"policy":"scan"}}"#);
    fixture.run("the operator", http(PD, "POST", "/pd/api/v1/operators", operator));
    fixture.sim.run_for(Duration::from_secs(5));
    assert_eq!(fixture.wait_for_leaders(1).len(), 1);
    // The operator that had no effect must not block the next one.
    fixture.write(1..9);
    let operator = format!(r#"{{"name":"split-region","region_id":{region_id},"policy":"scan"}}"#);
    fixture.run("the operator", http(PD, "POST", "/pd/api/v1/operators", operator));
    assert_eq!(fixture.wait_for_leaders(2)[1].start, key(4));
}

/// A new PD leader delays lookups of a region for up to 1.5 s, until the region's first heartbeat arrives. A starting
/// node looks up the first region before it sends any heartbeat, so PD must not delay that lookup.
#[test]
fn node_starting_with_pd_does_not_wait_for_its_own_heartbeat() {
    let fixture = Fixture::new(1, 1);
    fixture.wait_for_leaders(1);
    fixture.sim.kill(fixture.pd);
    fixture.sim.kill(fixture.node);
    let started = fixture.sim.now();
    fixture.start_pd();
    start_fault_free_node(&fixture.sim, fixture.node, config(1));
    fixture.wait_for_leaders(1);
    let took = fixture.sim.now().since(started);
    assert!(took < Duration::from_secs(1), "{took:?}");
}
