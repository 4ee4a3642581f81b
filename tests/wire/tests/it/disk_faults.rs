//! A disk that hangs, or fails, under the node with most leaders: clients notice for two seconds at most. And a leader
//! whose whole process stands still, as under a debugger or on a machine that is suspended: nobody reads there what others
//! have overwritten meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::clients::{Clients, Place};
use crate::common::rpc::Rpc;
use crate::common::{bytes, on_a_runtime};
use basalt_wire::cluster::Cluster;
use basalt_wire::disk_faults::{Trouble, Troubled};
use basalt_wire::probe::quantiles;
use basalt_wire::steal_time::Stolen;
use proto::kvrpcpb::{self as kv, Context};
use proto::metapb::Peer;

const GAP_MAX: Duration = Duration::from_secs(2);

fn try_it(trouble: Trouble) {
    let mut troubled = Troubled::start(trouble);
    let stolen = Stolen::now();
    let gaps = on_a_runtime(troubled.run(2, Duration::from_secs(8)));
    println!("{trouble:?}: a key could not be written for {}", quantiles(&gaps));
    assert!(gaps[gaps.len() - 1] < GAP_MAX + stolen.since(), "{gaps:?}");
}

#[test]
fn a_node_whose_disk_hangs_gives_its_leaders_up() {
    try_it(Trouble::Hang);
}

#[test]
fn a_node_whose_disk_fails_ends_and_the_others_go_on() {
    try_it(Trouble::Fail);
}

