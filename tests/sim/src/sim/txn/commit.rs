//! The commit protocol: prewrites region by region, then the primary (unless async commit or 1PC), then secondaries.
//!
//! Like client-go, the client reports a failure if a key's prewrite or the primary's commit gets only region errors and
//! key errors. After a transport error, or with a duplicate request in flight, the outcome is unknown until the primary
//! is checked.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use checkers::txn::{Txn, TxnOutcome};
use executor::Class;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};

use super::coordinator::{Abort, Change, Coordinator};
use super::lock_resolver::TxnStatus;
use super::requests::RpcError;
use crate::client::{Backoff, Call, Failure, NextStep, Route};

/// How long the prewrites of a transaction, or the commit of its primary, may take.
const LIMIT: Duration = Duration::from_secs(6);
/// The flush generation that holds a pipelined transaction's final values.
const LAST_GENERATION: u64 = 2;

/// The state of a transaction after all its prewrites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PrewriteOutcome {
    /// Committed by 1PC at this timestamp.
    Committed(u64),
    /// Committed by its async commit locks at this timestamp.
    AsyncCommitted(u64),
    /// The primary must still be committed.
    NeedsCommit,
}

/// The prewrites sent so far.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    has_sent: bool,
    /// An async commit or 1PC prewrite was sent, which may commit the transaction.
    may_commit: bool,
    /// All keys were sent and none failed permanently, so all locks may exist now or later.
    may_be_complete: bool,
    /// Some key is certainly not prewritten: no attempt on it succeeded or has an unknown outcome.
    lacks_a_key: bool,
}

impl Coordinator {
    /// Commits the transaction. The secondaries are committed in the background.
    pub(super) async fn commit(mut self) -> Txn {
        if !self.prepare() {
            self.txn.finish(TxnOutcome::Aborted, executor::now().0);
            return self.txn.clone();
        }
        let mut progress = Progress::default();
        let outcome = match self.prewrite_all(&mut progress).await {
            Ok(PrewriteOutcome::Committed(ts) | PrewriteOutcome::AsyncCommitted(ts)) => TxnOutcome::Committed(ts),
            Ok(PrewriteOutcome::NeedsCommit) => self.commit_primary(progress).await,
            Err(Abort::CoordinatorDied) => TxnOutcome::Unknown,
            Err(Abort::GaveUp(_)) if progress.lacks_a_key => self.fail(progress).await,
            Err(Abort::GaveUp(_)) => self.abandon(progress).await,
        };
        self.txn.finish(outcome, executor::now().0);
        let txn = self.txn.clone();
        executor::spawn_local(Class::Foreground, async move {
            if let TxnOutcome::Committed(ts) = outcome {
                // If this client dies now, other clients resolve the locks.
                drop(self.commit_secondaries(ts).await);
            }
        });
        txn
    }

    /// Picks the primary and records the writes. Returns false if there is nothing to commit.
    fn prepare(&mut self) -> bool {
        for key in self.locked.keys() {
            self.changes.entry(key.clone()).or_insert(Change::Lock);
        }
        let Some(first) = self.changes.keys().next().cloned() else { return false };
        let primary = self.primary.get_or_insert(first).clone();
        self.txn.primary = Some(primary);
        for (key, change) in &self.changes {
            if !self.options.is_pessimistic {
                self.txn.conflict_ts.insert(key.clone(), self.start_ts);
            }
            let value = match change {
                Change::Put(value) => Some(value.clone()),
                Change::Insert(value) => {
                    self.txn.inserts.push(key.clone());
                    Some(value.clone())
                }
                Change::Delete => None,
                Change::Lock => continue,
            };
            self.txn.writes.insert(key.clone(), value);
        }
        true
    }

    /// Prewrites all keys. A pipelined transaction first flushes placeholder values. A duplicate of that flush may
    /// arrive at any time, and must not overwrite the final values.
    async fn prewrite_all(&mut self, progress: &mut Progress) -> Result<PrewriteOutcome, Abort> {
        if self.options.is_pipelined {
            self.prewrite_round(progress, 1).await?;
            return self.prewrite_round(progress, LAST_GENERATION).await;
        }
        self.prewrite_round(progress, 0).await
    }

