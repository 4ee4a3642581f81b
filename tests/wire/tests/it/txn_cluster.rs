//! Transactions over three nodes (real processes). Through plain gRPC: circles of waits that no node sees alone, and reads at
//! peers that do not lead. Through the third-party crate `tikv-client`: a bank whose locks die with their nodes.

use std::rc::Rc;
use std::time::Duration;

use crate::common::clients::{Clients, Place};
use crate::common::rpc::{Rpc, code};
use crate::common::txn::{ACCOUNTS, account, open_bank};
use crate::common::{bytes, on_a_runtime, pessimistic_bank, txn};
use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use bytes::Bytes;
use proto::kvrpcpb::{self as kv, Context};
use proto::{deadlock, metapb};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::LocalSet;

/// How often anything is tried that may meet a region error, with pauses of 20 ms.
const TRIES: usize = 500;
const PAUSE: Duration = Duration::from_millis(20);

fn key(number: usize) -> Bytes {
    bytes(format!("key-{number}"))
}

/// The key as regions know it.
fn encoded(key: &[u8]) -> Vec<u8> {
    base::codec::memcomparable(key)
}

/// A client that asks the leader of a key until that serves it.
struct Client {
    clients: Clients,
    /// The store that was killed.
    dead: Option<u64>,
}

impl Client {
    async fn place(&self, key: &[u8]) -> Place {
        self.clients.place(&encoded(key)).await
    }

    /// Asks at the leader of `key`; `ask` answers `None` after a region error.
    async fn at_leader<A>(&self, key: &[u8], ask: impl AsyncFn(&Rpc, Context) -> Option<A>) -> A {
        for _ in 0..TRIES {
            let place = self.place(key).await;
            let context = Context { replica_read: false, ..place.context(place.leader) };
            if self.dead != Some(place.leader.store_id)
                && let Some(answer) = ask(self.clients.store(place.leader), context).await
            {
                return answer;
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
                let answer: kv::SplitRegionResponse = store.tikv("SplitRegion", &request).await;
                answer.region_error.is_none().then_some(())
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
            let mut answer: kv::PessimisticLockResponse = store.tikv("KvPessimisticLock", &request).await;
            answer.region_error.is_none().then(|| answer.errors.pop().map_or(Ok(()), |error| Err(Box::new(error))))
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
            let answer: kv::PessimisticRollbackResponse = store.tikv("KVPessimisticRollback", &request).await;
            assert!(answer.errors.is_empty(), "{:?}", answer.errors);
            answer.region_error.is_none().then_some(())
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
            let answer: kv::PrewriteResponse = store.tikv("KvPrewrite", &request).await;
            assert!(answer.errors.is_empty(), "{:?}", answer.errors);
            answer.region_error.is_none().then_some(answer.min_commit_ts)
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
            let answer: kv::CommitResponse = store.tikv("KvCommit", &request).await;
            assert_eq!(answer.error, None);
            answer.region_error.is_none().then_some(())
        })
        .await;
    }

