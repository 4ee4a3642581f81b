//! Scripted scenarios for injected transaction bugs.

use std::cell::RefCell;
use std::rc::Rc;
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use engine::sim::SimEngineFaults;
use proto::command::RegionCommand;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::prewrite_request::PessimisticAction;
use shard::InjectedBug;

use super::requests::{RpcError, RpcFaults, STALE_READ_BASE, TxnClient};
use crate::sim::cluster::{Cluster, RECOVERY_LIMIT};
use crate::sim::pd_group::PD_ENDPOINTS;

/// Repetitions of a scenario that depends on timing.
const ROUNDS: u64 = 12;
/// The delay of a stalled disk or blocking pool: longer than two leader changes, and shorter than the client's timeout.
const STALL: Duration = Duration::from_millis(1800);
/// Time for the nodes to learn of a safe point and collect their garbage.
const GC_DELAY: Duration = Duration::from_secs(20);
/// So many keys that their writes would not fit into one turn if each were proposed separately.
const MANY_KEYS: u64 = 6000;

/// The slot for the result of a request in flight.
type Pending<T> = Rc<RefCell<Option<Result<T, RpcError>>>>;

impl Cluster {
    pub(in crate::sim) fn run_txn_scenario(&mut self, bug: InjectedBug) {
        self.start_scenario();
        let client = TxnClient::new(PD_ENDPOINTS, self.seed, RpcFaults::default(), &Rc::default());
        match bug {
            InjectedBug::GcIgnoresSafePoint => self.read_at_safe_point(&client),
            InjectedBug::MaxTsNotSynced => self.commit_after_leader_change(&client),
            InjectedBug::TxnSkipsTermCheck => self.prewrite_across_terms(&client),
            InjectedBug::TxnSplitAcrossEntries => self.crash_during_large_commit(&client),
            InjectedBug::MissingSecondaryNotRolledBack => self.prewrite_missing_secondary(&client),
            InjectedBug::ReplicaReadBeforeEngineWrite => self.read_at_replicas(&client),
            InjectedBug::ReplacedMemoryLockNotRemoved => self.relock_after_commit(&client),
            InjectedBug::SafeTsIgnoresAppliedIndex => self.stale_read_on_slow_follower(&client),
            InjectedBug::StaleReadRaisesMaxTs => self.read_ahead_of_pd(&client),
            InjectedBug::MaxTsInvalidatedPerCore => self.elect_without_pd(&client),
            _ => panic!("{bug:?} has no scenario"),
        }
    }

