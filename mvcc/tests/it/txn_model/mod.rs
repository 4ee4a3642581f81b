//! Checks transaction guarantees on random histories in one region, with dying clients and duplicate or late requests.
//!
//! The model follows the responses to clients. A transaction is committed once its primary is, or once an async commit
//! has all its locks. It is rolled back once its primary is. Both outcomes are final.
//!
//! Each step is also checked against [`invariants`], which catch bugs that clients would rarely notice: a collapsed
//! protected rollback, a read that bypasses a lock at the lock's own timestamps, an orphan long value after a rollback,
//! and an async commit or 1PC that fails to fall back.
//!
//! In two of three histories, pessimistic locks stay in memory within a quota and are lost at random. Each command also
//! runs on a copy of the region with all locks stored, and must give the same result.

mod flashback;
mod invariants;

use std::collections::BTreeSet;

use crate::raw_support::View;
use crate::txn_support::Region;
use base::Prng;
use bytes::Bytes;
use mvcc::Modify;
use mvcc::raw::Step;
use mvcc::txn::{
    PessimisticLocks, Plan, Planned, ReadOptions, Reader, Scan, ScanRequest, TimeStamp, TxnError, command, get, key,
};
use proto::kvrpcpb as kv;
use proto::kvrpcpb::prewrite_request::PessimisticAction;

const SEEDS: u64 = 3000;
const STEPS: u64 = 250;
/// How far above the last allocated timestamp an async commit or 1PC may commit.
const AHEAD_MAX: u64 = 40;
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitMode {
    TwoPc,
    Async,
    OnePc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Open,
    Committed(u64),
    RolledBack,
}

/// A transaction as its client knows it.
#[derive(Clone, Debug)]
struct Txn {
    start_ts: u64,
    /// The first key is the primary.
    writes: Vec<(Bytes, Option<Bytes>)>,
    mode: CommitMode,
    /// 0 for an optimistic transaction.
    for_update_ts: u64,
    /// Keys that were locked pessimistically.
    locked: BTreeSet<usize>,
    prewritten: BTreeSet<usize>,
    min_commit_ts: u64,
    /// Above it, async commit and 1PC fall back to 2PC. 0 means no bound.
    max_commit_ts: u64,
    /// Its prewrites set `min_commit_ts`, so readers can push it.
    pushable: bool,
    /// How far its requested `min_commit_ts` is above the last allocated timestamp.
    ahead: u64,
    /// Async commit or 1PC has fallen back to 2PC.
    falls_back: bool,
    commit_ts: u64,
    outcome: Outcome,
    /// Its client rolled it back without a lock. The record is unprotected, so the next rollback may collapse it.
    is_unprotected: bool,
}

/// The result of resolving a lock that blocks a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resolution {
    Wait,
    /// The transaction will commit above the read.
    Pushed,
    /// The transaction has committed at or below the read, which can read through the lock.
    Committed,
    Resolved,
}

#[derive(Default)]
struct Counts {
    committed: u64,
    async_committed: u64,
    one_phase: u64,
    rolled_back: u64,
    conflicts: u64,
    reads: u64,
    pushed: u64,
    resolved: u64,
    /// Successful prewrites of transactions that had already finished.
    late: u64,
    fell_back: u64,
    boundary_reads: u64,
    /// In-memory pessimistic locks that leader changes have lost.
    lost: u64,
    flashed_back: u64,
    /// Commands that had to wait for the TSO to pass an existing commit.
    unseen: u64,
}

struct World {
    seed: u64,
    prng: Prng,
    now: u64,
    region: Region,
    txns: Vec<Txn>,
    /// The key, timestamp and result of each read.
    reads: Vec<(Bytes, u64, Option<Bytes>)>,
    counts: Counts,
}

impl World {
    fn new(seed: u64) -> World {
        // A quota for no locks, for two or three, or for all.
        let quota = [0, 900, 1 << 20][seed as usize % 3];
        World {
            seed,
            prng: Prng::new(seed),
            now: 10,
            region: Region::with_memory_quota(quota),
            txns: Vec::new(),
            reads: Vec::new(),
            counts: Counts::default(),
        }
    }

