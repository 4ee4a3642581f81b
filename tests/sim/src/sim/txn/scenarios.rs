//! Stories of mistakes with transactions, each with the few requests that show it.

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

use super::requests::{Lost, Mishaps, Requests, STALE_FROM};
use crate::sim::cluster::{RECOVERY_LIMIT, World};
use crate::sim::pd_group::PD_ENDPOINTS;

/// How often a story is told that waits for the right moment.
const TIMES: u64 = 12;
/// Longer than two changes of the leader take, and shorter than clients wait.
const HANG: Duration = Duration::from_millis(1800);
/// Until nodes have heard of a safe point, and gone through what they have.
const COLLECTED: Duration = Duration::from_secs(20);
/// Keys of a transaction whose changes would not fit into one turn if each were proposed by itself.
const MANY: u64 = 6000;

/// What has come of a request that was sent a while ago.
type Pending<T> = Rc<RefCell<Option<Result<T, Lost>>>>;

impl World {
    /// See [`World::tell`].
    pub(in crate::sim) fn tell_of_transactions(&mut self, mistake: InjectedBug) {
        self.begin_story();
        let requests = Requests::new(PD_ENDPOINTS, self.seed, Mishaps::default(), &Rc::default());
        match mistake {
            InjectedBug::GcDropsLive => self.read_at_the_safe_point(&requests),
            InjectedBug::MaxTsNotSynced => self.commit_behind_readers(&requests),
            InjectedBug::TxnAcrossTerms => self.prewrite_across_terms(&requests),
            InjectedBug::TxnCutApart => self.commit_much_at_once(&requests),
            InjectedBug::MissingSecondaryMayCome => self.look_for_a_secondary(&requests),
            InjectedBug::ReadBeforeWritten => self.read_at_replicas(&requests),
            InjectedBug::ReplacedLockRemembered => self.lock_twice(&requests),
            InjectedBug::SafeBeforeApplied => self.read_the_past_behind_a_slow_disk(&requests),
            InjectedBug::StaleReadRaisesMaxTs => self.read_ahead_of_pd(&requests),
            InjectedBug::MaxTsInvalidatedPerCore => self.elect_a_node_without_pd(&requests),
            _ => panic!("{mistake:?} has no story"),
        }
    }

