//! A hung or failed disk on the node with the most leaders must interrupt writes for less than two seconds. A paused
//! leader process, as under a debugger or on a suspended machine, must not serve stale reads when it resumes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::clients::{Clients, Route};
use crate::common::rpc::Rpc;
use crate::common::{block_on, bytes};
use basalt_wire::cluster::Cluster;
use basalt_wire::disk_faults::{DiskFault, FaultyCluster};
use basalt_wire::probe::quantiles;
use basalt_wire::steal_time::StealTime;
use proto::kvrpcpb::{self as kv, Context};
use proto::metapb::Peer;

#[test]
fn next_leader_decides_a_cas_in_a_stalled_leaders_log() {
    let faulty = FaultyCluster::start(DiskFault::Hang);
    block_on(async {
        let clients = Clients::connect(&faulty.cluster).await;
        let mut route = clients.put(COUNTER, b"0").await;
        // An idle log appends a seal after its last entry. Wait for that, so that the CAS is the write that hangs.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let stalled = faulty.cluster.nodes.iter().position(|node| node.store_id == route.leader.store_id);
        faulty.inject(stalled.expect("a node"));
        for _ in 0..500 {
            let request = kv::RawCasRequest {
                context: Some(route.context(route.leader)),
                key: bytes(COUNTER),
                previous_value: bytes("0"),
                value: bytes("1"),
                ..Default::default()
            };
            let response: kv::RawCasResponse = clients.store(route.leader).tikv("RawCompareAndSwap", &request).await;
            if response.region_error.is_none() {
                assert!(response.succeed, "{response:?}");
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            route = clients.route(COUNTER).await;
        }
        panic!("no leader accepted the CAS");
    });
}

/// Keeps a node paused (SIGSTOP) until dropped.
struct Paused<'a> {
    cluster: &'a Cluster,
    number: usize,
}

impl<'a> Paused<'a> {
    fn new(cluster: &'a Cluster, number: usize) -> Paused<'a> {
        cluster.signal("STOP", number);
        Paused { cluster, number }
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.cluster.signal("CONT", self.number);
    }
}

const COUNTER: &[u8] = b"counter";
/// Number of connections that read at the leader, and how long each waits before it sends another read.
const READERS: usize = 8;
const RESEND_DELAY: Duration = Duration::from_millis(50);

/// History of a key with increasing values. One task writes it, and any number read it.
#[derive(Default)]
struct Counter {
    sent: AtomicU64,
    /// The last acknowledged value.
    acked: AtomicU64,
}

impl Counter {
    fn next(&self) -> u64 {
        self.sent.fetch_add(1, Ordering::SeqCst) + 1
    }

    fn acked(&self) -> u64 {
        self.acked.load(Ordering::SeqCst)
    }

    /// Puts the next number at the current leader.
    async fn put(&self, clients: &Clients) -> Route {
        let next = self.next();
        let route = clients.put(COUNTER, next.to_string().as_bytes()).await;
        self.acked.store(next, Ordering::SeqCst);
        route
    }

    /// Puts the next number at `peer`, which may not be the leader. Returns whether it succeeded.
    async fn put_at(&self, clients: &Clients, route: &Route, peer: Peer) -> bool {
        let next = self.next();
        let context = Some(Context { replica_read: false, ..route.context(peer) });
        let (key, value) = (bytes(COUNTER), bytes(next.to_string()));
        let request = kv::RawPutRequest { context, key, value, ..Default::default() };
        let response: kv::RawPutResponse = clients.store(peer).tikv("RawPut", &request).await;
        assert_eq!(response.error, "");
        if response.region_error.is_none() {
            self.acked.store(next, Ordering::SeqCst);
        }
        response.region_error.is_none()
    }