    /// Runs `future` on the client machine, and panics if it fails.
    pub(super) fn must_succeed<T: 'static>(&self, future: impl Future<Output = Result<T, RpcError>> + 'static) -> T {
        self.block_on(RECOVERY_LIMIT, future).unwrap_or_else(|lost| panic!("seed {}: {lost:?}", self.seed))
    }

    pub(super) fn timestamp(&self, client: &Rc<TxnClient>) -> u64 {
        let client = client.clone();
        self.must_succeed(async move { client.timestamp().await })
    }

    /// Sends a command without waiting for its response.
    pub(super) fn send<C: RegionCommand>(
        &self,
        client: &Rc<TxnClient>,
        key: &Bytes,
        command: C,
    ) -> Pending<C::Response> {
        let pending = Pending::default();
        let (client, key, slot) = (client.clone(), key.clone(), pending.clone());
        self.sim.spawn_on(self.client, async move {
            let response = client.probe(&key, &command, None).await;
            *slot.borrow_mut() = Some(response);
        });
        pending
    }

    /// Transfers the leadership to the next node. Returns the old leader's node.
    pub(in crate::sim) fn change_leader(&mut self) -> usize {
        let leader = self.must_get_leader();
        let next = (leader.node + 1) % self.nodes.len();
        assert!(self.transfer_leader(&leader, next), "seed {}: the transfer to node {next} failed", self.seed);
        leader.node
    }

    /// The safe point is between two writes of a key. After GC, a read at the safe point must see the first write.
    fn read_at_safe_point(&mut self, client: &Rc<TxnClient>) {
        let (key, writer) = (key(0), client.clone());
        let get = self.must_succeed(async move {
            let key = slice::from_ref(&key);
            commit(&writer, &one_pc_prewrite(key, writer.timestamp().await?)).await?;
            let version = writer.timestamp().await?;
            commit(&writer, &one_pc_prewrite(key, writer.timestamp().await?)).await?;
            let raised = writer.inner.pd.advance_safe_point(version).await;
            raised.map_err(|status| RpcError::Rejected(status.message))?;
            Ok(kv::GetRequest { key: key[0].clone(), version, ..Default::default() })
        });
        self.sim.run_for(GC_DELAY);
        let reader = client.clone();
        let response = self.must_succeed(async move { reader.call(&get.key, &get).await });
        assert!(!response.not_found, "seed {}: GC removed a live version", self.seed);
    }

    /// A key is read, the leader changes, and an older transaction commits the key. It must commit above the read.
    fn commit_after_leader_change(&mut self, client: &Rc<TxnClient>) {
        for number in 0..ROUNDS {
            let (key, start_ts) = (key(number), self.timestamp(client));
            let version = self.timestamp(client);
            let get = kv::GetRequest { key: key.clone(), version, ..Default::default() };
            let reader = client.clone();
            self.must_succeed(async move { reader.call(&get.key, &get).await });
            self.change_leader();
            let (writer, request) = (client.clone(), one_pc_prewrite(&[key], start_ts));
            let commit_ts = self.must_succeed(async move { commit(&writer, &request).await });
            assert!(commit_ts > version, "seed {}: read at {version}, written at {commit_ts}", self.seed);
        }
    }

    /// A prewrite reads its key and stalls. Meanwhile another leader commits a later transaction on that key, and
    /// transfers the leadership back. The prewrite must not succeed on its outdated read.
    fn prewrite_across_terms(&mut self, client: &Rc<TxnClient>) {
        self.set_engine_faults(|faults| SimEngineFaults { not_cached_one_in: 1, ..faults });
        for number in 0..ROUNDS {
            let (key, start_ts) = (key(number), self.timestamp(client));
            let old_leader = self.hot_key_leader().map_or(0, |leader| leader.node);
            let node = self.nodes[old_leader].sim;
            self.sim.slow_pool(node, STALL);
            // A put may pass its conflict check without a read.
            let mut insert = prewrite(slice::from_ref(&key), start_ts);
            insert.mutations[0].op = kv::Op::Insert as i32;
            let pending = self.send(client, &key, insert);
            self.sim.run_for(Duration::from_millis(10));
            self.change_leader();
            let (writer, request) = (client.clone(), one_pc_prewrite(&[key], self.timestamp(client)));
            self.must_succeed(async move { commit(&writer, &request).await });
            if let Some(leader) = self.hot_key_leader() {
                self.transfer_leader(&leader, old_leader);
            }
            self.sim.slow_pool(node, Duration::ZERO);
            assert!(self.sim.run_until(RECOVERY_LIMIT, || pending.borrow().is_some()), "seed {}", self.seed);
            let is_granted = matches!(&*pending.borrow(), Some(Ok(response)) if response.errors.is_empty());
            assert!(!is_granted, "seed {}: a prewrite missed a newer commit", self.seed);
        }
    }

    /// A leader crashes during a large 1PC transaction, which must stay atomic.
    fn crash_during_large_commit(&mut self, client: &Rc<TxnClient>) {
        let keys: Vec<Bytes> = (0..MANY_KEYS).map(key).collect();
        let mut max_written = 0;
        for _ in 0..ROUNDS {
            let start_ts = self.timestamp(client);
            let leader = self.must_get_leader();
            let value = Bytes::from(start_ts.to_string());
            let mut request = one_pc_prewrite(&keys, start_ts);
            request.mutations.iter_mut().for_each(|mutation| mutation.value = value.clone());
            self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::from_millis(20)));
            let _pending = self.send(client, &keys[0], request);
            self.wait_ms(10, 150);
            self.kill(leader.node);
            self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::ZERO));
            self.restart_node(leader.node);
            let (reader, first) = (client.clone(), keys[0].clone());
            let found = self.must_succeed(async move {
                let ts = reader.timestamp().await?;
                reader.scan(&first, &key(MANY_KEYS), ts).await
            });
            let new = found.iter().filter(|(_, found)| *found == value).count() as u64;
            assert!(new == 0 || new == MANY_KEYS, "seed {}: {new} of {MANY_KEYS} keys were written", self.seed);
            max_written = max_written.max(new);
        }
        assert!(max_written == MANY_KEYS, "seed {}: no transaction committed", self.seed);
    }

    /// A secondary that CheckSecondaryLocks found missing must never be prewritten.
    fn prewrite_missing_secondary(&mut self, client: &Rc<TxnClient>) {
        let (key, start_ts, client) = (key(0), self.timestamp(client), client.clone());
        let errors = self.must_succeed(async move {
            let check = kv::CheckSecondaryLocksRequest {
                keys: vec![key.clone()],
                start_version: start_ts,
                ..Default::default()
            };
            client.call(&key, &check).await?;
            Ok(client.call(&key, &prewrite(slice::from_ref(&key), start_ts)).await?.errors)
        });
        assert!(!errors.is_empty(), "seed {}: a secondary was prewritten after it was found missing", self.seed);
    }

    /// Replica reads must see the entries that a follower has applied, even while its engine is stalled and their write
    /// batch still waits to be written.
    fn read_at_replicas(&mut self, client: &Rc<TxnClient>) {
        self.set_engine_faults(|faults| SimEngineFaults { incomplete_one_in: 2, ..faults });
        for number in 0..ROUNDS * 10 {
            let (key, start_ts, client) = (key(number), self.timestamp(client), client.clone());
            let responses = self.must_succeed(async move {
                commit(&client, &one_pc_prewrite(slice::from_ref(&key), start_ts)).await?;
                let get = kv::GetRequest { key, version: client.timestamp().await?, ..Default::default() };
                let mut responses = Vec::new();
                for replica in 0..3 {
                    responses.extend(client.probe(&get.key, &get, Some(replica)).await);
                }
                Ok(responses)
            });
            let missing = responses.iter().any(|response| response.not_found);
            assert!(!missing, "seed {}: a replica read missed an earlier commit", self.seed);
        }
    }

    /// A follower receives a resolved ts while its slow disk keeps it from applying the earlier commits.
    fn stale_read_on_slow_follower(&mut self, client: &Rc<TxnClient>) {
        for number in 0..ROUNDS {
            let follower = (self.must_get_leader().node + 1) % self.nodes.len();
            let follower = self.nodes[follower].sim;
            self.sim.disk(follower).slow(STALL);
            let (key, start_ts, client) = (key(number), self.timestamp(client), client.clone());
            let responses = self.must_succeed(async move {
                commit(&client, &one_pc_prewrite(slice::from_ref(&key), start_ts)).await?;
                let get = kv::GetRequest { key, version: client.timestamp().await?, ..Default::default() };
                executor::sleep(STALL / 4).await;
                let mut responses = Vec::new();
                for replica in STALE_READ_BASE..STALE_READ_BASE + 3 {
                    responses.extend(client.probe(&get.key, &get, Some(replica)).await);
                }
                Ok(responses)
            });
            let missing = responses.iter().any(|response| response.not_found);
            assert!(!missing, "seed {}: a stale read missed an earlier commit", self.seed);
            self.sim.disk(follower).slow(Duration::ZERO);
            self.sim.run_for(2 * STALL);
        }
    }

    /// Takes a pessimistic lock, which the leader keeps in memory. Returns its key and its timestamp.
    pub(in crate::sim) fn take_memory_lock(&self) -> (Bytes, u64) {
        let client = TxnClient::new(PD_ENDPOINTS, self.seed, RpcFaults::default(), &Rc::default());
        let (key, start_ts) = (key(0), self.timestamp(&client));
        self.must_succeed(async move {
            let lock = kv::PessimisticLockRequest {
                mutations: vec![kv::Mutation {
                    op: kv::Op::PessimisticLock as i32,
                    key: key.clone(),
                    ..Default::default()
                }],
                primary_lock: key.clone(),
                start_version: start_ts,
                for_update_ts: start_ts,
                lock_ttl: 60_000,
                is_first_lock: true,
                ..Default::default()
            };
            let locked = client.call(&key, &lock).await?;
            assert!(locked.errors.is_empty(), "{locked:?}");
            Ok((key, start_ts))
        })
    }

    /// A pessimistic lock is acquired, prewritten and committed. The key must then be unlocked.
    fn relock_after_commit(&mut self, client: &Rc<TxnClient>) {
        let ((key, start_ts), client) = (self.take_memory_lock(), client.clone());
        let errors = self.must_succeed(async move {
            let keys = [key.clone()];
            let prewrite = kv::PrewriteRequest {
                for_update_ts: start_ts,
                pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck as i32],
                ..prewrite(&keys, start_ts)
            };
            let prewritten = client.call(&key, &prewrite).await?;
            assert!(prewritten.errors.is_empty(), "{prewritten:?}");
            let commit = kv::CommitRequest {
                start_version: start_ts,
                keys: keys.to_vec(),
                commit_version: client.timestamp().await?,
                ..Default::default()
            };
            let committed = client.call(&key, &commit).await?;
            assert!(committed.error.is_none(), "{committed:?}");
            let next = client.timestamp().await?;
            Ok(client.call(&key, &self::prewrite(&keys, next)).await?.errors)
        });
        assert!(errors.is_empty(), "seed {}: a committed transaction still locks its key: {errors:?}", self.seed);
    }
}

