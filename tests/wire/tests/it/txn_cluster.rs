//! Transactions on three nodes: distributed deadlocks, follower reads and stale reads through plain gRPC, and a bank
//! workload through `tikv-client` that loses in-memory locks.

use std::rc::Rc;
use std::time::Duration;

use crate::common::clients::{Clients, Route};
use crate::common::rpc::{Rpc, code};
use crate::common::txn::{ACCOUNTS, account, open_bank};
use crate::common::{STEADY_LEADERS, block_on, bytes, pessimistic_bank, txn};
use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use bytes::Bytes;
use proto::kvrpcpb::{self as kv, Context};
use proto::{deadlock, metapb};
use serde_json::json;
use tikv_client::TimestampExt;
use tokio::sync::watch;
use tokio::task::LocalSet;

/// Number of attempts, 20 ms apart, for requests that may get a region error.
const TRIES: usize = 500;
const PAUSE: Duration = Duration::from_millis(20);

fn key(number: usize) -> Bytes {
    bytes(format!("key-{number}"))
}

/// Encodes a key as in region boundaries.
fn encoded(key: &[u8]) -> Vec<u8> {
    base::codec::memcomparable(key)
}

/// A client that retries each request at the current leader.
struct Client {
    clients: Clients,
    /// The store that was killed.
    dead: Option<u64>,
}

impl Client {
    async fn route(&self, key: &[u8]) -> Route {
        self.clients.route(&encoded(key)).await
    }

    /// Calls `send` at the leader of `key` until it returns `Some`. `None` stands for a region error.
    async fn at_leader<A>(&self, key: &[u8], send: impl AsyncFn(&Rpc, Context) -> Option<A>) -> A {
        for _ in 0..TRIES {
            let route = self.route(key).await;
            let context = Context { replica_read: false, ..route.context(route.leader) };
            if self.dead != Some(route.leader.store_id)
                && let Some(response) = send(self.clients.store(route.leader), context).await
            {
                return response;
            }
            tokio::time::sleep(PAUSE).await;
        }
        panic!("no leader serves {key:?} within ten seconds");
    }

    async fn split(&self, at: &[Bytes]) {
        for key in at {
            self.at_leader(key, async |store, context| {
                let request = kv::SplitRegionRequest {
                    context: Some(context),
                    split_keys: vec![key.clone()],
                    ..Default::default()
                };
                let response: kv::SplitRegionResponse = store.tikv("SplitRegion", &request).await;
                response.region_error.is_none().then_some(())
            })
            .await;
        }
    }

    async fn lock(&self, start_ts: u64, key: &Bytes, is_first_lock: bool) -> Result<(), Box<kv::KeyError>> {
        self.at_leader(key, async |store, context| {
            let mut mutation = kv::Mutation { key: key.clone(), ..Default::default() };
            mutation.set_op(kv::Op::PessimisticLock);
            let request = kv::PessimisticLockRequest {
                context: Some(context),
                mutations: vec![mutation],
                primary_lock: key.clone(),
                start_version: start_ts,
                for_update_ts: start_ts,
                lock_ttl: 20_000,
                is_first_lock,
                ..Default::default()
            };
            let mut response: kv::PessimisticLockResponse = store.tikv("KvPessimisticLock", &request).await;
            response.region_error.is_none().then(|| response.errors.pop().map_or(Ok(()), |error| Err(Box::new(error))))
        })
        .await
    }

    async fn unlock(&self, start_ts: u64, key: &Bytes) {
        self.at_leader(key, async |store, context| {
            let request = kv::PessimisticRollbackRequest {
                context: Some(context),
                keys: vec![key.clone()],
                start_version: start_ts,
                for_update_ts: start_ts,
            };
            let response: kv::PessimisticRollbackResponse = store.tikv("KVPessimisticRollback", &request).await;
            assert!(response.errors.is_empty(), "{:?}", response.errors);
            response.region_error.is_none().then_some(())
        })
        .await;
    }