    /// Waits for what must be answered in the end.
    pub(super) fn told<T: 'static>(&self, story: impl Future<Output = Result<T, Lost>> + 'static) -> T {
        self.ask(RECOVERY_LIMIT, story).unwrap_or_else(|lost| panic!("seed {}: {lost:?}", self.seed))
    }

    fn timestamp(&self, requests: &Rc<Requests>) -> u64 {
        let requests = requests.clone();
        self.told(async move { requests.timestamp().await })
    }

    /// Sends a command and does not wait for its answer.
    fn send<C: RegionCommand>(&self, requests: &Rc<Requests>, key: &Bytes, command: C) -> Pending<C::Answer> {
        let pending = Pending::default();
        let (requests, key, slot) = (requests.clone(), key.clone(), pending.clone());
        self.sim.spawn_on(self.client, async move {
            let answer = requests.probe(&key, &command, None).await;
            *slot.borrow_mut() = Some(answer);
        });
        pending
    }

    /// Has another node lead; answers with the one that led.
    pub(in crate::sim) fn change_leader(&mut self) -> usize {
        let lead = self.must_lead();
        let next = (lead.at + 1) % self.nodes.len();
        assert!(self.hand_over(&lead, next), "seed {}: node {next} does not lead", self.seed);
        lead.at
    }

    /// Garbage is collected up to a moment between two writes of a key: who reads at that moment sees the first one.
    fn read_at_the_safe_point(&mut self, requests: &Rc<Requests>) {
        let (key, writer) = (key(0), requests.clone());
        let get = self.told(async move {
            let key = slice::from_ref(&key);
            commit(&writer, &at_once(key, writer.timestamp().await?)).await?;
            let version = writer.timestamp().await?;
            commit(&writer, &at_once(key, writer.timestamp().await?)).await?;
            let raised = writer.client.pd.raise_safe_point(version).await;
            raised.map_err(|status| Lost::Refused(status.message))?;
            Ok(kv::GetRequest { key: key[0].clone(), version, ..Default::default() })
        });
        self.sim.run_for(COLLECTED);
        let reader = requests.clone();
        let answer = self.told(async move { reader.call(&get.key, &get).await });
        assert!(!answer.not_found, "seed {}: a version was collected that is not garbage", self.seed);
    }

    /// A key is read, another node leads, and a transaction commits that began before: behind the reader.
    fn commit_behind_readers(&mut self, requests: &Rc<Requests>) {
        for number in 0..TIMES {
            let (key, start_ts) = (key(number), self.timestamp(requests));
            let version = self.timestamp(requests);
            let get = kv::GetRequest { key: key.clone(), version, ..Default::default() };
            let reader = requests.clone();
            self.told(async move { reader.call(&get.key, &get).await });
            self.change_leader();
            let (writer, request) = (requests.clone(), at_once(&[key], start_ts));
            let commit_ts = self.told(async move { commit(&writer, &request).await });
            assert!(commit_ts > version, "seed {}: read at {version}, written at {commit_ts}", self.seed);
        }
    }

    /// A prewrite looks at its key; before it writes, another node leads, takes a later transaction, and hands back.
    fn prewrite_across_terms(&mut self, requests: &Rc<Requests>) {
        self.have_engines(|faults| SimEngineFaults { not_cached_one_in: 1, ..faults });
        for number in 0..TIMES {
            let (key, start_ts) = (key(number), self.timestamp(requests));
            let leader = self.hot_lead().map_or(0, |lead| lead.at);
            let node = self.nodes[leader].sim;
            self.sim.slow_helpers(node, HANG);
            let pending = self.send(requests, &key, prewrite(slice::from_ref(&key), start_ts));
            self.sim.run_for(Duration::from_millis(10));
            self.change_leader();
            let (writer, request) = (requests.clone(), at_once(&[key], self.timestamp(requests)));
            self.told(async move { commit(&writer, &request).await });
            if let Some(lead) = self.hot_lead() {
                self.hand_over(&lead, leader);
            }
            self.sim.slow_helpers(node, Duration::ZERO);
            assert!(self.sim.run_until(RECOVERY_LIMIT, || pending.borrow().is_some()), "seed {}", self.seed);
            let is_granted = matches!(&*pending.borrow(), Some(Ok(answer)) if answer.errors.is_empty());
            assert!(!is_granted, "seed {}: a prewrite did not see what was committed since", self.seed);
        }
    }

    /// A leader crashes while a large transaction commits at once: all of it is there, or nothing.
    fn commit_much_at_once(&mut self, requests: &Rc<Requests>) {
        let keys: Vec<Bytes> = (0..MANY).map(key).collect();
        let mut most = 0;
        for _ in 0..TIMES {
            let start_ts = self.timestamp(requests);
            let lead = self.must_lead();
            let value = Bytes::from(start_ts.to_string());
            let mut request = at_once(&keys, start_ts);
            request.mutations.iter_mut().for_each(|mutation| mutation.value = value.clone());
            self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::from_millis(20)));
            let _pending = self.send(requests, &keys[0], request);
            self.pass(10, 150);
            self.kill(lead.at);
            self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::ZERO));
            self.restart_node(lead.at);
            let (reader, first) = (requests.clone(), keys[0].clone());
            let found = self.told(async move {
                let ts = reader.timestamp().await?;
                reader.scan(&first, &key(MANY), ts).await
            });
            let new = found.iter().filter(|(_, found)| *found == value).count() as u64;
            assert!(new == 0 || new == MANY, "seed {}: {new} of {MANY} keys were written", self.seed);
            most = most.max(new);
        }
        assert!(most == MANY, "seed {}: no transaction committed", self.seed);
    }

    /// Who looks for a secondary and finds none has to be right for ever.
    fn look_for_a_secondary(&mut self, requests: &Rc<Requests>) {
        let (key, start_ts, requests) = (key(0), self.timestamp(requests), requests.clone());
        let errors = self.told(async move {
            let look = kv::CheckSecondaryLocksRequest {
                keys: vec![key.clone()],
                start_version: start_ts,
                ..Default::default()
            };
            requests.call(&key, &look).await?;
            Ok(requests.call(&key, &prewrite(slice::from_ref(&key), start_ts)).await?.errors)
        });
        assert!(!errors.is_empty(), "seed {}: a secondary that was found missing has come", self.seed);
    }

    /// Followers have applied what was committed, and their engines have yet to make room for it.
    fn read_at_replicas(&mut self, requests: &Rc<Requests>) {
        self.have_engines(|faults| SimEngineFaults { incomplete_one_in: 2, ..faults });
        for number in 0..TIMES * 10 {
            let (key, start_ts, requests) = (key(number), self.timestamp(requests), requests.clone());
            let answers = self.told(async move {
                commit(&requests, &at_once(slice::from_ref(&key), start_ts)).await?;
                let get = kv::GetRequest { key, version: requests.timestamp().await?, ..Default::default() };
                let mut answers = Vec::new();
                for replica in 0..3 {
                    answers.extend(requests.probe(&get.key, &get, Some(replica)).await);
                }
                Ok(answers)
            });
            let missing = answers.iter().any(|answer| answer.not_found);
            assert!(!missing, "seed {}: a replica does not read what was written before", self.seed);
        }
    }

    /// A follower hears up to when its region is resolved while its disk keeps it from applying what has committed before.
    fn read_the_past_behind_a_slow_disk(&mut self, requests: &Rc<Requests>) {
        for number in 0..TIMES {
            let follower = (self.must_lead().at + 1) % self.nodes.len();
            let follower = self.nodes[follower].sim;
            self.sim.disk(follower).slow(HANG);
            let (key, start_ts, requests) = (key(number), self.timestamp(requests), requests.clone());
            let answers = self.told(async move {
                commit(&requests, &at_once(slice::from_ref(&key), start_ts)).await?;
                let get = kv::GetRequest { key, version: requests.timestamp().await?, ..Default::default() };
                executor::sleep(HANG / 4).await;
                let mut answers = Vec::new();
                for replica in STALE_FROM..STALE_FROM + 3 {
                    answers.extend(requests.probe(&get.key, &get, Some(replica)).await);
                }
                Ok(answers)
            });
            let missing = answers.iter().any(|answer| answer.not_found);
            assert!(!missing, "seed {}: a stale read does not find what was written before", self.seed);
            self.sim.disk(follower).slow(Duration::ZERO);
            self.sim.run_for(2 * HANG);
        }
    }

    /// A pessimistic lock is taken, prewritten and committed; then the key is free.
    fn lock_twice(&mut self, requests: &Rc<Requests>) {
        let (key, start_ts, requests) = (key(0), self.timestamp(requests), requests.clone());
        let errors = self.told(async move {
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
            let locked = requests.call(&key, &lock).await?;
            assert!(locked.errors.is_empty(), "{locked:?}");
            let keys = [key.clone()];
            let prewrite = kv::PrewriteRequest {
                for_update_ts: start_ts,
                pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck as i32],
                ..prewrite(&keys, start_ts)
            };
            let prewritten = requests.call(&key, &prewrite).await?;
            assert!(prewritten.errors.is_empty(), "{prewritten:?}");
            let commit = kv::CommitRequest {
                start_version: start_ts,
                keys: keys.to_vec(),
                commit_version: requests.timestamp().await?,
                ..Default::default()
            };
            let committed = requests.call(&key, &commit).await?;
            assert!(committed.error.is_none(), "{committed:?}");
            let next = requests.timestamp().await?;
            Ok(requests.call(&key, &self::prewrite(&keys, next)).await?.errors)
        });
        assert!(errors.is_empty(), "seed {}: a transaction that has committed holds its key: {errors:?}", self.seed);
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

/// A transaction that commits in one phase.
pub(super) fn at_once(keys: &[Bytes], start_ts: u64) -> kv::PrewriteRequest {
    kv::PrewriteRequest { try_one_pc: true, ..prewrite(keys, start_ts) }
}

/// Answers with the timestamp at which `request` has committed.
pub(super) async fn commit(requests: &Requests, request: &kv::PrewriteRequest) -> Result<u64, Lost> {
    match requests.call(&request.primary_lock, request).await? {
        answer if answer.one_pc_commit_ts > 0 => Ok(answer.one_pc_commit_ts),
        answer => Err(Lost::Refused(format!("{:?}", answer.errors))),
    }
}