    /// Prewrites all keys if `generation` is 0, and otherwise flushes them with that generation.
    async fn prewrite_round(&mut self, progress: &mut Progress, generation: u64) -> Result<PrewriteOutcome, Abort> {
        let mut call = self.call();
        let mut remaining: BTreeSet<Bytes> = self.changes.keys().cloned().collect();
        let (mut sent_keys, mut in_doubt) = (BTreeSet::new(), BTreeSet::new());
        let max_commit_ts = self.max_commit_ts();
        if self.options.uses_async_commit || self.options.tries_one_pc {
            // Otherwise a transaction that starts after the acknowledgement could get a start ts below this commit ts.
            self.min_commit_ts = self.client.timestamp().await? + 1;
        }
        let (mut commit_ts, mut needs_commit) = (0, !self.options.uses_async_commit);
        while !remaining.is_empty() {
            self.step().await?;
            if call.backoff.is_exhausted() {
                return Err(Abort::GaveUp("prewrites timed out".into()));
            }
            let keys: Vec<Bytes> = remaining.iter().cloned().collect();
            let mut groups = self.client.group_by_region(&keys).await?;
            let is_single_batch = groups.len() == 1 && keys.len() == self.changes.len();
            if progress.may_commit && !self.options.uses_async_commit && !is_single_batch {
                // The earlier 1PC attempt may already have committed.
                return Err(Abort::GaveUp("the keys of a 1PC transaction now span regions".into()));
            }
            let keys = groups.swap_remove(self.client.below(groups.len() as u64) as usize);
            let request = self.prewrite_request(&keys, is_single_batch && self.options.tries_one_pc, max_commit_ts);
            progress.has_sent = true;
            progress.may_commit |= request.try_one_pc || request.use_async_commit;
            sent_keys.extend(keys.iter().cloned());
            progress.may_be_complete = sent_keys.len() == self.changes.len();
            let response = match generation {
                0 => self.client.send(&mut call, &keys[0], &request).await,
                _ => self.flush(&mut call, request, generation).await,
            };
            if std::mem::take(&mut call.unknown_attempts) > 0 {
                in_doubt.extend(keys.iter().cloned());
            }
            if response.as_ref().is_ok_and(|response| response.errors.is_empty()) {
                remaining.retain(|key| !keys.contains(key));
            }
            progress.lacks_a_key = !remaining.is_subset(&in_doubt);
            let response = match response {
                Ok(response) => response,
                Err(Failure { reason, next: NextStep::GiveUp }) => return Err(Abort::GaveUp(reason)),
                Err(_) => continue,
            };
            if response.errors.is_empty() {
                if response.one_pc_commit_ts > 0 {
                    return Ok(PrewriteOutcome::Committed(response.one_pc_commit_ts));
                }
                needs_commit |= response.min_commit_ts == 0;
                commit_ts = commit_ts.max(response.min_commit_ts);
                self.start_heartbeat();
                continue;
            }
            for error in response.errors {
                let Some(lock) = error.locked else {
                    // A write conflict or an existing key is permanent.
                    progress.may_be_complete &= error.conflict.is_none() && error.already_exist.is_none();
                    return Err(Abort::GaveUp(format!("{error:?}")));
                };
                if let TxnStatus::Alive { .. } = self.client.resolve_lock(&lock, self.start_ts, false, true).await? {
                    self.client.pause(30).await;
                }
            }
        }
        self.step().await?;
        Ok(if needs_commit { PrewriteOutcome::NeedsCommit } else { PrewriteOutcome::AsyncCommitted(commit_ts) })
    }

    fn call(&self) -> Call {
        Call { backoff: Backoff::new(LIMIT), ..self.client.inner.write_call(Route::Leader) }
    }