#[test]
fn a_swap_in_the_log_of_a_stalled_leader_is_decided_by_its_successor() {
    let troubled = Troubled::start(Trouble::Hang);
    on_a_runtime(async {
        let clients = Clients::connect(&troubled.cluster).await;
        let mut place = clients.put(COUNTER, b"0").await;
        // The log writes once more after its last entry. The swap is to be the write that hangs.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let stalled = troubled.cluster.members.iter().position(|member| member.store_id == place.leader.store_id);
        troubled.begin(stalled.expect("a node"));
        for _ in 0..500 {
            let request = kv::RawCasRequest {
                context: Some(place.context(place.leader)),
                key: bytes(COUNTER),
                previous_value: bytes("0"),
                value: bytes("1"),
                ..Default::default()
            };
            let answer: kv::RawCasResponse = clients.store(place.leader).tikv("RawCompareAndSwap", &request).await;
            if answer.region_error.is_none() {
                assert!(answer.succeed, "{answer:?}");
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            place = clients.place(COUNTER).await;
        }
        panic!("no leader takes the swap");
    });
}

/// A node that stands still until this is dropped.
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
/// Connections that read at the leader, and how long each of them waits for an answer before it asks again.
const READERS: usize = 8;
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// What was written to one key: numbers that rise. One task writes, any number of them read.
#[derive(Default)]
struct Written {
    sent: AtomicU64,
    /// The last one that was acknowledged.
    sure: AtomicU64,
}

impl Written {
    fn next(&self) -> u64 {
        self.sent.fetch_add(1, Ordering::SeqCst) + 1
    }

    fn sure(&self) -> u64 {
        self.sure.load(Ordering::SeqCst)
    }

    /// Puts the next number at the leader, whoever that is.
    async fn put(&self, clients: &Clients) -> Place {
        let next = self.next();
        let place = clients.put(COUNTER, next.to_string().as_bytes()).await;
        self.sure.store(next, Ordering::SeqCst);
        place
    }

    /// Puts the next number at `peer`, which may not lead.
    async fn put_at(&self, clients: &Clients, place: &Place, peer: Peer) -> bool {
        let next = self.next();
        let context = Some(Context { replica_read: false, ..place.context(peer) });
        let (key, value) = (bytes(COUNTER), bytes(next.to_string()));
        let request = kv::RawPutRequest { context, key, value, ..Default::default() };
        let answer: kv::RawPutResponse = clients.store(peer).tikv("RawPut", &request).await;
        assert_eq!(answer.error, "");
        if answer.region_error.is_none() {
            self.sure.store(next, Ordering::SeqCst);
        }
        answer.region_error.is_none()
    }

    /// Whether a node serves a read. It must find nothing that was overwritten before the read began; what is written
    /// meanwhile it may find or not.
    async fn get(&self, store: &Rpc, context: Context, who: &str) -> bool {
        let sure = self.sure();
        let request = kv::RawGetRequest { context: Some(context), key: bytes(COUNTER), ..Default::default() };
        let answer: kv::RawGetResponse = store.tikv("RawGet", &request).await;
        if answer.region_error.is_some() {
            return false;
        }
        let found: u64 = std::str::from_utf8(&answer.value).expect("text").parse().expect("a number");
        let sent = self.sent.load(Ordering::SeqCst);
        assert!((sure..=sent).contains(&found), "{who} reads {found}, {sure} was acknowledged before, {sent} sent");
        true
    }
}

/// Writes and reads at the others while the leader stands still.
async fn use_the_others(clients: &Clients, place: &Place, written: &Written, until: Instant) {
    while Instant::now() < until {
        for peer in place.followers() {
            if written.put_at(clients, place, peer).await {
                let context = Context { replica_read: false, ..place.context(peer) };
                written.get(clients.store(peer), context, "who has taken over").await;
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Reads one after the other over a connection of its own, and goes on asking while no answer comes. Answers how many reads
/// had to wait, the first of which was under way when the node stood still, and how many of them were served.
async fn keep_reading(store: Rpc, context: Context, written: Arc<Written>, done: Arc<AtomicBool>) -> (usize, usize) {
    let mut waiting = Vec::new();
    for replica_read in [false, true].into_iter().cycle() {
        if done.load(Ordering::Relaxed) {
            break;
        }
        let (store, written, context) = (store.clone(), written.clone(), Context { replica_read, ..context.clone() });
        let mut read = tokio::spawn(async move { written.get(&store, context, "who stood still").await });
        match tokio::time::timeout(ASK_AGAIN, &mut read).await {
            Ok(served) => drop(served.expect("nothing stale")),
            Err(_) => waiting.push(read),
        }
    }
    let (waited, mut served) = (waiting.len(), 0);
    for read in waiting {
        served += usize::from(read.await.expect("nothing stale"));
    }
    (waited, served)
}

#[test]
fn a_leader_that_stood_still_reads_nothing_stale() {
    let cluster = Cluster::replicated(3, 1, "");
    on_a_runtime(async {
        let clients = Clients::connect(&cluster).await;
        let written = Arc::<Written>::default();
        // Less than its lease and the election that follows, and more.
        for seconds in [1, 3, 20] {
            let place = written.put(&clients).await;
            let store = place.leader.store_id;
            let number = cluster.members.iter().position(|member| member.store_id == store).expect("a node");
            let done = Arc::new(AtomicBool::new(false));
            let mut readers = Vec::new();
            for _ in 0..READERS {
                let store = Rpc::connect(cluster.members[number].address.parse().expect("an address")).await;
                let context = place.context(place.leader);
                readers.push(tokio::spawn(keep_reading(store, context, written.clone(), done.clone())));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            let before = written.sure();
            let paused = Paused::new(&cluster, number);
            let until = Instant::now() + Duration::from_secs(seconds);
            use_the_others(&clients, &place, &written, until).await;
            let is_overwritten = written.sure() > before;
            assert!(is_overwritten || seconds < 20, "nobody has taken over");
            // What is asked now waits in its sockets: it may take that up before it hears of anybody else.
            tokio::time::sleep(ASK_AGAIN * 3).await;
            drop(paused);
            // As soon as it is back among the others it serves what they write.
            for _ in 0..20 {
                let now = written.put(&clients).await;
                let found = clients.get(&now.context(place.leader), COUNTER).await.0;
                assert_eq!(found, Some(bytes(written.sure().to_string())));
            }
            done.store(true, Ordering::Relaxed);
            let (mut waited, mut served) = (0, 0);
            for reader in readers {
                let (more_waited, more_served) = reader.await.expect("a reader");
                assert!(more_waited > 1, "no read was under way");
                (waited, served) = (waited + more_waited, served + more_served);
            }
            println!(
                "after {seconds} s, overwritten: {is_overwritten}, {served} of {waited} reads that waited were served"
            );
        }
    });
    cluster.compare();
}
