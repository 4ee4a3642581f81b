//! How a transaction commits: prewrites region by region, then, unless these commit it by themselves, its primary, and what
//! is left of it afterwards.
//!
//! It reports a failure wherever client-go does: if a key's prewrite or the primary's commit ends with nothing but region errors
//! and key errors. After a transport error, or with a copy on its way, the outcome is unknown until the primary tells it.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use checkers::txn::{Fate, Txn};
use executor::Class;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};

use super::coordinator::{Change, Coordinator, End};
use super::lock_resolver::Settled;
use super::requests::Lost;
use crate::client::{Backoff, Call, Failure, Next, Route};

/// How long the prewrites of a transaction, or the commit of its primary, may take.
const LIMIT: Duration = Duration::from_secs(6);
/// The generation of flushed keys that holds what the transaction comes to.
const LAST_GENERATION: u64 = 2;

/// What came of all prewrites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Prewritten {
    /// It has committed in one phase.
    Committed(u64),
    /// Its locks commit it.
    Promised(u64),
    /// It waits for a commit.
    Ordinary,
}

/// What was sent so far.
#[derive(Clone, Copy, Debug, Default)]
struct Sent {
    prewrite: bool,
    /// A prewrite that may commit the transaction.
    picks_ts: bool,
    /// Prewrites of all its keys, none of which was refused for good: all locks may be there, or come to be.
    may_be_whole: bool,
    /// A key is not prewritten, and no attempt on it has an unknown outcome.
    lacks_a_key: bool,
}

impl Coordinator {
    /// Commits; what is left to be done once the client knows goes on beside it.
    pub(super) async fn commit(mut self) -> Txn {
        if !self.prepare() {
            self.txn.end(Fate::Aborted, executor::now().0);
            return self.txn.clone();
        }
        let mut sent = Sent::default();
        let fate = match self.prewrite_all(&mut sent).await {
            Ok(Prewritten::Committed(ts) | Prewritten::Promised(ts)) => Fate::Committed(ts),
            Ok(Prewritten::Ordinary) => self.commit_primary(sent).await,
            Err(End::Died) => Fate::Unknown,
            Err(End::Gives(_)) if sent.lacks_a_key => self.fail(sent).await,
            Err(End::Gives(_)) => self.abandon(sent).await,
        };
        self.txn.end(fate, executor::now().0);
        let txn = self.txn.clone();
        executor::spawn_local(Class::Foreground, async move {
            if let Fate::Committed(ts) = fate {
                // Others carry it out if it dies now.
                drop(self.commit_rest(ts).await);
            }
        });
        txn
    }