    /// Returns whether the node served a read. The value must be at least the last one acknowledged before the read
    /// started.
    async fn get(&self, store: &Rpc, context: Context, reader: &str) -> bool {
        let acked = self.acked();
        let request = kv::RawGetRequest { context: Some(context), key: bytes(COUNTER), ..Default::default() };
        let response: kv::RawGetResponse = store.tikv("RawGet", &request).await;
        if response.region_error.is_some() {
            return false;
        }
        let found: u64 = std::str::from_utf8(&response.value).expect("text").parse().expect("a number");
        let sent = self.sent.load(Ordering::SeqCst);
        assert!(
            (acked..=sent).contains(&found),
            "{reader} read {found}, but {acked} was acknowledged and {sent} was sent"
        );
        true
    }
}

/// Writes and reads at the followers while the leader is paused.
async fn use_followers(clients: &Clients, route: &Route, counter: &Counter, until: Instant) {
    while Instant::now() < until {
        for peer in route.followers() {
            if counter.put_at(clients, route, peer).await {
                let context = Context { replica_read: false, ..route.context(peer) };
                counter.get(clients.store(peer), context, "the new leader").await;
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Reads in a loop on one connection, and sends another read whenever one is slow. Returns the number of slow reads,
/// the first of which was in flight at the pause, and how many of those were served.
async fn keep_reading(store: Rpc, context: Context, counter: Arc<Counter>, done: Arc<AtomicBool>) -> (usize, usize) {
    let mut waiting = Vec::new();
    for replica_read in [false, true].into_iter().cycle() {
        if done.load(Ordering::Relaxed) {
            break;
        }
        let (store, counter, context) = (store.clone(), counter.clone(), Context { replica_read, ..context.clone() });
        let mut read = tokio::spawn(async move { counter.get(&store, context, "the paused leader").await });
        match tokio::time::timeout(RESEND_DELAY, &mut read).await {
            Ok(served) => drop(served.expect("no stale read")),
            Err(_) => waiting.push(read),
        }
    }
    let (waited, mut served) = (waiting.len(), 0);
    for read in waiting {
        served += usize::from(read.await.expect("no stale read"));
    }
    (waited, served)
}

#[test]
fn paused_leader_serves_no_stale_read() {
    let cluster = Cluster::replicated(3, 1, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let counter = Arc::<Counter>::default();
        // Pauses both shorter and longer than the lease plus an election.
        for seconds in [1, 3, 20] {
            let route = counter.put(&clients).await;
            let store = route.leader.store_id;
            let number = cluster.nodes.iter().position(|node| node.store_id == store).expect("a node");
            let done = Arc::new(AtomicBool::new(false));
            let mut readers = Vec::new();
            for _ in 0..READERS {
                let store = Rpc::connect(cluster.nodes[number].address.parse().expect("an address")).await;
                let context = route.context(route.leader);
                // A node that is paused during a connection's handshake closes it for the timeout when it resumes.
                counter.get(&store, context.clone(), "the leader").await;
                readers.push(tokio::spawn(keep_reading(store, context, counter.clone(), done.clone())));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            let before = counter.acked();
            let paused = Paused::new(&cluster, number);
            let until = Instant::now() + Duration::from_secs(seconds);
            use_followers(&clients, &route, &counter, until).await;
            let is_overwritten = counter.acked() > before;
            assert!(is_overwritten || seconds < 20, "no new leader was elected");
            // Reads sent now queue in the paused node's sockets. It may handle them before it learns of the new leader.
            tokio::time::sleep(RESEND_DELAY * 3).await;
            drop(paused);
            // After it resumes, the node must serve the new leader's writes.
            for _ in 0..20 {
                let now = counter.put(&clients).await;
                // The peer's role may change before the read.
                let context = Context { replica_read: true, ..now.context(route.leader) };
                let found = clients.get(&context, COUNTER).await.0;
                assert_eq!(found, Some(bytes(counter.acked().to_string())));
            }
            done.store(true, Ordering::Relaxed);
            let (mut waited, mut served) = (0, 0);
            for reader in readers {
                let (more_waited, more_served) = reader.await.expect("a reader");
                assert!(more_waited > 1, "no read was in flight");
                (waited, served) = (waited + more_waited, served + more_served);
            }
            println!("after {seconds} s, overwritten: {is_overwritten}, {served} of {waited} slow reads were served");
        }
    });
    cluster.check_consistency();
}

mod timed {
    use super::*;

    const OUTAGE_MAX: Duration = Duration::from_secs(2);

    fn check_outage(fault: DiskFault) {
        let mut faulty = FaultyCluster::start(fault);
        let steal = StealTime::now();
        let gaps = block_on(faulty.run(2, Duration::from_secs(8)));
        println!("{fault:?}: write outage per key: {}", quantiles(&gaps));
        assert!(gaps[gaps.len() - 1] < OUTAGE_MAX + steal.since(), "{gaps:?}");
    }

    #[test]
    fn node_with_a_hung_disk_transfers_its_leaders() {
        check_outage(DiskFault::Hang);
    }

    #[test]
    fn node_with_a_failed_disk_exits_and_the_others_continue() {
        check_outage(DiskFault::Fail);
    }
}
