//! Measures three PD members that get the heartbeats of many regions: timestamp latency, elections and failover.

use std::mem::DropGuard;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use basalt_wire::http;
use basalt_wire::pd_cluster::PdCluster;
use basalt_wire::process::log_of;
use prost::Message as _;
use proto::{metapb, pdpb};
use tokio::runtime::Runtime;

use crate::common::rpc::{Call, Rpc};

const STORES: u64 = 100;
/// A store reports this many regions in a row.
const BURST: u64 = 16;
/// Each region reports once in this time, as active regions do by default.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const STORE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

fn region(number: u64, count: u64) -> metapb::Region {
    let key = |number: u64| base::codec::memcomparable(&[&b"t\x80\0\0\0\0\0\0p_r"[..], &number.to_be_bytes()].concat());
    let bound = |number: u64| if number.is_multiple_of(count) { Vec::new() } else { key(number) }.into();
    let id = 1000 + 4 * number;
    let peer =
        |at| metapb::Peer { id: id + 1 + at, store_id: 1 + (number / BURST + at) % STORES, ..Default::default() };
    let (region_epoch, peers) = (Some(metapb::RegionEpoch { conf_ver: 3, version: 2 }), (0..3).map(peer).collect());
    metapb::Region {
        id,
        start_key: bound(number),
        end_key: bound(number + 1),
        region_epoch,
        peers,
        ..Default::default()
    }
}

/// A connection to one member.
struct Member {
    rpc: Rpc,
    header: Option<pdpb::RequestHeader>,
}

impl Member {
    async fn connect(address: &str) -> Member {
        let rpc = Rpc::connect(address.parse().expect("an address")).await;
        let members: pdpb::GetMembersResponse = rpc.pd("GetMembers", &pdpb::GetMembersRequest::default()).await;
        let cluster_id = members.header.expect("a header").cluster_id;
        Member { rpc, header: Some(pdpb::RequestHeader { cluster_id, ..Default::default() }) }
    }

    async fn bootstrap(&self) {
        for id in 1..=STORES {
            let (address, header) = (test_support::reserve_address().to_string(), self.header);
            let store = Some(metapb::Store { id, address, version: "8.5.0".into(), ..Default::default() });
            let header = if id == 1 {
                let mut first = region(0, 1);
                first.region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 1 });
                first.peers.truncate(1);
                let request = pdpb::BootstrapRequest { header, store, region: Some(first) };
                self.rpc.pd::<pdpb::BootstrapResponse>("Bootstrap", &request).await.header
            } else {
                self.rpc.pd::<pdpb::PutStoreResponse>("PutStore", &pdpb::PutStoreRequest { header, store }).await.header
            };
            assert_eq!(header.expect("a header").error, None);
        }
    }

    /// Sends the heartbeats of all stores and regions, evenly spread, until the task is cancelled.
    async fn report(self, address: &str, count: u64, sent: Arc<AtomicU64>) {
        let (started, mut streams, mut stores_sent) = (Instant::now(), Vec::new(), 0);
        for _ in 0..STORES {
            streams.push(Member::connect(address).await.rpc.open("/pdpb.PD/RegionHeartbeat", &[]).await);
        }
        let due = |count: u64, interval| (started.elapsed().div_duration_f64(interval) * count as f64) as u64;
        loop {
            let next = due(count, HEARTBEAT_INTERVAL);
            for number in (sent.swap(next, Ordering::Relaxed)..next).map(|number| number % count) {
                let region = region(number, count);
                let request = pdpb::RegionHeartbeatRequest {
                    header: self.header,
                    leader: Some(region.peers[0]),
                    region: Some(region),
                    approximate_size: 256 << 20,
                    approximate_keys: 1_000_000,
                    bytes_written: next % 100_000,
                    term: 6,
                    ..Default::default()
                };
                streams[(number / BURST % STORES) as usize].send(&request.encode_to_vec(), false);
            }
            if stores_sent < due(STORES, STORE_HEARTBEAT_INTERVAL) {
                let store_id = 1 + stores_sent % STORES;
                let stats =
                    Some(pdpb::StoreStats { store_id, capacity: 8 << 40, available: 4 << 40, ..Default::default() });
                let request = pdpb::StoreHeartbeatRequest { header: self.header, stats, ..Default::default() };
                self.rpc.pd::<pdpb::StoreHeartbeatResponse>("StoreHeartbeat", &request).await;
                stores_sent += 1;
            }
            tokio::time::sleep(Duration::from_micros(500)).await;
        }
    }

    async fn gets_timestamp(&self, call: &mut Call) -> bool {
        call.send(&pdpb::TsoRequest { header: self.header, count: 1, ..Default::default() }.encode_to_vec(), false);
        call.next().await.is_some()
    }

    async fn latency(&self, is_done: impl Fn() -> bool) -> String {
        let (mut call, mut latencies) = (self.rpc.open("/pdpb.PD/Tso", &[]).await, Vec::new());
        while latencies.is_empty() || !is_done() {
            let started = Instant::now();
            assert!(self.gets_timestamp(&mut call).await, "the leader has changed");
            latencies.push(started.elapsed());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        latencies.sort_unstable();
        let [p50, p99, longest] = [50, 99, 100].map(|percent| latencies[(latencies.len() - 1) * percent / 100]);
        format!("p50 {p50:.1?}, p99 {p99:.1?}, longest {longest:.1?}")
    }

    /// Measures the `empty` PD at the same time, so that both compete with the reporter for the machine.
    async fn print_latency(&self, empty: &Member, what: &str, is_done: impl Fn() -> bool) {
        let started = Instant::now();
        let (own, other) = tokio::join!(self.latency(&is_done), empty.latency(&is_done));
        println!("timestamps, {what} ({:.1?}): {own}; of an empty PD: {other}", started.elapsed());
    }

    async fn scan_all(self, count: u64) {
        let request = pdpb::ScanRegionsRequest { header: self.header, ..Default::default() };
        assert_eq!(self.rpc.pd::<pdpb::ScanRegionsResponse>("ScanRegions", &request).await.regions.len() as u64, count);
    }
}