    async fn prewrite(&self, start_ts: u64, key: &Bytes, value: &str, use_async_commit: bool) -> u64 {
        self.at_leader(key, async |store, context| {
            let mutation = kv::Mutation { key: key.clone(), value: bytes(value), ..Default::default() };
            let request = kv::PrewriteRequest {
                context: Some(context),
                mutations: vec![mutation],
                primary_lock: key.clone(),
                start_version: start_ts,
                lock_ttl: 20_000,
                txn_size: 1,
                use_async_commit,
                ..Default::default()
            };
            let response: kv::PrewriteResponse = store.tikv("KvPrewrite", &request).await;
            assert!(response.errors.is_empty(), "{:?}", response.errors);
            response.region_error.is_none().then_some(response.min_commit_ts)
        })
        .await
    }

    async fn commit(&self, start_ts: u64, commit_ts: u64, key: &Bytes) {
        self.at_leader(key, async |store, context| {
            let request = kv::CommitRequest {
                context: Some(context),
                keys: vec![key.clone()],
                start_version: start_ts,
                commit_version: commit_ts,
                ..Default::default()
            };
            let response: kv::CommitResponse = store.tikv("KvCommit", &request).await;
            assert_eq!(response.error, None);
            response.region_error.is_none().then_some(())
        })
        .await;
    }

    /// Reads at the first follower.
    async fn get_at_follower(&self, key: &Bytes, ts: u64) -> kv::GetResponse {
        for _ in 0..TRIES {
            let route = self.route(key).await;
            let peer = route.followers().next().expect("a follower");
            let response = self.get(peer, route.context(peer), key, ts).await;
            if response.region_error.is_none() {
                return response;
            }
            tokio::time::sleep(PAUSE).await;
        }
        panic!("no follower serves {key:?} within ten seconds");
    }

    async fn get(&self, peer: metapb::Peer, context: Context, key: &Bytes, ts: u64) -> kv::GetResponse {
        let request = kv::GetRequest { context: Some(context), key: key.clone(), version: ts, need_commit_ts: false };
        self.clients.store(peer).tikv("KvGet", &request).await
    }
}