    /// Makes up what is to be written; whether there is anything.
    fn prepare(&mut self) -> bool {
        for key in self.locked.keys() {
            self.changes.entry(key.clone()).or_insert(Change::Lock);
        }
        let Some(first) = self.changes.keys().next().cloned() else { return false };
        let primary = self.primary.get_or_insert(first).clone();
        self.txn.primary = Some(primary);
        for (key, change) in &self.changes {
            if !self.ways.is_pessimistic {
                self.txn.guards.insert(key.clone(), self.start_ts);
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

    /// Prewrites all keys. One that flushes has stored other values before, whose requests may come again at any time.
    async fn prewrite_all(&mut self, sent: &mut Sent) -> Result<Prewritten, End> {
        if self.ways.flushes {
            self.prewrite_generation(sent, 1).await?;
            return self.prewrite_generation(sent, LAST_GENERATION).await;
        }
        self.prewrite_generation(sent, 0).await
    }

    /// Prewrites all keys, or flushes them as this generation of theirs.
    async fn prewrite_generation(&mut self, sent: &mut Sent, generation: u64) -> Result<Prewritten, End> {
        let mut call = self.call();
        let mut left: BTreeSet<Bytes> = self.changes.keys().cloned().collect();
        let (mut asked, mut in_doubt) = (BTreeSet::new(), BTreeSet::new());
        let bound = self.bound();
        if self.ways.uses_async_commit || self.ways.tries_one_pc {
            // Without it, who begins after this one's client was told could begin below its commit.
            self.least = self.requests.timestamp().await? + 1;
        }
        let (mut promise, mut is_ordinary) = (0, !self.ways.uses_async_commit);
        while !left.is_empty() {
            self.step().await?;
            if call.backoff.is_spent() {
                return Err(End::Gives("prewrites take too long".into()));
            }
            let keys: Vec<Bytes> = left.iter().cloned().collect();
            let mut groups = self.requests.by_region(&keys).await?;
            let is_whole = groups.len() == 1 && keys.len() == self.changes.len();
            if sent.picks_ts && !self.ways.uses_async_commit && !is_whole {
                // The one phase may have come to an end already.
                return Err(End::Gives("its keys are in several regions now".into()));
            }
            let keys = groups.swap_remove(self.requests.below(groups.len() as u64) as usize);
            let request = self.prewrite_request(&keys, is_whole && self.ways.tries_one_pc, bound);
            sent.prewrite = true;
            sent.picks_ts |= request.try_one_pc || request.use_async_commit;
            asked.extend(keys.iter().cloned());
            sent.may_be_whole = asked.len() == self.changes.len();
            let answer = match generation {
                0 => self.requests.send(&mut call, &keys[0], &request).await,
                _ => self.flush(&mut call, request, generation).await,
            };
            if std::mem::take(&mut call.unknown_attempts) > 0 {
                in_doubt.extend(keys.iter().cloned());
            }
            if answer.as_ref().is_ok_and(|answer| answer.errors.is_empty()) {
                left.retain(|key| !keys.contains(key));
            }
            sent.lacks_a_key = !left.is_subset(&in_doubt);
            let answer = match answer {
                Ok(answer) => answer,
                Err(Failure { why, next: Next::GiveUp }) => return Err(End::Gives(why)),
                Err(_) => continue,
            };
            if answer.errors.is_empty() {
                if answer.one_pc_commit_ts > 0 {
                    return Ok(Prewritten::Committed(answer.one_pc_commit_ts));
                }
                is_ordinary |= answer.min_commit_ts == 0;
                promise = promise.max(answer.min_commit_ts);
                self.beat_heart();
                continue;
            }
            for error in answer.errors {
                let Some(lock) = error.locked else {
                    // What was committed since stays.
                    sent.may_be_whole &= error.conflict.is_none() && error.already_exist.is_none();
                    return Err(End::Gives(format!("{error:?}")));
                };
                if let Settled::Alive { .. } = self.requests.settle(&lock, self.start_ts, false, true).await? {
                    self.requests.pause(30).await;
                }
            }
        }
        self.step().await?;
        Ok(if is_ordinary { Prewritten::Ordinary } else { Prewritten::Promised(promise) })
    }

    /// One phase of the commit.
    fn call(&self) -> Call {
        Call { backoff: Backoff::new(LIMIT), ..self.requests.client.write_call(Route::Leader) }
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
        let answer = self.requests.send(call, &key, &flush).await?;
        Ok(kv::PrewriteResponse { errors: answer.errors, ..Default::default() })
    }

    /// The highest timestamp that it may commit at by itself; 0: any.
    fn bound(&self) -> u64 {
        self.ways.bound_ms.map_or(0, |millis| self.start_ts.max(self.for_update_ts) + (millis << 18))
    }

    fn prewrite_request(&self, keys: &[Bytes], tries_one_pc: bool, bound: u64) -> kv::PrewriteRequest {
        let primary = self.primary.clone().unwrap_or_default();
        let for_update_ts = if self.ways.is_pessimistic { self.for_update_ts } else { 0 };
        let action = |key: &Bytes| match self.locked.contains_key(key) {
            true => PessimisticAction::DoPessimisticCheck as i32,
            false => PessimisticAction::SkipPessimisticCheck as i32,
        };
        // Who takes locks in spite of newer commits must say which of them it knows of: a late copy may have taken another.
        let is_expected = self.requests.one_in(3) || self.ways.forces_locks;
        let expected = |(index, key): (usize, &Bytes)| {
            let expected_for_update_ts = *self.locked.get(key).filter(|_| is_expected)?;
            Some(ForUpdateTsConstraint { index: index as u32, expected_for_update_ts })
        };
        let secondaries = match self.ways.uses_async_commit && keys.contains(&primary) {
            true => self.changes.keys().filter(|key| **key != primary).cloned().collect(),
            false => Vec::new(),
        };
        let actions = if self.ways.is_pessimistic { keys.iter().map(action).collect() } else { Vec::new() };
        kv::PrewriteRequest {
            mutations: keys.iter().map(|key| mutation(key, &self.changes[key])).collect(),
            primary_lock: primary,
            start_version: self.start_ts,
            lock_ttl: self.lock_ttl(),
            pessimistic_actions: actions,
            txn_size: self.changes.len() as u64,
            for_update_ts,
            min_commit_ts: if self.ways.can_be_pushed { self.start_ts.max(for_update_ts) + 1 } else { 0 }
                .max(self.least),
            use_async_commit: self.ways.uses_async_commit,
            secondaries,
            try_one_pc: tries_one_pc,
            max_commit_ts: bound,
            for_update_ts_constraints: keys.iter().enumerate().filter_map(expected).collect(),
            ..Default::default()
        }
    }

    async fn commit_primary(&mut self, sent: Sent) -> Fate {
        let Ok(mut commit_ts) = self.requests.timestamp().await else { return self.fail(sent).await };
        let primary = self.primary.clone().unwrap_or_default();
        if self.step().await.is_err() {
            return Fate::Unknown;
        }
        let mut call = self.call();
        loop {
            let request = self.commit_request(std::slice::from_ref(&primary), commit_ts);
            match self.requests.send(&mut call, &primary, &request).await {
                Err(failure) if failure.next != Next::GiveUp => {}
                Err(_) if call.unknown_attempts > 0 => return Fate::Unknown,
                Err(_) => return self.fail(sent).await,
                Ok(kv::CommitResponse { error: None, .. }) => return Fate::Committed(commit_ts),
                Ok(kv::CommitResponse { error: Some(error), .. }) if error.commit_ts_expired.is_some() => {
                    // A reader has pushed it, beyond all attempts so far.
                    call.unknown_attempts = 0;
                    let Ok(ts) = self.requests.timestamp().await else { return self.fail(sent).await };
                    commit_ts = ts;
                }
                // It was rolled back; nobody else commits it.
                Ok(_) => return Fate::Aborted,
            }
        }
    }

    /// Reports a failure, whatever the clean-up finds. The run fails if the transaction turns out to be committed.
    async fn fail(&mut self, sent: Sent) -> Fate {
        self.abandon(Sent { may_be_whole: false, ..sent }).await;
        Fate::Aborted
    }

    fn commit_request(&self, keys: &[Bytes], commit_version: u64) -> kv::CommitRequest {
        let start_version = self.start_ts;
        kv::CommitRequest { start_version, keys: keys.to_vec(), commit_version, ..Default::default() }
    }

    /// Gives up a transaction of which something may be stored, and finds out what has become of it.
    async fn abandon(&mut self, sent: Sent) -> Fate {
        if !sent.prewrite {
            return Fate::Aborted;
        }
        let primary = self.primary.clone().unwrap_or_default();
        let keys: Vec<Bytes> = self.changes.keys().cloned().collect();
        let surely = if sent.picks_ts { Fate::Unknown } else { Fate::Aborted };
        if self.requests.one_in(4) {
            return surely;
        }
        if self.ways.uses_async_commit && sent.may_be_whole {
            // Whoever has found all locks has told others that it has committed: a mere rollback would come too late.
            return self.ask_fate(&primary).await;
        }
        let mut fate = surely;
        for keys in self.requests.by_region(&keys).await.unwrap_or_default() {
            let request =
                kv::BatchRollbackRequest { start_version: self.start_ts, keys: keys.clone(), ..Default::default() };
            match self.requests.call(&keys[0], &request).await {
                Ok(answer) if answer.error.is_none() && keys.contains(&primary) => fate = Fate::Aborted,
                Ok(answer) if answer.error.is_some() => return self.ask_fate(&primary).await,
                Ok(_) | Err(_) => {}
            }
        }
        fate
    }

    /// Ends the transaction as anybody else would.
    async fn ask_fate(&self, primary: &Bytes) -> Fate {
        match self.requests.fate_of(primary, self.start_ts).await {
            Ok(Settled::Committed(ts)) => Fate::Committed(ts),
            Ok(Settled::RolledBack) => Fate::Aborted,
            Ok(Settled::Alive { .. }) | Err(_) => Fate::Unknown,
        }
    }

    /// Commits what is still locked of a transaction that has committed.
    async fn commit_rest(&mut self, commit_ts: u64) -> Result<(), End> {
        let mut left: BTreeSet<Bytes> = self.changes.keys().cloned().collect();
        for _ in 0..10 {
            self.step().await?;
            let keys: Vec<Bytes> = left.iter().cloned().collect();
            let Some(keys) = self.requests.by_region(&keys).await?.pop() else { return Ok(()) };
            match self.requests.once(&keys[0], &self.commit_request(&keys, commit_ts), None, false).await {
                Ok(_) => left.retain(|key| !keys.contains(key)),
                Err(Lost::Refused(_) | Lost::Unknown(_)) => self.requests.pause(50).await,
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