    /// Reads at the first follower.
    async fn get_beside_leader(&self, key: &Bytes, ts: u64) -> kv::GetResponse {
        for _ in 0..TRIES {
            let place = self.place(key).await;
            let peer = place.followers().next().expect("a follower");
            let answer = self.get(peer, place.context(peer), key, ts).await;
            if answer.region_error.is_none() {
                return answer;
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

/// Gives each of the keys' regions a leader on the next node in turn.
async fn spread_leaders(cluster: &Cluster, client: &Client, keys: usize) {
    // What the balancing of leaders would do besides is not wanted.
    cluster.ctl(&["scheduler", "pause", "all", "600"]);
    for number in 0..keys {
        let store = cluster.members[number % cluster.members.len()].store_id;
        for round in 0.. {
            let place = client.place(&key(number)).await;
            if place.leader.store_id == store {
                break;
            }
            assert!(round < TRIES, "region {} stays with {:?}", place.region.id, place.leader);
            if round % 50 == 0 {
                let (region, store) = (place.region.id.to_string(), store.to_string());
                // There may be an operator for the region already.
                drop(cluster.ctl_output(&["operator", "add", "transfer-leader", &region, &store]));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Transactions `first`, `first + 1`, … each hold one key and want the next one's, the last one the first key. Answers with
/// who was refused, and how. The others wait until then, as clients do: each time for as long as the server lets them.
async fn close_circle(client: &Rc<Client>, first: u64, count: usize) -> (u64, kv::Deadlock) {
    for number in 0..count {
        client.lock(first + number as u64, &key(number), true).await.expect("nobody else is here");
    }
    let (over, all) = (watch::channel(false).0, LocalSet::new());
    let waiters = (0..count).map(|number| {
        let (client, over) = (client.clone(), over.clone());
        all.spawn_local(async move {
            let (txn, wanted) = (first + number as u64, key((number + 1) % count));
            for _ in 0..TRIES {
                if *over.borrow() {
                    return None;
                }
                let error = client.lock(txn, &wanted, false).await.expect_err("its holder gives it to nobody");
                if let Some(deadlock) = error.deadlock {
                    over.send_replace(true);
                    return Some((txn, deadlock));
                }
                assert!(error.locked.is_some(), "{error:?}");
            }
            panic!("transaction {txn} waits for ever");
        })
    });
    let waiters: Vec<_> = waiters.collect();
    all.await;
    let mut refused = Vec::new();
    for waiter in waiters {
        refused.extend(waiter.await.expect("a waiter"));
    }
    for number in 0..count {
        client.unlock(first + number as u64, &key(number)).await;
    }
    refused.swap_remove(0)
}

fn check_circle(first: u64, count: usize, txn: u64, found: &kv::Deadlock) {
    let number = |txn: u64| usize::try_from(txn - first).expect("one of the circle");
    let next = |txn: u64| first + (number(txn) as u64 + 1) % count as u64;
    let chain: Vec<_> = found.wait_chain.iter().map(|wait| (wait.txn, wait.wait_for_txn, wait.key.clone())).collect();
    let from = std::iter::successors(Some(next(txn)), |txn| Some(next(*txn))).take(count);
    let expected: Vec<_> = from.map(|txn| (txn, next(txn), key(number(next(txn))))).collect();
    assert_eq!(chain, expected);
    assert_eq!((found.lock_ts, &found.lock_key), (next(txn), &key(number(next(txn)))));
    // Who waits for the refused one waits on its key.
    assert_eq!(found.deadlock_key, key(number(txn)));
    assert_eq!(found.deadlock_key_hash, found.wait_chain[count - 2].key_hash);
    assert_ne!(found.deadlock_key_hash, 0);
}

#[test]
fn circles_over_nodes_are_found_and_named() {
    const KEYS: usize = 10;
    // Locks in memory end with their leader: who waits for one could get it.
    let mut cluster = Cluster::replicated(3, 1, "[pessimistic-txn]\npipelined = false\n");
    on_a_runtime(async {
        let client = Rc::new(Client { clients: Clients::connect(&cluster).await, dead: None });
        client.split(&(1..KEYS).map(key).collect::<Vec<_>>()).await;
        spread_leaders(&cluster, &client, KEYS).await;
        for (first, count) in [(1000, 2), (2000, 3), (3000, KEYS)] {
            let (txn, found) = close_circle(&client, first, count).await;
            check_circle(first, count, txn, &found);
        }
        only_the_first_regions_leader_takes_waits(&client).await;
        // The first region, and with it the graph, goes elsewhere.
        let place = client.place(b"").await;
        let follower = place.followers().next().expect("a follower").store_id;
        cluster.ctl(&["operator", "add", "transfer-leader", &place.region.id.to_string(), &follower.to_string()]);
        let (txn, found) = close_circle(&client, 4000, KEYS).await;
        check_circle(4000, KEYS, txn, &found);
    });
    on_a_runtime(async {
        // Its node dies, and others lead.
        let mut client = Client { clients: Clients::connect(&cluster).await, dead: None };
        let leader = client.place(b"").await.leader.store_id;
        client.dead = Some(leader);
        let client = Rc::new(client);
        let number = cluster.members.iter().position(|member| member.store_id == leader).expect("a node");
        cluster.kill(number);
        for number in 0..KEYS {
            client.lock(5000, &key(number), true).await.expect("another one leads soon");
            client.unlock(5000, &key(number)).await;
        }
        let (txn, found) = close_circle(&client, 6000, KEYS).await;
        check_circle(6000, KEYS, txn, &found);
    });
}

/// It was in memory only, and nobody else could take it over.
#[test]
fn a_pessimistic_lock_outlives_a_restart_in_order() {
    let mut cluster = Cluster::replicated(1, 2, "");
    let key = bytes("held");
    let lock = |cluster: &Cluster, txn| {
        on_a_runtime(async {
            let client = Client { clients: Clients::connect(cluster).await, dead: None };
            client.lock(txn, &key, true).await
        })
    };
    lock(&cluster, 10).expect("nobody else is here");
    cluster.stop(0);
    cluster.launch(0);
    let error = lock(&cluster, 11).expect_err("it is locked");
    assert_eq!(error.locked.map(|lock| lock.lock_version), Some(10));
}

/// What another store is told that takes this one for the place where circles are found.
async fn only_the_first_regions_leader_takes_waits(client: &Client) {
    let place = client.place(b"").await;
    let wait = |txn, wait_for_txn| deadlock::WaitForEntry { txn, wait_for_txn, key: bytes("k"), ..Default::default() };
    let detect = |entry| {
        use prost::Message as _;
        deadlock::DeadlockRequest { entry: Some(entry), ..Default::default() }.encode_to_vec()
    };
    for follower in place.followers() {
        let mut call = client.clients.store(follower).open("/deadlock.Deadlock/Detect", &[]).await;
        call.send(&detect(wait(1, 2)), false);
        assert_eq!(call.end().await.code, code::FAILED_PRECONDITION);
    }
    let mut call = client.clients.store(place.leader).open("/deadlock.Deadlock/Detect", &[]).await;
    call.send(&detect(wait(1, 2)), false);
    call.send(&detect(wait(2, 1)), true);
    let answer = call.next().await.expect("a circle");
    let answer = <deadlock::DeadlockResponse as prost::Message>::decode(answer).expect("an answer");
    assert_eq!(answer.entry, Some(wait(2, 1)));
    assert_eq!(answer.wait_chain.iter().map(|wait| wait.txn).collect::<Vec<_>>(), [2, 1]);
    assert_eq!(call.end().await.code, 0);
}

#[test]
fn followers_read_snapshots_that_stay_as_they_are() {
    let cluster = Cluster::replicated(3, 1, "");
    on_a_runtime(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        let key = bytes("read");
        for round in 1..100 {
            let ts = round * 100;
            let value = round.to_string();
            client.prewrite(ts, &key, &value, false).await;
            let locked = client.get_beside_leader(&key, ts + 1).await.error.and_then(|error| error.locked);
            assert_eq!(locked.map(|lock| lock.lock_version), Some(ts), "round {round}");
            client.commit(ts, ts + 10, &key).await;
            let read = client.get_beside_leader(&key, ts + 10).await;
            assert_eq!((read.error, read.value), (None, bytes(&value)), "round {round}");
            let before = client.get_beside_leader(&key, ts + 9).await;
            assert_eq!(before.not_found, round == 1, "round {round}: {before:?}");
        }
        // A follower has read at 90000: nothing that picks its own timestamp commits at or below that.
        let read = client.get_beside_leader(&key, 90_000).await;
        assert_eq!(read.error, None);
        let min_commit_ts = client.prewrite(80_000, &key, "later", true).await;
        assert!(min_commit_ts > 90_000, "{min_commit_ts}");
        // A read of whatever is newest stops at a replica, even on the primary.
        let newest = client.get_beside_leader(&key, u64::MAX).await;
        assert!(newest.error.and_then(|error| error.locked).is_some());
    });
}

#[test]
fn a_store_takes_over_what_a_leader_says_to_be_past() {
    // Without rounds and stale reads, nothing else moves the safe timestamp.
    let cluster = Cluster::replicated(3, 1, "[resolved-ts]\nadvance-ts-interval = \"0s\"\n");
    let key = bytes("told");
    on_a_runtime(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        client.prewrite(10, &key, "value", false).await;
        client.commit(10, 20, &key).await;
        let place = client.place(&key).await;
        let peer = place.followers().next().expect("a follower");
        let context = Context { replica_read: false, stale_read: true, ..place.context(peer) };
        let read = async |ts| client.get(peer, context.clone(), &key, ts).await;
        // The requests below name a low applied index, so a replica read makes sure that the follower has the commit.
        client.clients.get(&place.context(peer), &key).await;
        let safe_ts = client.clients.timestamp().await;
        // One of these terms is the region's.
        let check_at = async |safe_ts, peer_id, region_epoch| {
            let read_state = Some(kv::ReadState { applied_index: 1, safe_ts });
            let region_id = place.region.id;
            let under = |term| kv::LeaderInfo { region_id, peer_id, term, region_epoch, read_state };
            let request = kv::CheckLeaderRequest { regions: (1..100).map(under).collect(), ts: safe_ts };
            let answer: kv::CheckLeaderResponse = client.clients.store(peer).tikv("CheckLeader", &request).await;
            assert_eq!(answer.ts, safe_ts);
            answer.regions
        };
        let check = async |peer_id, region_epoch| check_at(safe_ts, peer_id, region_epoch).await;
        let epoch = place.region.region_epoch;
        assert!(check(u64::MAX, epoch).await.is_empty(), "nobody is its leader");
        assert!(check(place.leader.id, Some(Default::default())).await.is_empty(), "it has another epoch");
        let told = async || {
            let answer: kv::StoreSafeTsResponse =
                client.clients.store(peer).tikv("GetStoreSafeTS", &kv::StoreSafeTsRequest::default()).await;
            answer.safe_ts
        };
        assert!(told().await < safe_ts);
        for round in 0.. {
            // Another one may have been elected meanwhile.
            let leader = client.place(&key).await.leader.id;
            // No leader resolves ahead of PD.
            check_at(safe_ts + (50_000 << 18), leader, epoch).await;
            if check(leader, epoch).await == [place.region.id] && told().await >= safe_ts {
                break;
            }
            assert!(round < TRIES, "{} is below {safe_ts}", told().await);
            tokio::time::sleep(PAUSE).await;
        }
        assert_eq!(told().await, safe_ts);
        let answer = read(safe_ts).await;
        assert_eq!((answer.region_error, answer.error, answer.value), (None, None, bytes("value")));
    });
}

#[test]
fn the_past_is_read_without_the_leader_where_it_was_read_before() {
    read_the_past_alone("0s", true);
}

#[test]
fn the_past_is_read_without_the_leader_as_far_as_that_has_resolved() {
    read_the_past_alone("200ms", false);
}

fn read_the_past_alone(resolve_every: &str, reads_before: bool) {
    let mut cluster = Cluster::replicated(3, 1, &format!("[resolved-ts]\nadvance-ts-interval = \"{resolve_every}\"\n"));
    let key = bytes("past");
    let (place, peer, now) = on_a_runtime(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        client.prewrite(10, &key, "old", false).await;
        client.commit(10, 20, &key).await;
        client.prewrite(30, &key, "new", false).await;
        client.commit(30, 40, &key).await;
        let place = client.place(&key).await;
        let peer = place.followers().next().expect("a follower");
        let context = Context { replica_read: false, stale_read: true, ..place.context(peer) };
        // The first reads ask the leader, and have the region's safe timestamp move on.
        for round in (0..).take_while(|_| reads_before) {
            assert!(round < TRIES, "no stale read is served");
            let answer = client.get(peer, context.clone(), &key, 40).await;
            if answer.region_error.is_none() {
                assert_eq!((answer.error, answer.value), (None, bytes("new")));
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        let now = client.clients.timestamp().await;
        // The next one or two beats bring it above that.
        for round in 0.. {
            assert!(round < TRIES, "the safe timestamp stays");
            let request = kv::StoreSafeTsRequest::default();
            let answer: kv::StoreSafeTsResponse = client.clients.store(peer).tikv("GetStoreSafeTS", &request).await;
            if answer.safe_ts >= now {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        (place, peer, now)
    });
    // Nobody is left but that follower.
    let others: Vec<usize> = (0..3).filter(|number| cluster.members[*number].store_id != peer.store_id).collect();
    others.into_iter().for_each(|number| cluster.kill(number));
    on_a_runtime(async {
        let number = cluster.members.iter().position(|member| member.store_id == peer.store_id).expect("a node");
        let address = cluster.members[number].address.parse().expect("an address");
        let store = Rpc::connect(address).await;
        let get = async |ts: u64, stale_read: bool| {
            let context = Context { replica_read: !stale_read, stale_read, ..place.context(peer) };
            let request =
                kv::GetRequest { context: Some(context), key: key.clone(), version: ts, need_commit_ts: false };
            store.tikv::<kv::GetResponse>("KvGet", &request).await
        };
        for (ts, expected) in [(20, "old"), (39, "old"), (40, "new"), (now, "new")] {
            let answer = get(ts, true).await;
            assert_eq!((answer.region_error, answer.error, answer.value), (None, None, bytes(expected)), "{ts}");
        }
        assert!(get(40, false).await.region_error.is_some(), "whoever wants what is acknowledged asks the leader");
        let later = now + (3_600_000 << 18);
        assert!(get(later, true).await.region_error.is_some(), "nobody knows what will be committed");
    });
}

/// Orders every region's leader to another store; how many orders were taken.
fn move_leaders(cluster: &Cluster) -> usize {
    let regions = cluster.regions();
    let orders = regions.iter().filter_map(|region| {
        let peers = region["peers"].as_array()?;
        let other = peers.iter().map(|peer| &peer["store_id"]).find(|store| **store != region["leader"]["store_id"])?;
        Some(json!({ "name": "transfer-leader", "region_id": region["id"], "to_store_id": other }))
    });
    orders.filter(|order| cluster.order(order)).count()
}

/// Kills the node with most leaders while it has locks that nobody else knows of, and starts it again.
fn kill_a_holder_of_locks(cluster: &mut Cluster) {
    let mut holder = 0;
    wait_for("locks in memory", || {
        holder = cluster.with_most_leaders();
        cluster.metric(holder, "basalt_shard_lock_memory_bytes") > 0
    });
    cluster.kill(holder);
    std::thread::sleep(Duration::from_secs(2));
    cluster.launch(holder);
    cluster.wait_for_replicas(3);
}

#[test]
fn a_bank_whose_locks_die_with_their_nodes_misses_no_transfer() {
    const KILLS: usize = 3;
    let mut cluster = Cluster::replicated(
        3,
        1,
        "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n",
    );
    on_a_runtime(async {
        let client = Client { clients: Clients::connect(&cluster).await, dead: None };
        client.split(&(10..ACCOUNTS).step_by(10).map(|i| bytes(account(i))).collect::<Vec<_>>()).await;
        let bank = txn::client(&cluster.pd).await;
        open_bank(&bank).await;
        let mut moved = 0;
        let trouble = async {
            for _ in 0..KILLS {
                tokio::time::sleep(Duration::from_secs(1)).await;
                moved += tokio::task::block_in_place(|| move_leaders(&cluster));
                tokio::time::sleep(Duration::from_secs(1)).await;
                tokio::task::block_in_place(|| kill_a_holder_of_locks(&mut cluster));
            }
        };
        let used = pessimistic_bank::use_bank(bank, trouble).await;
        println!("{KILLS} kills, {moved} leaders moved: {used:?}");
        assert!(moved > KILLS && used.transfers > 50 && used.looks > 5, "{moved} {used:?}");
    });
    cluster.compare();
}