/// Distributes the leaders of the keys' regions over the nodes, round-robin.
async fn spread_leaders(cluster: &Cluster, client: &Client, keys: usize) {
    for number in 0..keys {
        let store = cluster.nodes[number % cluster.nodes.len()].store_id;
        for round in 0.. {
            let route = client.route(&key(number)).await;
            if route.leader.store_id == store {
                break;
            }
            assert!(round < TRIES, "region {} is still led by {:?}", route.region.id, route.leader);
            if round % 50 == 0 {
                let (region, store) = (route.region.id.to_string(), store.to_string());
                // There may be an operator for the region already.
                drop(cluster.ctl_output(&["operator", "add", "transfer-leader", &region, &store]));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Creates a deadlock: transactions `first`, `first + 1`, … each hold one key and request the next, in a ring. Waiters
/// retry after each timeout, as clients do. Returns the transaction that got the deadlock error, and the error.
async fn create_deadlock(client: &Rc<Client>, first: u64, count: usize) -> (u64, kv::Deadlock) {
    for number in 0..count {
        client.lock(first + number as u64, &key(number), true).await.expect("no conflict");
    }
    let (done, all) = (watch::channel(false).0, LocalSet::new());
    let waiters = (0..count).map(|number| {
        let (client, done) = (client.clone(), done.clone());
        all.spawn_local(async move {
            let (txn, wanted) = (first + number as u64, key((number + 1) % count));
            for _ in 0..TRIES {
                if *done.borrow() {
                    return None;
                }
                let error = client.lock(txn, &wanted, false).await.expect_err("the key stays locked");
                if let Some(deadlock) = error.deadlock {
                    done.send_replace(true);
                    return Some((txn, deadlock));
                }
                assert!(error.locked.is_some(), "{error:?}");
            }
            panic!("transaction {txn} saw no deadlock");
        })
    });
    let waiters: Vec<_> = waiters.collect();
    all.await;
    let mut victims = Vec::new();
    for waiter in waiters {
        victims.extend(waiter.await.expect("a waiter"));
    }
    for number in 0..count {
        client.unlock(first + number as u64, &key(number)).await;
    }
    victims.swap_remove(0)
}

fn check_deadlock(first: u64, count: usize, txn: u64, found: &kv::Deadlock) {
    let number = |txn: u64| usize::try_from(txn - first).expect("a transaction of the cycle");
    let next = |txn: u64| first + (number(txn) as u64 + 1) % count as u64;
    let chain: Vec<_> = found.wait_chain.iter().map(|wait| (wait.txn, wait.wait_for_txn, wait.key.clone())).collect();
    let from = std::iter::successors(Some(next(txn)), |txn| Some(next(*txn))).take(count);
    let expected: Vec<_> = from.map(|txn| (txn, next(txn), key(number(next(txn))))).collect();
    assert_eq!(chain, expected);
    assert_eq!((found.lock_ts, &found.lock_key), (next(txn), &key(number(next(txn)))));
    // The victim's waiter is blocked on the victim's key.
    assert_eq!(found.deadlock_key, key(number(txn)));
    assert_eq!(found.deadlock_key_hash, found.wait_chain[count - 2].key_hash);
    assert_ne!(found.deadlock_key_hash, 0);
}

#[test]
fn distributed_deadlocks_are_detected_and_described() {
    const KEYS: usize = 10;
    // Persist the locks. An in-memory lock is lost with its leader, and a waiter could then acquire it.
    let mut cluster = Cluster::replicated(3, 1, "[pessimistic-txn]\npipelined = false\n");
    // A pause does not cancel the leader balancer's operators, so it precedes the splits.
    cluster.ctl(&["scheduler", "pause", "all", "600"]);
    block_on(async {
        let client = Rc::new(Client { clients: Clients::connect(&cluster).await, dead: None });
        client.split(&(1..KEYS).map(key).collect::<Vec<_>>()).await;
        spread_leaders(&cluster, &client, KEYS).await;
        for (first, count) in [(1000, 2), (2000, 3), (3000, KEYS)] {
            let (txn, found) = create_deadlock(&client, first, count).await;
            check_deadlock(first, count, txn, &found);
        }
        check_detector_rpc(&client).await;
        // The detector follows the first region's leader.
        let route = client.route(b"").await;
        let follower = route.followers().next().expect("a follower").store_id;
        cluster.ctl(&["operator", "add", "transfer-leader", &route.region.id.to_string(), &follower.to_string()]);
        let (txn, found) = create_deadlock(&client, 4000, KEYS).await;
        check_deadlock(4000, KEYS, txn, &found);
    });
    block_on(async {
        // Kill the detector's node.
        let mut client = Client { clients: Clients::connect(&cluster).await, dead: None };
        let leader = client.route(b"").await.leader.store_id;
        client.dead = Some(leader);
        let client = Rc::new(client);
        let number = cluster.nodes.iter().position(|node| node.store_id == leader).expect("a node");
        cluster.kill(number);
        for number in 0..KEYS {
            client.lock(5000, &key(number), true).await.expect("the new leader grants the lock");
            client.unlock(5000, &key(number)).await;
        }
        let (txn, found) = create_deadlock(&client, 6000, KEYS).await;
        check_deadlock(6000, KEYS, txn, &found);
    });
}

/// The lock is only in memory, and a single node has no peer to transfer leadership to. The node must therefore persist
/// the lock when it stops.
#[test]
fn pessimistic_lock_survives_a_graceful_restart() {
    let mut cluster = Cluster::replicated(1, 2, "");
    let key = bytes("held");
    let lock = |cluster: &Cluster, txn| {
        block_on(async {
            let client = Client { clients: Clients::connect(cluster).await, dead: None };
            client.lock(txn, &key, true).await
        })
    };
    lock(&cluster, 10).expect("no conflict");
    cluster.stop(0);
    cluster.launch(0);
    let error = lock(&cluster, 11).expect_err("the key is locked");
    assert_eq!(error.locked.map(|lock| lock.lock_version), Some(10));
}

/// Only the first region's leader accepts `Deadlock.Detect` streams.
async fn check_detector_rpc(client: &Client) {
    let route = client.route(b"").await;
    let wait = |txn, wait_for_txn| deadlock::WaitForEntry { txn, wait_for_txn, key: bytes("k"), ..Default::default() };
    let detect = |entry| {
        use prost::Message as _;
        deadlock::DeadlockRequest { entry: Some(entry), ..Default::default() }.encode_to_vec()
    };
    for follower in route.followers() {
        let mut call = client.clients.store(follower).open("/deadlock.Deadlock/Detect", &[]).await;
        call.send(&detect(wait(1, 2)), false);
        assert_eq!(call.finish().await.code, code::FAILED_PRECONDITION);
    }
    let mut call = client.clients.store(route.leader).open("/deadlock.Deadlock/Detect", &[]).await;
    call.send(&detect(wait(1, 2)), false);
    call.send(&detect(wait(2, 1)), true);
    let response = call.next().await.expect("a deadlock");
    let response = <deadlock::DeadlockResponse as prost::Message>::decode(response).expect("a response");
    assert_eq!(response.entry, Some(wait(2, 1)));
    assert_eq!(response.wait_chain.iter().map(|wait| wait.txn).collect::<Vec<_>>(), [2, 1]);
    assert_eq!(call.finish().await.code, 0);
}

#[test]
fn follower_reads_are_repeatable() {
    let cluster = Cluster::replicated(3, 1, STEADY_LEADERS);
    block_on(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        let key = bytes("read");
        for round in 1..100 {
            let ts = round * 100;
            let value = round.to_string();
            client.prewrite(ts, &key, &value, false).await;
            let locked = client.get_at_follower(&key, ts + 1).await.error.and_then(|error| error.locked);
            assert_eq!(locked.map(|lock| lock.lock_version), Some(ts), "round {round}");
            client.commit(ts, ts + 10, &key).await;
            let read = client.get_at_follower(&key, ts + 10).await;
            assert_eq!((read.error, read.value), (None, bytes(&value)), "round {round}");
            let before = client.get_at_follower(&key, ts + 9).await;
            assert_eq!(before.not_found, round == 1, "round {round}: {before:?}");
        }
        // After a follower read at 90000, no async commit may get a timestamp at or below it.
        let read = client.get_at_follower(&key, 90_000).await;
        assert_eq!(read.error, None);
        let min_commit_ts = client.prewrite(80_000, &key, "later", true).await;
        assert!(min_commit_ts > 90_000, "{min_commit_ts}");
        // At a follower, a read at the maximum timestamp is blocked even by a primary lock.
        let newest = client.get_at_follower(&key, u64::MAX).await;
        assert!(newest.error.and_then(|error| error.locked).is_some());
    });
}

#[test]
fn check_leader_advances_a_followers_safe_ts() {
    // Without resolved-ts rounds and stale reads, only CheckLeader moves the safe timestamp.
    let cluster = Cluster::replicated(3, 1, &format!("{STEADY_LEADERS}[resolved-ts]\nadvance-ts-interval = \"0s\"\n"));
    let key = bytes("key");
    block_on(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        client.prewrite(10, &key, "value", false).await;
        client.commit(10, 20, &key).await;
        let route = client.route(&key).await;
        let peer = route.followers().next().expect("a follower");
        let context = Context { replica_read: false, stale_read: true, ..route.context(peer) };
        let read = async |ts| client.get(peer, context.clone(), &key, ts).await;
        // The requests below carry a low applied index, so use a replica read to ensure that the follower has the
        // commit.
        client.clients.get(&route.context(peer), &key).await;
        let safe_ts = client.clients.timestamp().await;
        // The test does not know the region's term, so it sends one `LeaderInfo` for each term from 1 to 99.
        let check_at = async |safe_ts, peer_id, region_epoch| {
            let read_state = Some(kv::ReadState { applied_index: 1, safe_ts });
            let region_id = route.region.id;
            let with_term = |term| kv::LeaderInfo { region_id, peer_id, term, region_epoch, read_state };
            let request = kv::CheckLeaderRequest { regions: (1..100).map(with_term).collect(), ts: safe_ts };
            let response: kv::CheckLeaderResponse = client.clients.store(peer).tikv("CheckLeader", &request).await;
            assert_eq!(response.ts, safe_ts);
            response.regions
        };
        let check = async |peer_id, region_epoch| check_at(safe_ts, peer_id, region_epoch).await;
        let epoch = route.region.region_epoch;
        assert!(check(u64::MAX, epoch).await.is_empty(), "an unknown leader must be ignored");
        assert!(check(route.leader.id, Some(Default::default())).await.is_empty(), "a wrong epoch must be ignored");
        let store_safe_ts = async || {
            let response: kv::StoreSafeTsResponse =
                client.clients.store(peer).tikv("GetStoreSafeTS", &kv::StoreSafeTsRequest::default()).await;
            response.safe_ts
        };
        assert!(store_safe_ts().await < safe_ts);
        for round in 0.. {
            // The leader may have changed meanwhile.
            let leader = client.route(&key).await.leader.id;
            // A safe timestamp ahead of PD must be ignored.
            check_at(safe_ts + (50_000 << 18), leader, epoch).await;
            if check(leader, epoch).await == [route.region.id] && store_safe_ts().await >= safe_ts {
                break;
            }
            assert!(round < TRIES, "{} is below {safe_ts}", store_safe_ts().await);
            tokio::time::sleep(PAUSE).await;
        }
        assert_eq!(store_safe_ts().await, safe_ts);
        let response = read(safe_ts).await;
        assert_eq!((response.region_error, response.error, response.value), (None, None, bytes("value")));
    });
}

#[test]
fn stale_reads_need_no_leader_after_an_earlier_stale_read() {
    check_stale_reads_without_leader("0s", true);
}

#[test]
fn stale_reads_need_no_leader_up_to_the_resolved_ts() {
    check_stale_reads_without_leader("200ms", false);
}

fn check_stale_reads_without_leader(resolve_every: &str, reads_before: bool) {
    let mut cluster = Cluster::replicated(3, 1, &format!("[resolved-ts]\nadvance-ts-interval = \"{resolve_every}\"\n"));
    let key = bytes("past");
    let (route, peer, now) = block_on(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        client.prewrite(10, &key, "old", false).await;
        client.commit(10, 20, &key).await;
        client.prewrite(30, &key, "new", false).await;
        client.commit(30, 40, &key).await;
        let route = client.route(&key).await;
        let peer = route.followers().next().expect("a follower");
        let context = Context { replica_read: false, stale_read: true, ..route.context(peer) };
        // The first stale reads contact the leader, and make the region's safe timestamp advance.
        for round in (0..).take_while(|_| reads_before) {
            assert!(round < TRIES, "no stale read is served");
            let response = client.get(peer, context.clone(), &key, 40).await;
            if response.region_error.is_none() {
                assert_eq!((response.error, response.value), (None, bytes("new")));
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        let now = client.clients.timestamp().await;
        // The safe timestamp passes `now` within a tick or two.
        for round in 0.. {
            assert!(round < TRIES, "the safe timestamp does not advance");
            let request = kv::StoreSafeTsRequest::default();
            let response: kv::StoreSafeTsResponse = client.clients.store(peer).tikv("GetStoreSafeTS", &request).await;
            if response.safe_ts >= now {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        (route, peer, now)
    });
    // Kill all nodes except that follower.
    let others: Vec<usize> = (0..3).filter(|number| cluster.nodes[*number].store_id != peer.store_id).collect();
    others.into_iter().for_each(|number| cluster.kill(number));
    block_on(async {
        let number = cluster.nodes.iter().position(|node| node.store_id == peer.store_id).expect("a node");
        let address = cluster.nodes[number].address.parse().expect("an address");
        let store = Rpc::connect(address).await;
        let get = async |ts: u64, stale_read: bool| {
            let context = Context { replica_read: !stale_read, stale_read, ..route.context(peer) };
            let request =
                kv::GetRequest { context: Some(context), key: key.clone(), version: ts, need_commit_ts: false };
            store.tikv::<kv::GetResponse>("KvGet", &request).await
        };
        for (ts, expected) in [(20, "old"), (39, "old"), (40, "new"), (now, "new")] {
            let response = get(ts, true).await;
            assert_eq!((response.region_error, response.error, response.value), (None, None, bytes(expected)), "{ts}");
        }
        assert!(get(40, false).await.region_error.is_some(), "a replica read needs the leader");
        let later = now + (3_600_000 << 18);
        assert!(get(later, true).await.region_error.is_some(), "a read above the safe timestamp must fail");
    });
}

/// Requests a leader transfer for every region. Returns the number of accepted operators.
fn transfer_leaders(cluster: &Cluster) -> usize {
    let regions = cluster.regions();
    let operators = regions.iter().filter_map(|region| {
        let peers = region["peers"].as_array()?;
        let other = peers.iter().map(|peer| &peer["store_id"]).find(|store| **store != region["leader"]["store_id"])?;
        Some(json!({ "name": "transfer-leader", "region_id": region["id"], "to_store_id": other }))
    });
    operators.filter(|operator| cluster.add_operator(operator)).count()
}

/// Kills the node with the most leaders while it has in-memory locks, and restarts it.
fn kill_node_with_locks(cluster: &mut Cluster) {
    let mut holder = 0;
    wait_for("locks in memory", || {
        holder = cluster.with_most_leaders();
        cluster.metric(holder, "basalt_shard_lock_memory_bytes") > 0
    });
    cluster.kill_until_failover(holder);
    cluster.wait_for_replicas(3);
}

#[test]
fn the_prewrites_of_a_failed_commit_can_be_rolled_back_before_they_expire() {
    let cluster = Cluster::replicated(3, 1, "");
    block_on(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        client.split(&[key(2)]).await;
        let bank = txn::client(&cluster.pd).await;
        let keys = [key(1).to_vec(), key(2).to_vec()];
        let mut txn = bank.begin_with_options(txn::pessimistic()).await.expect("a transaction");
        for key in &keys {
            txn.put(key.clone(), "value").await.expect("a lock");
        }
        let start_version = txn.start_timestamp().version();
        let lose_lock = async |store: &Rpc, context| {
            let (context, keys) = (Some(context), vec![key(2)]);
            let request = kv::BatchRollbackRequest { context, start_version, keys, ..Default::default() };
            let response: kv::BatchRollbackResponse = store.tikv("KvBatchRollback", &request).await;
            response.region_error.is_none().then_some(())
        };
        client.at_leader(&key(2), lose_lock).await;
        txn.commit().await.expect_err("one lock is lost");
        txn.rollback().await.expect("a rollback");
        let locked = async || {
            let now = bank.current_timestamp().await.expect("a timestamp");
            let locks = bank.scan_locks(&now, keys[0].clone()..=keys[1].clone(), 10).await.expect("a scan");
            locks.into_iter().map(|lock| lock.key).collect::<Vec<_>>()
        };
        assert_eq!(locked().await, keys[..1], "`tikv-client` leaves the prewritten lock");
        pessimistic_bank::roll_back_prewrites(&bank, &txn, &keys).await.expect("a cleanup");
        assert_eq!(locked().await, keys[..0]);
    });
}

#[test]
fn bank_loses_no_transfer_when_in_memory_locks_are_lost() {
    const KILLS: usize = 3;
    let mut cluster = Cluster::replicated(
        3,
        1,
        "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n",
    );
    block_on(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        client.split(&(10..ACCOUNTS).step_by(10).map(|i| bytes(account(i))).collect::<Vec<_>>()).await;
        let bank = txn::client(&cluster.pd).await;
        open_bank(&bank).await;
        let mut transferred = 0;
        let faults = async |progress: &txn::Progress| {
            tokio::task::block_in_place(|| {
                for _ in 0..KILLS {
                    progress.wait_for_more(50, 1);
                    transferred += transfer_leaders(&cluster);
                    progress.wait_for_more(50, 1);
                    kill_node_with_locks(&mut cluster);
                }
            });
        };
        let stats = pessimistic_bank::run_transfers(bank, pessimistic_bank::FailedCommit::RollBack, faults).await;
        println!("{KILLS} kills, {transferred} leader transfers: {stats:?}");
        assert!(transferred > KILLS && stats.transfers > 50 && stats.snapshots > 5, "{transferred} {stats:?}");
    });
    cluster.check_consistency();
}