/// With a runtime of its own, the reporter's bursts do not delay the timestamps in this process.
fn start_reporter(address: String, count: u64, sent: Arc<AtomicU64>) -> impl Deref<Target = Runtime> {
    let reporter = Runtime::new().expect("a runtime");
    reporter.spawn(async move { Member::connect(&address).await.report(&address, count, sent).await });
    DropGuard::new(reporter, Runtime::shutdown_background)
}

fn heartbeats_handled(address: &str) -> u64 {
    http::metric(&http::send(address, None, &http::get("/metrics")).expect_ok("metrics"), "pd_region_heartbeats_total")
}

fn after(duration: Duration) -> impl Fn() -> bool {
    let end = Instant::now() + duration;
    move || Instant::now() >= end
}

async fn measure(cluster: &mut PdCluster, empty: &PdCluster, count: u64) {
    let empty = &Member::connect(&empty.addresses[empty.leader()]).await;
    let index = cluster.leader();
    let (leader, address) = (Member::connect(&cluster.addresses[index]).await, cluster.addresses[index].clone());
    leader.bootstrap().await;
    leader.print_latency(empty, "no regions", after(HEARTBEAT_INTERVAL / 3)).await;
    let sent = Arc::<AtomicU64>::default();
    let reporter = start_reporter(address, count, sent.clone());
    leader.print_latency(empty, "while the regions are new", after(HEARTBEAT_INTERVAL * 5 / 4)).await;
    for _ in 0..12 {
        let backlog = sent.load(Ordering::Relaxed).saturating_sub(heartbeats_handled(&cluster.addresses[index]));
        if backlog <= count / 100 {
            break;
        }
        leader.print_latency(empty, &format!("{backlog} heartbeats behind"), after(HEARTBEAT_INTERVAL / 6)).await;
    }
    leader.print_latency(empty, "afterwards", after(HEARTBEAT_INTERVAL)).await;
    println!(
        "{} of {} heartbeats handled",
        heartbeats_handled(&cluster.addresses[index]),
        sent.load(Ordering::Relaxed)
    );
    for path in ["/pd/api/v1/hotspot/regions/write", "/pd/api/v1/regions"] {
        let address = cluster.addresses[index].clone();
        let list = reporter.spawn_blocking(move || drop(http::send(&address, None, &http::get(path)).expect_ok(path)));
        leader.print_latency(empty, path, || list.is_finished()).await;
        list.await.expect("a list");
    }
    let address = cluster.addresses[index].clone();
    let scan = reporter.spawn(async move { Member::connect(&address).await.scan_all(count).await });
    leader.print_latency(empty, "ScanRegions", || scan.is_finished()).await;
    scan.await.expect("a scan");
    drop(reporter);
    let request = pdpb::GetRegionByIdRequest {
        header: leader.header,
        region_id: region(count - 1, count).id,
        ..Default::default()
    };
    assert!(leader.rpc.pd::<pdpb::GetRegionResponse>("GetRegionByID", &request).await.region.is_some());
    let terms: usize = (0..3).map(|at| log_of(&cluster.data_dir(at)).matches("became the PD leader").count()).sum();
    println!("{} elections after the first", terms - 1);
    let killed = Instant::now();
    cluster.running[index] = None;
    let successor = Member::connect(&cluster.addresses[cluster.leader()]).await;
    assert!(successor.gets_timestamp(&mut successor.rpc.open("/pdpb.PD/Tso", &[]).await).await);
    println!("first timestamp after the leader is killed: {:.2?}", killed.elapsed());
    let _reporter = start_reporter(cluster.addresses[cluster.leader()].clone(), count, Arc::default());
    successor.print_latency(empty, "at the new leader", after(HEARTBEAT_INTERVAL)).await;
}

pub(crate) fn run(count: u32) {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [mut cluster, mut empty] = dirs.each_ref().map(|dir| PdCluster::new(dir.path(), 3));
    cluster.start_initial_members();
    empty.start_initial_members();
    crate::common::block_on(measure(&mut cluster, &empty, count.into()));
}