    async fn flush(
        &self,
        call: &mut Call,
        request: kv::PrewriteRequest,
        generation: u64,
    ) -> Result<kv::PrewriteResponse, Failure> {
        let mut flush = kv::FlushRequest {
            mutations: request.mutations,
            primary_key: request.primary_lock,
            start_ts: request.start_version,
            min_commit_ts: request.start_version + 1,
            generation,
            lock_ttl: request.lock_ttl,
            ..Default::default()
        };
        if generation < LAST_GENERATION {
            flush.mutations.iter_mut().for_each(|mutation| mutation.value = "for now".into());
        }
        let key = flush.mutations[0].key.clone();
        let response = self.client.send(call, &key, &flush).await?;
        Ok(kv::PrewriteResponse { errors: response.errors, ..Default::default() })
    }

    /// Returns the highest commit timestamp for async commit and 1PC, or 0 for no limit.
    fn max_commit_ts(&self) -> u64 {
        self.options.max_commit_ts_offset_ms.map_or(0, |millis| self.start_ts.max(self.for_update_ts) + (millis << 18))
    }

    fn prewrite_request(&self, keys: &[Bytes], tries_one_pc: bool, max_commit_ts: u64) -> kv::PrewriteRequest {
        let primary = self.primary.clone().unwrap_or_default();
        let for_update_ts = if self.options.is_pessimistic { self.for_update_ts } else { 0 };
        let action = |key: &Bytes| match self.locked.contains_key(key) {
            true => PessimisticAction::DoPessimisticCheck as i32,
            false => PessimisticAction::SkipPessimisticCheck as i32,
        };
        // With force locking the constraints are required, because a delayed duplicate may have taken a different lock.
        let has_constraints = self.client.one_in(3) || self.options.forces_locks;
        let constraint = |(index, key): (usize, &Bytes)| {
            let expected_for_update_ts = *self.locked.get(key).filter(|_| has_constraints)?;
            Some(ForUpdateTsConstraint { index: index as u32, expected_for_update_ts })
        };
        let secondaries = match self.options.uses_async_commit && keys.contains(&primary) {
            true => self.changes.keys().filter(|key| **key != primary).cloned().collect(),
            false => Vec::new(),
        };
        let actions = if self.options.is_pessimistic { keys.iter().map(action).collect() } else { Vec::new() };
        kv::PrewriteRequest {
            mutations: keys.iter().map(|key| mutation(key, &self.changes[key])).collect(),
            primary_lock: primary,
            start_version: self.start_ts,
            lock_ttl: self.lock_ttl(),
            pessimistic_actions: actions,
            txn_size: self.changes.len() as u64,
            for_update_ts,
            min_commit_ts: if self.options.can_be_pushed { self.start_ts.max(for_update_ts) + 1 } else { 0 }
                .max(self.min_commit_ts),
            use_async_commit: self.options.uses_async_commit,
            secondaries,
            try_one_pc: tries_one_pc,
            max_commit_ts,
            for_update_ts_constraints: keys.iter().enumerate().filter_map(constraint).collect(),
            ..Default::default()
        }
    }

    async fn commit_primary(&mut self, progress: Progress) -> TxnOutcome {
        let Ok(mut commit_ts) = self.client.timestamp().await else { return self.fail(progress).await };
        let primary = self.primary.clone().unwrap_or_default();
        if self.step().await.is_err() {
            return TxnOutcome::Unknown;
        }
        let mut call = self.call();
        loop {
            let request = self.commit_request(std::slice::from_ref(&primary), commit_ts);
            match self.client.send(&mut call, &primary, &request).await {
                Err(failure) if failure.next != NextStep::GiveUp => {}
                Err(_) if call.unknown_attempts > 0 => return TxnOutcome::Unknown,
                Err(_) => return self.fail(progress).await,
                Ok(kv::CommitResponse { error: None, .. }) => return TxnOutcome::Committed(commit_ts),
                Ok(kv::CommitResponse { error: Some(error), .. }) if error.commit_ts_expired.is_some() => {
                    // A reader pushed `min_commit_ts` past all attempts so far.
                    call.unknown_attempts = 0;
                    let Ok(ts) = self.client.timestamp().await else { return self.fail(progress).await };
                    commit_ts = ts;
                }
                // The transaction was rolled back, and no other client can commit it.
                Ok(_) => return TxnOutcome::Aborted,
            }
        }
    }