fn key(number: u64) -> Bytes {
    format!("story-{number:05}").into()
}

fn prewrite(keys: &[Bytes], start_ts: u64) -> kv::PrewriteRequest {
    let put = |key: &Bytes| kv::Mutation {
        op: kv::Op::Put as i32,
        key: key.clone(),
        value: "value".into(),
        ..Default::default()
    };
    kv::PrewriteRequest {
        mutations: keys.iter().map(put).collect(),
        primary_lock: keys[0].clone(),
        start_version: start_ts,
        lock_ttl: 60_000,
        txn_size: keys.len() as u64,
        ..Default::default()
    }
}

pub(super) fn one_pc_prewrite(keys: &[Bytes], start_ts: u64) -> kv::PrewriteRequest {
    kv::PrewriteRequest { try_one_pc: true, ..prewrite(keys, start_ts) }
}

/// Sends a 1PC prewrite and returns its commit timestamp.
pub(super) async fn commit(client: &TxnClient, request: &kv::PrewriteRequest) -> Result<u64, RpcError> {
    match client.call(&request.primary_lock, request).await? {
        response if response.one_pc_commit_ts > 0 => Ok(response.one_pc_commit_ts),
        response => Err(RpcError::Rejected(format!("{:?}", response.errors))),
    }
}