    fn ts(&mut self) -> u64 {
        self.now += 1 + self.prng.below(3);
        self.now
    }

    fn run<T: PartialEq + std::fmt::Debug>(
        &mut self,
        work: impl Fn(&Reader<'_, View>) -> Result<Planned<T>, TxnError>,
    ) -> Result<T, TxnError> {
        let mut all_stored = self.region.stored();
        let planned = self.region.run(Some(&mut self.prng), &work);
        assert_eq!(
            planned,
            all_stored.run(None, &work),
            "seed {}: the result depends on whether locks are in memory",
            self.seed
        );
        let Planned { plan, response } = planned?;
        self.wait_for_tso();
        self.region.apply(&plan);
        all_stored.apply(&plan);
        assert_eq!(self.region.stored().cfs(), all_stored.cfs(), "seed {}: in memory {plan:?} differs", self.seed);
        if self.prng.one_in(3) {
            // Every request may be duplicated.
            let before = all_stored.cfs();
            match self.region.run(None, &work) {
                Ok(again) => self.region.apply(&again.plan),
                Err(error) => panic!("seed {}: a repeated command fails: {error}", self.seed),
            }
            let after = self.region.stored().cfs();
            assert_eq!(before, after, "seed {}: a repeated command is not idempotent", self.seed);
        }
        Ok(response)
    }

    /// Advances the TSO to the newest commit on the keys that the last command locks. An async commit or 1PC may have
    /// committed ahead of the TSO.
    fn wait_for_tso(&mut self) {
        self.counts.unseen += u64::from(self.region.overwritten_commit_ts.get().0 > self.now);
        self.now = self.now.max(self.region.overwritten_commit_ts.get().0);
    }

    fn begin(&mut self) {
        let start_ts = self.ts();
        let mut keys = KEYS.to_vec();
        self.prng.shuffle(&mut keys);
        let count = 1 + self.prng.below(3) as usize;
        let writes = keys[..count].iter().map(|key| {
            let value = (!self.prng.one_in(5)).then(|| {
                let times = if self.prng.one_in(4) { 100 } else { 1 };
                format!("{start_ts}/{key} ").repeat(times).into()
            });
            (Bytes::from_static(key.as_bytes()), value)
        });
        let writes = writes.collect();
        let mode =
            [CommitMode::TwoPc, CommitMode::TwoPc, CommitMode::Async, CommitMode::OnePc][self.prng.below(4) as usize];
        let is_pessimistic = self.prng.one_in(2);
        let max_commit_ts = if self.prng.one_in(3) { start_ts + self.prng.below(30) } else { 0 };
        let commits_ahead = mode != CommitMode::TwoPc && max_commit_ts == 0 && self.prng.one_in(3);
        self.txns.push(Txn {
            start_ts,
            writes,
            mode,
            for_update_ts: if is_pessimistic { start_ts } else { 0 },
            locked: BTreeSet::new(),
            prewritten: BTreeSet::new(),
            min_commit_ts: 0,
            max_commit_ts,
            pushable: self.prng.one_in(2),
            ahead: if commits_ahead { self.prng.below(AHEAD_MAX) } else { 0 },
            falls_back: false,
            commit_ts: 0,
            outcome: Outcome::Open,
            is_unprotected: false,
        });
    }

    /// Locks one more key of a pessimistic transaction.
    fn lock(&mut self, at: usize) {
        let txn = self.txns[at].clone();
        if txn.for_update_ts == 0 || !txn.prewritten.is_empty() || txn.outcome != Outcome::Open {
            return;
        }
        let force = self.prng.one_in(4);
        // A force lock may use an older `for_update_ts`.
        let for_update_ts = if force && self.prng.one_in(2) { txn.for_update_ts } else { self.ts() };
        let open: Vec<usize> = (0..txn.writes.len()).filter(|i| !txn.locked.contains(i)).collect();
        let Some(&i) = self.prng.pick(&open) else { return };
        let mut mutation = kv::Mutation { key: txn.writes[i].0.clone(), ..Default::default() };
        mutation.set_op(kv::Op::PessimisticLock);
        let mut request = kv::PessimisticLockRequest {
            mutations: vec![mutation],
            primary_lock: txn.writes[0].0.clone(),
            start_version: txn.start_ts,
            lock_ttl: 3000,
            for_update_ts,
            return_values: self.prng.one_in(2),
            ..Default::default()
        };
        if force {
            request.set_wake_up_mode(kv::PessimisticLockWakeUpMode::WakeUpModeForceLock);
        }
        self.region.lock_table.update_max_ts(command::pessimistic_lock_read_ts(&request));
        match self.run(|reader| command::pessimistic_lock(reader, &request)) {
            Ok(response) => {
                let conflict = response.results.first().map_or(0, |result| result.locked_with_conflict_ts);
                let value = response.values.first().cloned();
                let txn = &mut self.txns[at];
                txn.for_update_ts = for_update_ts.max(conflict).max(txn.for_update_ts);
                txn.locked.insert(i);
                if let Some(value) = value {
                    let expected = self.expected_value(&request.mutations[0].key, u64::MAX).unwrap_or_default();
                    assert_eq!(value, expected, "seed {}: a locked key's value is the newest", self.seed);
                }
            }
            Err(error) => self.check_lock_error(at, &error),
        }
    }

    fn request(&self, txn: &Txn, keys: &[usize]) -> kv::PrewriteRequest {
        let mutations = keys.iter().map(|i| {
            let (key, value) = &txn.writes[*i];
            let mut mutation =
                kv::Mutation { key: key.clone(), value: value.clone().unwrap_or_default(), ..Default::default() };
            mutation.set_op(if value.is_some() { kv::Op::Put } else { kv::Op::Del });
            mutation
        });
        let is_pessimistic = txn.for_update_ts != 0;
        let action = PessimisticAction::DoPessimisticCheck as i32;
        kv::PrewriteRequest {
            mutations: mutations.collect(),
            primary_lock: txn.writes[0].0.clone(),
            start_version: txn.start_ts,
            lock_ttl: 3000,
            for_update_ts: txn.for_update_ts,
            pessimistic_actions: if is_pessimistic { vec![action; keys.len()] } else { Vec::new() },
            min_commit_ts: match txn.ahead {
                0 if txn.pushable => txn.start_ts.max(txn.for_update_ts) + 1,
                0 => 0,
                ahead => self.now + ahead,
            },
            max_commit_ts: txn.max_commit_ts,
            use_async_commit: txn.mode == CommitMode::Async,
            secondaries: txn.writes[1..].iter().map(|(key, _)| key.clone()).collect(),
            try_one_pc: txn.mode == CommitMode::OnePc && keys.len() == txn.writes.len(),
            ..Default::default()
        }
    }

    fn prewrite(&mut self, at: usize) {
        let txn = self.txns[at].clone();
        if txn.for_update_ts != 0 && txn.locked.len() < txn.writes.len() {
            return self.lock(at);
        }
        // Prewrite all keys or one key, which may be a duplicate.
        let all: Vec<usize> = (0..txn.writes.len()).collect();
        let is_whole = txn.mode == CommitMode::OnePc || self.prng.one_in(2);
        let keys = if is_whole { all } else { vec![self.prng.below(txn.writes.len() as u64) as usize] };
        let request = self.request(&txn, &keys);
        let prewritten = self.region.run(Some(&mut self.prng), |reader| Ok(command::prewrite(reader, &request)?));
        let Planned { plan, response } = prewritten.expect("readable").finish(self.region.lock_table.max_ts());
        if !response.errors.is_empty() {
            assert_eq!(plan, Plan::default());
            if let Some(conflict) = &response.errors[0].conflict {
                self.counts.conflicts += 1;
                assert_ne!(
                    txn.outcome,
                    Outcome::Committed(conflict.conflict_commit_ts),
                    "the transaction conflicts with itself"
                );
            }
            assert!(
                !matches!(txn.outcome, Outcome::Committed(_)),
                "seed {}: a late prewrite failed: {:?}",
                self.seed,
                response.errors
            );
            let is_lock = response.errors.iter().all(|error| error.locked.is_some());
            if !is_lock && txn.outcome == Outcome::Open && self.prng.one_in(5) {
                self.roll_back(at);
            }
            return;
        }
        self.wait_for_tso();
        self.region.lock_table.insert(&plan.in_memory);
        self.region.apply(&plan);
        if txn.outcome != Outcome::Open {
            self.counts.late += 1;
            self.check_late(&txn, &response, &plan);
            return;
        }
        invariants::check_prewrite_response(&self.region, &request, &plan, &response, &format!("seed {}", self.seed));
        let count = keys.len();
        let txn = &mut self.txns[at];
        txn.prewritten.extend(keys);
        match txn.mode {
            CommitMode::TwoPc => {}
            CommitMode::OnePc => match response.one_pc_commit_ts {
                0 => txn.falls_back = true,
                ts => {
                    assert_eq!(count, txn.writes.len());
                    txn.outcome = Outcome::Committed(ts);
                    self.counts.one_phase += 1;
                }
            },
            CommitMode::Async => match response.min_commit_ts {
                0 => txn.falls_back = true,
                ts => txn.min_commit_ts = txn.min_commit_ts.max(ts),
            },
        }
        self.counts.fell_back += u64::from(txn.falls_back);
        if txn.mode == CommitMode::Async && !txn.falls_back && txn.prewritten.len() == txn.writes.len() {
            txn.outcome = Outcome::Committed(txn.min_commit_ts);
            self.counts.async_committed += 1;
        }
    }

    /// Checks that a late prewrite of a finished transaction did no harm.
    fn check_late(&self, txn: &Txn, response: &kv::PrewriteResponse, plan: &Plan) {
        let seed = self.seed;
        match txn.outcome {
            Outcome::RolledBack => {
                // An unresolved lock may still exist.
                let primary = key::encode(&txn.writes[0].0);
                let locks_again = |change: &Modify| matches!(change, Modify::Put { key, .. } if *key == primary);
                assert!(!plan.changes.iter().any(locks_again), "seed {seed}: the primary is locked after its rollback");
            }
            Outcome::Committed(ts) => {
                if plan.changes.is_empty() && txn.mode == CommitMode::OnePc && response.one_pc_commit_ts != 0 {
                    assert_eq!(response.one_pc_commit_ts, ts, "seed {seed}");
                }
                assert!(response.min_commit_ts <= ts, "seed {seed}: min_commit_ts is above the actual commit_ts");
            }
            Outcome::Open => {}
        }
    }

    fn check_lock_error(&mut self, at: usize, error: &TxnError) {
        match error {
            TxnError::KeyIsLocked(_) => {}
            TxnError::WriteConflict(_) => self.counts.conflicts += 1,
            TxnError::PessimisticLockRolledBack { .. } => {
                assert!(!matches!(self.txns[at].outcome, Outcome::Committed(_)), "seed {}", self.seed);
            }
            error => panic!("seed {}: {error}", self.seed),
        }
    }

    fn commit(&mut self, at: usize) {
        let txn = self.txns[at].clone();
        let is_ready = txn.prewritten.len() == txn.writes.len();
        if txn.outcome == Outcome::RolledBack
            || !is_ready
            || (txn.outcome == Outcome::Open && txn.mode == CommitMode::OnePc && !txn.falls_back)
        {
            return;
        }
        let commit_ts = match txn.outcome {
            Outcome::Committed(ts) => ts,
            // Reuse a `commit_ts` that may have been allocated much earlier.
            _ if txn.commit_ts != 0 && !self.prng.one_in(5) => txn.commit_ts,
            _ => self.ts(),
        };
        self.txns[at].commit_ts = commit_ts;
        if self.prng.one_in(2) {
            return;
        }
        let is_decided = txn.outcome != Outcome::Open;
        let count = 1 + self.prng.below(txn.writes.len() as u64) as usize;
        let keys = if is_decided { &txn.writes[..count] } else { &txn.writes[..1] };
        let request = kv::CommitRequest {
            start_version: txn.start_ts,
            keys: keys.iter().map(|(key, _)| key.clone()).collect(),
            commit_version: commit_ts,
            ..Default::default()
        };
        match self.run(|reader| command::commit(reader, &request)) {
            Ok(response) => {
                assert_eq!(response.commit_version, commit_ts);
                if !is_decided {
                    self.counts.committed += 1;
                    self.txns[at].outcome = Outcome::Committed(commit_ts);
                }
            }
            Err(TxnError::CommitTsExpired { min_commit_ts, .. }) if !is_decided => {
                self.counts.pushed += 1;
                assert!(min_commit_ts.0 > commit_ts);
                self.txns[at].commit_ts = 0;
            }
            // The model knows of every rollback, so no other error is possible.
            Err(error) => panic!("seed {}: {txn:?}: {error}", self.seed),
        }
    }

    fn roll_back(&mut self, at: usize) {
        let txn = self.txns[at].clone();
        let keys: Vec<Bytes> = txn.writes.iter().map(|(key, _)| key.clone()).collect();
        let request = kv::BatchRollbackRequest { start_version: txn.start_ts, keys, ..Default::default() };
        self.region.lock_table.update_max_ts(TimeStamp(txn.start_ts));
        let result = self.run(|reader| command::batch_rollback(reader, &request));
        match (txn.outcome, result) {
            (Outcome::Committed(_), Err(TxnError::Committed { .. })) => {}
            // `step` never rolls back a decided async commit, because its client would not.
            (Outcome::Open, Ok(_)) => {
                self.rolled_back(at);
                let view = self.region.view();
                let info = command::mvcc_by_key(&Reader::new(&view), &txn.writes[0].0).expect("readable");
                let records = info.writes.iter().filter(|write| write.commit_ts == txn.start_ts);
                self.txns[at].is_unprotected =
                    !records.into_iter().any(|write| write.has_overlapped_rollback || write.short_value == "p");
            }
            (Outcome::RolledBack, Ok(_)) => {}
            (outcome, result) => panic!("seed {}: {outcome:?} {result:?}", self.seed),
        }
    }

    fn rolled_back(&mut self, at: usize) {
        self.counts.rolled_back += 1;
        self.txns[at].outcome = Outcome::RolledBack;
    }

    fn find(&self, start_ts: u64) -> usize {
        self.txns.iter().position(|txn| txn.start_ts == start_ts).expect("a lock has a transaction")
    }

    /// Resolves a lock as a blocked reader at timestamp `caller` would. With `force`, the lock's TTL counts as expired.
    fn resolve(&mut self, info: &kv::LockInfo, caller: u64, force: bool) -> Resolution {
        let at = self.find(info.lock_version);
        let known = self.txns[at].outcome;
        let mut request = kv::CheckTxnStatusRequest {
            primary_key: info.primary_lock.clone(),
            lock_ts: info.lock_version,
            caller_start_ts: caller,
            current_ts: if force { u64::MAX } else { self.now },
            rollback_if_not_exist: true,
            verify_is_primary: true,
            ..Default::default()
        };
        self.region.lock_table.update_max_ts(command::check_txn_status_read_ts(&request));
        let mut status = self.run(|reader| command::check_txn_status(reader, &request)).expect("its primary");
        let mut outcome = None;
        if let Some(primary) = status.lock_info.clone().filter(|primary| primary.use_async_commit && force) {
            match self.check_secondaries(&primary) {
                Some(found) => outcome = Some(found),
                None => {
                    // A secondary has fallen back to an ordinary lock.
                    request.force_sync_commit = true;
                    status = self.run(|reader| command::check_txn_status(reader, &request)).expect("its primary");
                }
            }
        }
        let outcome = match (outcome, status.lock_info.is_some()) {
            (Some(outcome), _) => outcome,
            (None, true) => {
                let is_pushed = status.action() == kv::Action::MinCommitTsPushed;
                let min_commit_ts = status.lock_info.map_or(0, |lock| lock.min_commit_ts);
                assert!(!is_pushed || caller == u64::MAX || min_commit_ts > caller, "seed {}", self.seed);
                return if is_pushed { Resolution::Pushed } else { Resolution::Wait };
            }
            (None, false) if status.commit_version != 0 => Outcome::Committed(status.commit_version),
            (None, false) => Outcome::RolledBack,
        };
        match known {
            Outcome::Open if outcome == Outcome::RolledBack => self.rolled_back(at),
            Outcome::Open => {
                // Only an async commit is decided by its locks alone, and the model records that at the last prewrite.
                panic!("seed {}: {:?} is {outcome:?}, but its client was never told", self.seed, self.txns[at]);
            }
            known => assert_eq!(known, outcome, "seed {}: {:?}", self.seed, self.txns[at]),
        }
        self.counts.resolved += 1;
        if matches!(outcome, Outcome::Committed(ts) if ts <= caller) && self.prng.one_in(2) {
            return Resolution::Committed;
        }
        let commit_version = if let Outcome::Committed(ts) = outcome { ts } else { 0 };
        let is_lite = self.prng.one_in(2);
        let request = kv::ResolveLockRequest {
            start_version: info.lock_version,
            commit_version,
            keys: if is_lite { vec![info.key.clone()] } else { Vec::new() },
            ..Default::default()
        };
        if is_lite {
            self.run(|reader| command::resolve_keys(reader, &request)).expect("it was just found");
        } else {
            let decisions = command::decisions(&request).expect("commit_ts is above start_ts");
            let keys: Vec<Bytes> = self.txns[at].writes.iter().map(|(key, _)| key.clone()).collect();
            self.run(|reader| Ok(Planned { plan: command::resolve_scanned(reader, &decisions, &keys)?, response: () }))
                .expect("decided");
        }
        Resolution::Resolved
    }

    /// Returns the outcome of an async commit according to its locks, or `None` if it has fallen back.
    fn check_secondaries(&mut self, primary: &kv::LockInfo) -> Option<Outcome> {
        let request = kv::CheckSecondaryLocksRequest {
            keys: primary.secondaries.clone(),
            start_version: primary.lock_version,
            ..Default::default()
        };
        self.region.lock_table.update_max_ts(TimeStamp(primary.lock_version));
        let response = self.run(|reader| command::check_secondary_locks(reader, &request)).expect("readable");
        if response.locks.iter().any(|lock| !lock.use_async_commit) {
            return None;
        }
        if response.locks.len() == primary.secondaries.len() {
            let highest = response.locks.iter().map(|lock| lock.min_commit_ts).max().unwrap_or(0);
            return Some(Outcome::Committed(highest.max(primary.min_commit_ts)));
        }
        Some(match response.commit_ts {
            0 => Outcome::RolledBack,
            ts => Outcome::Committed(ts),
        })
    }

    /// Returns the value of a key at `ts`, according to the responses to clients.
    fn expected_value(&self, key: &Bytes, ts: u64) -> Option<Bytes> {
        let committed = self.txns.iter().filter_map(|txn| match txn.outcome {
            Outcome::Committed(at) if at <= ts => {
                txn.writes.iter().find(|(name, _)| name == key).map(|(_, value)| (at, value.clone()))
            }
            _ => None,
        });
        committed.max_by_key(|(at, _)| *at).and_then(|(_, value)| value)
    }

    /// Returns a transaction's `start_ts`, `min_commit_ts` or `commit_ts`, to test the boundaries of the read rules.
    fn boundary_ts(&mut self) -> Option<u64> {
        let at = self.prng.below(self.txns.len().max(1) as u64) as usize;
        let txn = self.txns.get(at)?;
        let encoded = key::encode(&txn.writes[0].0);
        let lock = self.region.lock(&encoded);
        let committed_at = if let Outcome::Committed(ts) = txn.outcome { ts } else { 0 };
        let all = [txn.start_ts, lock.map_or(0, |lock| lock.min_commit_ts.0), committed_at];
        let ts = all[self.prng.below(3) as usize];
        // Reads never use a future timestamp, because a transaction may still commit there.
        (5..=self.now).contains(&ts).then_some(ts)
    }

    fn read(&mut self) {
        let ts = match self.prng.below(5) {
            0 => self.prng.range(5, self.now + 1),
            1 => u64::MAX,
            2 => match self.boundary_ts() {
                None => return,
                Some(ts) => {
                    self.counts.boundary_reads += 1;
                    ts
                }
            },
            _ => self.ts(),
        };
        let key = Bytes::from_static(KEYS[self.prng.below(6) as usize].as_bytes());
        let mut options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
        for _ in 0..8 {
            self.region.lock_table.update_max_ts(options.ts);
            self.region.lock_table.check(&key, &options).expect("no write is in flight");
            match self.region.run(Some(&mut self.prng), |reader| get(reader, &key, &options)) {
                Ok(value) => {
                    let may_read = invariants::may_read(&self.region, &key, &options);
                    assert!(may_read, "seed {}: {key:?} at {ts} is locked", self.seed);
                    assert_eq!(value, self.expected_value(&key, ts), "seed {}: {key:?} at {ts}", self.seed);
                    if ts != u64::MAX {
                        self.reads.push((key, ts, value));
                    }
                    self.counts.reads += 1;
                    return;
                }
                Err(TxnError::KeyIsLocked(info)) => {
                    let force = self.prng.one_in(5);
                    match self.resolve(&info, ts, force) {
                        Resolution::Wait => return,
                        Resolution::Committed => options.committed_locks.push(info.lock_version),
                        Resolution::Pushed => options.resolved_locks.push(info.lock_version),
                        Resolution::Resolved => {}
                    }
                }
                Err(error) => panic!("seed {}: {error}", self.seed),
            }
        }
        panic!("seed {}: a lock cannot be resolved", self.seed);
    }

    fn scan(&mut self) {
        let ts = self.ts();
        let reverse = self.prng.one_in(2);
        let request = ScanRequest { limit: 100, reverse, ..ScanRequest::default() };
        let options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
        self.region.lock_table.update_max_ts(options.ts);
        let mut scan = Scan::new(request, options, b"", b"");
        while scan.step(&self.region.view(), self.prng.range(1, 10)).expect("readable") == Step::More {}
        let pairs = scan.into_pairs().decode();
        if pairs.iter().any(|pair| pair.error.is_some()) {
            return;
        }
        let all = KEYS.iter().map(|key| Bytes::from_static(key.as_bytes()));
        let mut expected: Vec<(Bytes, Bytes)> =
            all.filter_map(|key| self.expected_value(&key, ts).map(|value| (key, value))).collect();
        if reverse {
            expected.reverse();
        }
        let got: Vec<_> = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
        assert_eq!(got, expected, "seed {} at {ts}", self.seed);
        for key in KEYS.map(|key| Bytes::from_static(key.as_bytes())) {
            let value = self.expected_value(&key, ts);
            self.reads.push((key, ts, value));
        }
        self.counts.reads += 1;
    }

    fn step(&mut self) {
        if !self.region.pessimistic_locks.is_empty() && self.prng.one_in(30) {
            // A leader change loses the in-memory locks.
            self.counts.lost += self.region.pessimistic_locks.len() as u64;
            self.region.pessimistic_locks = PessimisticLocks::default();
        }
        let chosen = if self.txns.is_empty() {
            None
        } else if self.prng.one_in(5) {
            // Any transaction, including finished ones.
            Some(self.prng.below(self.txns.len() as u64) as usize)
        } else {
            let last = self.txns.len() as u64;
            Some(self.prng.range(last.saturating_sub(2), last) as usize)
        };
        match (self.prng.below(13), chosen) {
            (0, _) | (_, None) => self.begin(),
            (1..=5, Some(at)) => self.prewrite(at),
            (6..=7, Some(at)) => self.commit(at),
            (8, Some(at)) if self.prng.one_in(6) && !self.is_async_decided(at) => self.roll_back(at),
            (9, _) => self.scan(),
            _ => self.read(),
        }
    }

    /// Returns whether an async commit is decided, although its locks may remain.
    fn is_async_decided(&self, at: usize) -> bool {
        let txn = &self.txns[at];
        txn.mode == CommitMode::Async && matches!(txn.outcome, Outcome::Committed(_))
    }

    /// Resolves all locks, and checks that every earlier read is repeatable.
    fn finish(mut self) -> Counts {
        self.now += AHEAD_MAX;
        let ts = self.ts();
        for key in KEYS {
            let key = Bytes::from_static(key.as_bytes());
            let mut found = None;
            for _ in 0..50 {
                let options = ReadOptions { ts: TimeStamp(ts), ..ReadOptions::default() };
                match self.region.run(None, |reader| get(reader, &key, &options)) {
                    Err(TxnError::KeyIsLocked(info)) => assert_ne!(self.resolve(&info, ts, true), Resolution::Wait),
                    read => {
                        found = Some(read);
                        break;
                    }
                }
            }
            assert_eq!(found, Some(Ok(self.expected_value(&key, ts))), "seed {}: {key:?}", self.seed);
        }
        for (key, ts, value) in &self.reads {
            assert_eq!(
                *value,
                self.expected_value(key, *ts),
                "seed {}: {key:?} at {ts} was read incorrectly",
                self.seed
            );
            let options = ReadOptions { ts: TimeStamp(*ts), ..ReadOptions::default() };
            if let Ok(again) = self.region.run(None, |reader| get(reader, key, &options)) {
                assert_eq!(again, *value, "seed {}: {key:?} at {ts} is not repeatable", self.seed);
            }
        }
        for txn in self.txns.iter().filter(|txn| txn.outcome == Outcome::RolledBack && !txn.is_unprotected) {
            let is_known = invariants::is_rolled_back(&self.region, &txn.writes[0].0, txn.start_ts);
            assert!(is_known, "seed {}: the rollback record of {txn:?} is gone", self.seed);
        }
        for key in KEYS {
            let orphans = invariants::orphan_values(&self.region, &Bytes::from_static(key.as_bytes()));
            assert!(orphans.is_empty(), "seed {}: orphan values of {orphans:?} on {key}", self.seed);
        }
        self.check_lost_updates();
        self.flash_back();
        self.counts
    }

    /// Checks that the later of two commits on a key has seen the earlier one.
    fn check_lost_updates(&self) {
        for key in KEYS {
            let key = key.as_bytes();
            let mut spans: Vec<(u64, u64)> = self
                .txns
                .iter()
                .filter_map(|txn| match txn.outcome {
                    Outcome::Committed(at) if txn.writes.iter().any(|(name, _)| name == key) => {
                        let seen = if txn.for_update_ts == 0 { txn.start_ts } else { txn.for_update_ts };
                        Some((at, seen))
                    }
                    _ => None,
                })
                .collect();
            spans.sort_unstable();
            for pair in spans.windows(2) {
                let ((earlier, _), (later, seen)) = (pair[0], pair[1]);
                assert!(seen >= earlier, "seed {}: {later} has not seen {earlier}", self.seed);
                assert_ne!(earlier, later, "seed {}: two commits of a key at {later}", self.seed);
            }
        }
    }
}

#[test]
fn random_histories_keep_transaction_guarantees() {
    let mut sum = Counts::default();
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.step();
        }
        let Counts {
            committed,
            async_committed,
            one_phase,
            rolled_back,
            conflicts,
            reads,
            pushed,
            resolved,
            late,
            fell_back,
            boundary_reads,
            lost,
            flashed_back,
            unseen,
        } = world.finish();
        sum.committed += committed;
        sum.async_committed += async_committed;
        sum.one_phase += one_phase;
        sum.rolled_back += rolled_back;
        sum.conflicts += conflicts;
        sum.reads += reads;
        sum.pushed += pushed;
        sum.resolved += resolved;
        sum.late += late;
        sum.fell_back += fell_back;
        sum.boundary_reads += boundary_reads;
        sum.lost += lost;
        sum.flashed_back += flashed_back;
        sum.unseen += unseen;
    }
    let reached = [
        ("committed", sum.committed),
        ("async commits", sum.async_committed),
        ("one-phase commits", sum.one_phase),
        ("rolled back", sum.rolled_back),
        ("conflicts", sum.conflicts),
        ("reads", sum.reads),
        ("pushed", sum.pushed),
        ("resolved", sum.resolved),
        ("late", sum.late),
        ("fell back", sum.fell_back),
        ("reads at boundary timestamps", sum.boundary_reads),
        ("lost locks", sum.lost),
        ("flashbacks", sum.flashed_back),
        ("commits ahead of the TSO", sum.unseen),
    ];
    println!("{reached:?}");
    for (name, count) in reached {
        assert!(count > 100, "{name}: only {count}");
    }
}