    /// Tries to roll back, and reports an abort even if the rollback fails. The run's final check fails if the
    /// transaction did commit.
    async fn fail(&mut self, progress: Progress) -> TxnOutcome {
        self.abandon(Progress { may_be_complete: false, ..progress }).await;
        TxnOutcome::Aborted
    }

    fn commit_request(&self, keys: &[Bytes], commit_version: u64) -> kv::CommitRequest {
        let start_version = self.start_ts;
        kv::CommitRequest { start_version, keys: keys.to_vec(), commit_version, ..Default::default() }
    }

    /// Abandons a transaction that may have prewritten keys, and determines its outcome.
    async fn abandon(&mut self, progress: Progress) -> TxnOutcome {
        if !progress.has_sent {
            return TxnOutcome::Aborted;
        }
        let primary = self.primary.clone().unwrap_or_default();
        let keys: Vec<Bytes> = self.changes.keys().cloned().collect();
        let default_outcome = if progress.may_commit { TxnOutcome::Unknown } else { TxnOutcome::Aborted };
        if self.client.one_in(4) {
            return default_outcome;
        }
        if self.options.uses_async_commit && progress.may_be_complete {
            // A lock resolver may have found all locks and treated the transaction as committed, so a plain rollback
            // would be wrong.
            return self.resolve_outcome(&primary).await;
        }
        let mut outcome = default_outcome;
        for keys in self.client.group_by_region(&keys).await.unwrap_or_default() {
            let request =
                kv::BatchRollbackRequest { start_version: self.start_ts, keys: keys.clone(), ..Default::default() };
            match self.client.call(&keys[0], &request).await {
                Ok(response) if response.error.is_none() && keys.contains(&primary) => outcome = TxnOutcome::Aborted,
                Ok(response) if response.error.is_some() => return self.resolve_outcome(&primary).await,
                Ok(_) | Err(_) => {}
            }
        }
        outcome
    }

    /// Resolves the transaction as another client would.
    async fn resolve_outcome(&self, primary: &Bytes) -> TxnOutcome {
        match self.client.final_status(primary, self.start_ts).await {
            Ok(TxnStatus::Committed(ts)) => TxnOutcome::Committed(ts),
            Ok(TxnStatus::RolledBack) => TxnOutcome::Aborted,
            Ok(TxnStatus::Alive { .. }) | Err(_) => TxnOutcome::Unknown,
        }
    }

    /// Commits the keys of a committed transaction that are still locked.
    async fn commit_secondaries(&mut self, commit_ts: u64) -> Result<(), Abort> {
        let mut remaining: BTreeSet<Bytes> = self.changes.keys().cloned().collect();
        for _ in 0..10 {
            self.step().await?;
            let keys: Vec<Bytes> = remaining.iter().cloned().collect();
            let Some(keys) = self.client.group_by_region(&keys).await?.pop() else { return Ok(()) };
            match self.client.send_once(&keys[0], &self.commit_request(&keys, commit_ts), None, false).await {
                Ok(_) => remaining.retain(|key| !keys.contains(key)),
                Err(RpcError::Rejected(_) | RpcError::Unknown(_)) => self.client.pause(50).await,
            }
        }
        Ok(())
    }
}

fn mutation(key: &Bytes, change: &Change) -> kv::Mutation {
    let (op, value) = match change {
        Change::Put(value) => (kv::Op::Put, value.clone()),
        Change::Insert(value) => (kv::Op::Insert, value.clone()),
        Change::Delete => (kv::Op::Del, Bytes::new()),
        Change::Lock => (kv::Op::Lock, Bytes::new()),
    };
    kv::Mutation { op: op as i32, key: key.clone(), value, ..Default::default() }
}
