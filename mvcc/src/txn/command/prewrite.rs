//! `KvPrewrite`, in two parts. [`prewrite`] checks the data and may run on the blocking pool. [`Prewritten::finish`]
//! picks the timestamps of async commit and 1PC. It reads nothing, so no reader can interleave with it.

use std::sync::OnceLock;

use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::prewrite_request::PessimisticAction;
use proto::kvrpcpb::write_conflict::Reason;

use super::enums::known;
use crate::txn::codec::{LastChange, SHORT_VALUE_BYTES_MAX};
use crate::txn::error::{Conflict, FailedAssertion};
use crate::txn::reader::{Findings, last_change_after};
use crate::txn::{
    KeyLocks, Lock, LockKind, LocksByKey, Plan, Planned, Reader, SharedLocks, TimeStamp, TxnError, TxnRecord,
    WriteKind, WriteRecord, holder_infos, key,
};
use crate::{Cf, Cursor, ReadError, ReadView};

/// Above this many mutations, it pays to check first whether their range has any write record.
const EMPTY_RANGE_CHECK_THRESHOLD: usize = 12;

/// Returns the timestamp that the request raises `max_ts` to. Checking that a key does not exist is a read at
/// `start_ts`, so no other transaction may later commit the key at or below that timestamp.
pub fn prewrite_read_ts(request: &kv::PrewriteRequest) -> TimeStamp {
    let checks_absence = request.mutations.iter().any(|mutation| must_not_exist(mutation.op()));
    if checks_absence { TimeStamp(request.start_version) } else { TimeStamp::ZERO }
}

/// Returns the number of mutations whose only check of the write records is that all precede `start_ts`.
pub fn blind_writes(request: &kv::PrewriteRequest) -> usize {
    let is_checked = request.for_update_ts == 0 && !request.skip_constraint_check;
    request.mutations.iter().filter(|mutation| is_checked && is_plain_write(mutation)).count()
}

fn info_bytes(info: &kv::LockInfo) -> usize {
    let keys = [&info.key, &info.primary_lock].into_iter().chain(&info.secondaries);
    size_of::<kv::LockInfo>() + keys.map(Bytes::len).sum::<usize>()
}

fn is_plain_write(mutation: &kv::Mutation) -> bool {
    matches!(mutation.op(), kv::Op::Put | kv::Op::Del) && mutation.assertion() == kv::Assertion::None
}

pub(super) fn must_not_exist(op: kv::Op) -> bool {
    matches!(op, kv::Op::Insert | kv::Op::CheckNotExists)
}

/// A prewrite whose keys have been checked.
#[derive(Clone, Debug)]
pub struct Prewritten {
    outcome: Outcome,
    start_ts: TimeStamp,
    max_commit_ts: TimeStamp,
    mode: CommitMode,
    inline_bytes_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitMode {
    /// By a later commit request.
    TwoPc,
    /// As soon as all locks are written.
    Async,
    /// With this prewrite.
    OnePc,
}

#[derive(Clone, Debug)]
enum Outcome {
    /// All `KeyIsLocked` errors, or one error of another kind.
    Failed(Vec<TxnError>),
    /// The request is late: the transaction has already committed.
    CommittedAt(TimeStamp),
    Locks(Vec<KeyLock>, CommitConstraints),
}

#[derive(Clone, Debug)]
struct KeyLock {
    encoded: Bytes,
    lock: Lock,
    /// A value too long for the lock.
    value: Option<Bytes>,
    /// The lock replaces an earlier lock of the transaction.
    was_locked: bool,
    /// The replaced lock has a long value, and the new lock has none.
    drops_value: bool,
    /// The commit must be above this: `for_update_ts`, or a newer record's timestamp on a key that was never locked.
    floor_ts: TimeStamp,
    /// The shared locks of the key, if the lock is one of them.
    shared: Option<SharedLocks>,
}

/// Constraints on the commit from keys that get no new lock.
#[derive(Clone, Copy, Debug, Default)]
struct CommitConstraints {
    /// Their highest `min_commit_ts`.
    min_commit_ts: TimeStamp,
    /// One of them has a lock that needs a commit request, so the transaction falls back to 2PC.
    falls_back: bool,
}

/// The results of a prewrite's first mutations.
#[derive(Clone, Debug, Default)]
struct Checks {
    /// The number of checked mutations.
    count: usize,
    locked: Vec<TxnError>,
    assertion: Option<TxnError>,
    locks: Vec<KeyLock>,
    constraints: CommitConstraints,
}

/// What a prewrite had checked at its first [`ReadError::NotCached`]. A later attempt of the same request, on the same
/// snapshot, continues from there; see [`Reader::with_progress`].
#[derive(Debug, Default)]
pub struct Progress(OnceLock<Box<(Checks, Findings)>>);

enum MutationResult {
    New(Box<KeyLock>),
    /// An earlier request has written the lock.
    Duplicate(Lock),
    /// The mutation is a check and writes no lock.
    Checked,
}

/// Checks the keys of a prewrite. Collects `KeyIsLocked` errors, and stops at any other error.
///
/// Cost: one point read of the lock CF and one seek of the write CF per key; see [`Reader::with_newest_ts`].
///
/// # Errors
/// If the view fails. Key errors are in the result.
pub fn prewrite<V: ReadView>(reader: &Reader<'_, V>, request: &kv::PrewriteRequest) -> Result<Prewritten, ReadError> {
    prewrite_generation(reader, request, 0)
}

/// Like [`prewrite`], for a flush of a pipelined transaction. Other transactions use `generation` 0.
pub(super) fn prewrite_generation<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::PrewriteRequest,
    generation: u64,
) -> Result<Prewritten, ReadError> {
    let mode = match (request.try_one_pc, request.use_async_commit) {
        (true, _) => CommitMode::OnePc,
        (false, true) => CommitMode::Async,
        (false, false) => CommitMode::TwoPc,
    };
    let outcome = match Checker::new(reader, request, mode, generation)?.check_all() {
        Ok(outcome) => outcome,
        Err(TxnError::Read(error)) => return Err(error),
        Err(error) => Outcome::Failed(vec![error]),
    };
    let (start_ts, max_commit_ts) = (TimeStamp(request.start_version), TimeStamp(request.max_commit_ts));
    Ok(Prewritten { outcome, start_ts, max_commit_ts, mode, inline_bytes_max: 0 })
}

struct Checker<'r, 'v, V> {
    reader: &'r Reader<'v, V>,
    request: &'r kv::PrewriteRequest,
    mode: CommitMode,
    start_ts: TimeStamp,
    for_update_ts: TimeStamp,
    /// An optimistic prewrite skips the checks for write conflicts and existing keys, because the client asked for that
    /// or the key range has no write record.
    skips_constraints: bool,
    /// The request is a flush of a pipelined transaction and `skips_constraints` is set. Assertions then treat each key
    /// as having no write record.
    is_empty_flush: bool,
    is_retry: bool,
    txn_source: u64,
    generation: u64,
}

impl<'r, 'v, V: ReadView> Checker<'r, 'v, V> {
    fn new(
        reader: &'r Reader<'v, V>,
        request: &'r kv::PrewriteRequest,
        mode: CommitMode,
        generation: u64,
    ) -> Result<Checker<'r, 'v, V>, ReadError> {
        let is_optimistic = request.for_update_ts == 0;
        let skips = is_optimistic && (request.skip_constraint_check || is_empty_range(reader, request)?);
        let context = request.context.as_ref();
        Ok(Checker {
            reader,
            request,
            mode,
            start_ts: TimeStamp(request.start_version),
            for_update_ts: TimeStamp(request.for_update_ts),
            skips_constraints: skips,
            is_empty_flush: skips && generation > 0,
            is_retry: context.is_some_and(|context| context.is_retry_request),
            txn_source: context.map_or(0, |context| context.txn_source),
            generation,
        })
    }

    fn is_pessimistic(&self) -> bool {
        !self.for_update_ts.is_zero()
    }

    fn lock_not_found(&self, user_key: &Bytes) -> TxnError {
        TxnError::PessimisticLockNotFound { start_ts: self.start_ts, key: user_key.clone() }
    }

    fn conflict(&self, key: &Bytes, conflict_ts: TimeStamp, conflict_commit_ts: TimeStamp, reason: Reason) -> TxnError {
        let (start_ts, key, primary) = (self.start_ts, key.clone(), self.request.primary_lock.clone());
        TxnError::WriteConflict(Box::new(Conflict { start_ts, conflict_ts, conflict_commit_ts, key, primary, reason }))
    }

    fn check_all(&self) -> Result<Outcome, TxnError> {
        known::<kv::AssertionLevel>(self.request.assertion_level, "assertion level")?;
        if !self.request.txn_file_chunks.is_empty() {
            return Err(TxnError::Invalid("txn_file_chunks is not supported; send the mutations".into()));
        }
        let mut checks = Checks::default();
        let saved = self.reader.progress().map(|Progress(saved)| saved);
        if let Some((before, findings)) = saved.and_then(OnceLock::get).map(Box::as_ref) {
            checks.clone_from(before);
            self.reader.restore(*findings);
        }
        let outcome = self.check_rest(&mut checks);
        if let (Err(TxnError::Read(ReadError::NotCached)), Some(saved)) = (&outcome, saved.filter(|_| checks.count > 0))
        {
            saved.get_or_init(|| Box::new((checks, self.reader.findings())));
        }
        outcome
    }

    /// Checks the mutations that `checks` lacks. After a failed read, it has those before the failed one.
    fn check_rest(&self, checks: &mut Checks) -> Result<Outcome, TxnError> {
        let Checks { count, locked, assertion, locks, constraints } = checks;
        for (i, mutation) in self.request.mutations.iter().enumerate().skip(*count) {
            *count = i;
            match self.check_mutation(i, mutation, assertion) {
                Ok(MutationResult::New(lock)) => locks.push(*lock),
                Ok(MutationResult::Duplicate(lock)) => {
                    let needs_commit = !lock.use_async_commit;
                    // A stored lock can no longer be committed by 1PC.
                    constraints.falls_back |= needs_commit || self.mode == CommitMode::OnePc;
                    constraints.min_commit_ts = constraints.min_commit_ts.max(lock.min_commit_ts);
                }
                Ok(MutationResult::Checked) => {
                    let lower_bound = TimeStamp(self.request.min_commit_ts).max(self.start_ts.next());
                    constraints.min_commit_ts = constraints.min_commit_ts.max(lower_bound);
                }
                Err(error) => {
                    if self.may_be_late(&error)
                        && let Some(commit_ts) = self.committed_at(mutation)?
                    {
                        self.check_repeats_commit()?;
                        return Ok(Outcome::CommittedAt(commit_ts));
                    }
                    let TxnError::KeyIsLocked(info) = &error else { return Err(error) };
                    let bytes = holder_infos(info).iter().map(info_bytes).sum();
                    if self.reader.add_to_response(bytes) || locked.is_empty() {
                        locked.push(error);
                    }
                }
            }
        }
        Ok(match (locked.is_empty(), assertion.take()) {
            (false, _) => Outcome::Failed(std::mem::take(locked)),
            (true, Some(failed)) => Outcome::Failed(vec![failed]),
            (true, None) => Outcome::Locks(std::mem::take(locks), *constraints),
        })
    }

    /// Returns whether the transaction's own earlier commit could have caused the error.
    fn may_be_late(&self, error: &TxnError) -> bool {
        match error {
            TxnError::WriteConflict(conflict) => conflict.conflict_commit_ts > self.start_ts,
            TxnError::KeyIsLocked(_) | TxnError::PessimisticLockNotFound { .. } => true,
            _ => false,
        }
    }

    /// Returns the transaction's `commit_ts` from the key of the `failed` mutation. A `CheckNotExists` key has no
    /// record, so in that case it searches all keys that the request writes.
    fn committed_at(&self, failed: &kv::Mutation) -> Result<Option<TimeStamp>, ReadError> {
        let is_written = |mutation: &&kv::Mutation| mutation.op() != kv::Op::CheckNotExists;
        let candidates = if is_written(&failed) { std::slice::from_ref(failed) } else { &self.request.mutations[..] };
        for mutation in candidates.iter().filter(is_written) {
            let record = self.reader.txn_record(&key::encode(&mutation.key), self.start_ts)?;
            if let TxnRecord::Committed { commit_ts } = record {
                return Ok(Some(commit_ts));
            }
        }
        Ok(None)
    }

    /// Checks that the committed transaction has written all that the request does. A late flush
    /// may have values that a later one has replaced.
    fn check_repeats_commit(&self) -> Result<(), TxnError> {
        for mutation in self.request.mutations.iter().filter(|_| self.generation == 0) {
            let encoded = key::encode(&mutation.key);
            let written = match self.reader.txn_record(&encoded, self.start_ts)? {
                TxnRecord::Committed { commit_ts } => {
                    self.reader.newest(&encoded, commit_ts)?.map(|(_, record)| (record.kind, record.short_value))
                }
                _ => self.reader.lock(&encoded)?.filter(|lock| lock.start_ts == self.start_ts).and_then(written_by),
            };
            self.check_repeats(mutation, &encoded, written)?;
        }
        Ok(())
    }

    /// Checks that `mutation` is what an earlier request has `written`. Otherwise two transactions share a timestamp, and
    /// the second would be acknowledged and dropped.
    fn check_repeats(&self, mutation: &kv::Mutation, encoded: &[u8], written: Option<Written>) -> Result<(), TxnError> {
        let is_same = match (mutation.op(), written) {
            (kv::Op::Put | kv::Op::Insert, Some((WriteKind::Put, short_value))) => {
                self.reader.value(encoded, short_value.as_ref(), self.start_ts)? == mutation.value
            }
            (kv::Op::Del, Some((WriteKind::Delete, _))) => true,
            (op, _) => !matches!(op, kv::Op::Put | kv::Op::Insert | kv::Op::Del),
        };
        if is_same { Ok(()) } else { Err(self.shared_start_ts()) }
    }

    fn shared_start_ts(&self) -> TxnError {
        TxnError::Invalid(format!(
            "start_version {} belongs to a transaction with other writes; take a new timestamp from PD for each one",
            self.start_ts
        ))
    }

    /// Checks one key. A failed assertion goes to `assertion` if it is the first, and is reported only if no key has
    /// another error.
    fn check_mutation(
        &self,
        index: usize,
        mutation: &kv::Mutation,
        assertion: &mut Option<TxnError>,
    ) -> Result<MutationResult, TxnError> {
        let action = match self.is_pessimistic() {
            // Old clients send no actions, which means that the key was not locked.
            true => self.request.pessimistic_actions.get(index).copied().unwrap_or_default(),
            false => PessimisticAction::SkipPessimisticCheck as i32,
        };
        let action: PessimisticAction = known(action, "pessimistic action")?;
        let op: kv::Op = known(mutation.op, "mutation kind")?;
        known::<kv::Assertion>(mutation.assertion, "assertion")?;
        let kind = match op {
            kv::Op::Put | kv::Op::Insert => Some(LockKind::Put),
            kv::Op::Del => Some(LockKind::Delete),
            kv::Op::Lock => Some(LockKind::Lock),
            kv::Op::CheckNotExists if self.is_pessimistic() => {
                return Err(TxnError::Invalid("CheckNotExists is for optimistic transactions only".into()));
            }
            kv::Op::CheckNotExists => None,
            kv::Op::SharedLock => return self.check_shared(index, mutation, assertion),
            kv::Op::Rollback | kv::Op::PessimisticLock | kv::Op::SharedPessimisticLock => {
                return Err(TxnError::Invalid(format!("{} cannot be prewritten", op.as_str_name())));
            }
        };
        let user_key = &mutation.key;
        let encoded = key::encode(user_key);
        let must_lock = self.is_pessimistic() && action == PessimisticAction::DoPessimisticCheck;
        let mut amended = None;
        let own_lock = match self.reader.locks(&encoded)? {
            None if must_lock => {
                amended = Some(self.amend(user_key, &encoded)?);
                None
            }
            None => None,
            Some(KeyLocks::Shared(shared)) => {
                return Err(match shared.get(self.start_ts) {
                    Some(_) => TxnError::lock_upgrade(self.start_ts),
                    None if must_lock => self.lock_not_found(user_key),
                    None => TxnError::KeyIsLocked(Box::new(shared.info(user_key))),
                });
            }
            Some(KeyLocks::Exclusive(lock)) => match self.check_lock(index, user_key, lock, must_lock)? {
                // A transaction has one primary, and either flushes or prewrites.
                OwnLock::Prewritten(lock)
                    if lock.primary != self.request.primary_lock || (lock.generation == 0 && self.generation > 0) =>
                {
                    return Err(self.shared_start_ts());
                }
                OwnLock::Prewritten(lock) if lock.generation < self.generation => {
                    return self.replace(mutation, encoded, kind, lock);
                }
                OwnLock::Prewritten(lock) => {
                    if self.generation == 0 || self.generation == lock.generation {
                        self.check_repeats(mutation, &encoded, written_by(lock.clone()))?;
                    }
                    return Ok(MutationResult::Duplicate(lock));
                }
                OwnLock::Pessimistic(lock) => Some(lock),
            },
        };
        // Only an explicit action vouches that the transaction's other locks exclude all writers of this key.
        let is_unvouched = own_lock.is_none() && self.is_pessimistic() && self.request.pessimistic_actions.is_empty();
        let action = if is_unvouched { PessimisticAction::DoConstraintCheck } else { action };
        let is_unlocked =
            own_lock.is_none() && self.is_pessimistic() && action == PessimisticAction::SkipPessimisticCheck;
        let floor_ts = if is_unlocked { self.check_unlocked(mutation, &encoded)? } else { TimeStamp::ZERO };
        let skips = match (self.is_pessimistic(), action) {
            (false, _) => self.skips_constraints || self.is_known_to_pass(mutation, &encoded),
            (true, PessimisticAction::DoConstraintCheck) => false,
            (true, PessimisticAction::DoPessimisticCheck) => true,
            (true, PessimisticAction::SkipPessimisticCheck) => !self.is_retry,
        };
        let newest = if skips { None } else { Some(self.check_constraints(mutation, &encoded, action)?) };
        // Level Fast checks an assertion only if the newest record is known without another read.
        let loaded = newest.as_ref().or(amended.as_ref()).map(Option::as_ref).or(self.is_empty_flush.then_some(None));
        if let Some(failed) = self.check_assertion(mutation, &encoded, loaded)? {
            if skips {
                // A write conflict takes precedence over a failed assertion.
                self.check_constraints(mutation, &encoded, action)?;
            }
            assertion.get_or_insert(failed);
        }
        let Some(kind) = kind else { return Ok(MutationResult::Checked) };
        if floor_ts > self.for_update_ts {
            self.reader.record_overwritten_commit(floor_ts);
        }
        let last_change = match (&own_lock, &newest) {
            _ if kind != LockKind::Lock => LastChange::Unknown,
            (_, Some(newest)) => last_change_after(newest.as_ref()),
            (Some(own_lock), None) => own_lock.last_change,
            (None, None) => LastChange::Unknown,
        };
        Ok(MutationResult::New(Box::new(self.build_lock(mutation, encoded, kind, own_lock, last_change, floor_ts))))
    }

    /// Returns whether an optimistic `mutation` needs nothing from the write records but that all precede `start_ts`,
    /// and the reader knows that they do.
    fn is_known_to_pass(&self, mutation: &kv::Mutation, encoded: &[u8]) -> bool {
        is_plain_write(mutation) && self.reader.has_only_records_below(encoded, self.start_ts)
    }

    /// Prewrites a shared pessimistic lock. Shared locks are never kept only in memory, so a missing one is an error
    /// and is not amended.
    fn check_shared(
        &self,
        index: usize,
        mutation: &kv::Mutation,
        assertion: &mut Option<TxnError>,
    ) -> Result<MutationResult, TxnError> {
        if !self.is_pessimistic() || self.mode != CommitMode::TwoPc {
            let text = "a shared lock needs a pessimistic transaction without async commit and one-phase commit";
            return Err(TxnError::Invalid(text.into()));
        }
        if mutation.key == self.request.primary_lock {
            return Err(TxnError::shared_primary());
        }
        let encoded = key::encode(&mutation.key);
        let (lock, shared) = match self.reader.locks(&encoded)? {
            Some(KeyLocks::Shared(shared)) => (shared.get(self.start_ts).cloned(), Some(shared)),
            other => (other.and_then(KeyLocks::exclusive), None),
        };
        let lock = lock.ok_or_else(|| self.lock_not_found(&mutation.key))?;
        let own_lock = match self.check_lock(index, &mutation.key, lock, true)? {
            OwnLock::Prewritten(lock) => return Ok(MutationResult::Duplicate(lock)),
            OwnLock::Pessimistic(lock) => lock,
        };
        if let Some(failed) = self.check_assertion(mutation, &encoded, None)? {
            assertion.get_or_insert(failed);
        }
        let last_change = own_lock.last_change;
        let lock = self.build_lock(mutation, encoded, LockKind::Lock, Some(own_lock), last_change, TimeStamp::ZERO);
        Ok(MutationResult::New(Box::new(KeyLock { shared, ..lock })))
    }

    /// Checks the lock found on a key, and fails unless it belongs to this transaction. `must_lock` means that the
    /// transaction must already hold a pessimistic lock on the key.
    fn check_lock(&self, index: usize, user_key: &Bytes, lock: Lock, must_lock: bool) -> Result<OwnLock, TxnError> {
        if lock.start_ts != self.start_ts {
            if must_lock {
                return Err(self.lock_not_found(user_key));
            }
            let mut info = lock.info(user_key);
            if self.is_pessimistic() {
                // A pessimistic transaction skips locking a key only if its other locks exclude all live writers of
                // that key. This lock is therefore stale, and the client may resolve it without waiting for its TTL.
                info.lock_ttl = 0;
            }
            return Err(TxnError::KeyIsLocked(Box::new(info)));
        }
        if !lock.is_pessimistic() {
            return Ok(OwnLock::Prewritten(lock));
        }
        if !self.is_pessimistic() {
            let key = user_key.clone();
            return Err(TxnError::LockTypeNotMatch { start_ts: self.start_ts, key, is_pessimistic: true });
        }
        let expected =
            self.request.for_update_ts_constraints.iter().find(|constraint| constraint.index as usize == index);
        if expected.is_some_and(|constraint| constraint.expected_for_update_ts != lock.for_update_ts.0) {
            return Err(self.lock_not_found(user_key));
        }
        Ok(OwnLock::Pessimistic(lock))
    }

    /// Replaces the lock of an earlier flush, which has already checked the write records.
    fn replace(
        &self,
        mutation: &kv::Mutation,
        encoded: Bytes,
        kind: Option<LockKind>,
        flushed: Lock,
    ) -> Result<MutationResult, TxnError> {
        if must_not_exist(mutation.op()) && flushed.kind == LockKind::Put {
            return Err(TxnError::AlreadyExist { key: mutation.key.clone() });
        }
        let Some(kind) = kind else { return Ok(MutationResult::Checked) };
        let last_change = if kind == LockKind::Lock { flushed.last_change } else { LastChange::Unknown };
        let lock = self.build_lock(mutation, encoded, kind, Some(flushed), last_change, TimeStamp::ZERO);
        Ok(MutationResult::New(Box::new(lock)))
    }

    /// Lets the prewrite proceed although its in-memory pessimistic lock was lost, provided that the key has no write
    /// record since `start_ts`. Returns the newest record.
    fn amend(&self, user_key: &Bytes, encoded: &[u8]) -> Result<Option<(TimeStamp, WriteRecord)>, TxnError> {
        match self.reader.newest(encoded, TimeStamp::MAX)? {
            Some((commit_ts, _)) if commit_ts >= self.start_ts => Err(self.lock_not_found(user_key)),
            newest => Ok(newest),
        }
    }

    /// Returns the newest record's timestamp for a key that was never locked. Fails if the transaction has finished.
    ///
    /// Without this check, a late request would lock the key again. An async-commit lock whose `min_commit_ts` is above
    /// the actual commit could never be resolved. Any other lock would give an outdated value to readers that know that
    /// the transaction has committed, because they take the value from its lock.
    fn check_unlocked(&self, mutation: &kv::Mutation, encoded: &[u8]) -> Result<TimeStamp, TxnError> {
        let newest = self.reader.newest(encoded, TimeStamp::MAX)?.map_or(TimeStamp::ZERO, |(commit_ts, _)| commit_ts);
        if self.is_retry || newest < self.start_ts {
            return Ok(newest);
        }
        match self.reader.txn_record(encoded, self.start_ts)? {
            TxnRecord::None { .. } => Ok(newest),
            TxnRecord::Committed { .. } => Err(self.lock_not_found(&mutation.key)),
            TxnRecord::RolledBack => {
                Err(self.conflict(&mutation.key, self.start_ts, self.start_ts, Reason::SelfRolledBack))
            }
        }
    }

    /// Checks for write conflicts and existing keys. Returns the newest record.
    fn check_constraints(
        &self,
        mutation: &kv::Mutation,
        encoded: &[u8],
        action: PessimisticAction,
    ) -> Result<Option<(TimeStamp, WriteRecord)>, TxnError> {
        let mut versions = self.reader.versions(encoded)?;
        versions.seek(TimeStamp::MAX)?;
        while let Some((commit_ts, record)) = versions.next()? {
            let conflict = |reason| self.conflict(&mutation.key, record.start_ts, commit_ts, reason);
            if record.rolls_back(commit_ts, self.start_ts) {
                return Err(conflict(Reason::SelfRolledBack));
            }
            if !self.is_pessimistic() {
                if commit_ts > self.start_ts {
                    return Err(conflict(Reason::Optimistic));
                }
            } else if action == PessimisticAction::DoConstraintCheck {
                if commit_ts > self.start_ts {
                    return Err(conflict(Reason::LazyUniquenessCheck));
                }
            } else if commit_ts > self.for_update_ts {
                if record.kind == WriteKind::Rollback {
                    continue;
                }
                return Err(self.lock_not_found(&mutation.key));
            }
            if must_not_exist(mutation.op()) {
                let data = match record.kind.is_data() {
                    true => record.passes_fence(TimeStamp::MAX).then_some(record.kind),
                    false => versions.data(TimeStamp::MAX)?.map(|(_, record)| record.kind),
                };
                if data == Some(WriteKind::Put) {
                    return Err(TxnError::AlreadyExist { key: mutation.key.clone() });
                }
            }
            return Ok(Some((commit_ts, record)));
        }
        Ok(None)
    }

    /// Returns the error if the mutation's assertion fails. `newest` is `None` if the key's records have not been read,
    /// and `Some(None)` if the key has none.
    fn check_assertion(
        &self,
        mutation: &kv::Mutation,
        encoded: &[u8],
        newest: Option<Option<&(TimeStamp, WriteRecord)>>,
    ) -> Result<Option<TxnError>, ReadError> {
        let expected = mutation.assertion();
        let is_strict = match self.request.assertion_level() {
            kv::AssertionLevel::Off => return Ok(None),
            kv::AssertionLevel::Fast => false,
            kv::AssertionLevel::Strict => true,
        };
        if expected == kv::Assertion::None || (newest.is_none() && !is_strict) {
            return Ok(None);
        }
        let data = match newest {
            Some(None) => None,
            Some(Some(newest)) if newest.1.kind.is_data() => Some(newest.clone()),
            Some(Some(_)) | None => self.reader.data(encoded, TimeStamp::MAX)?,
        };
        let exists = data.as_ref().is_some_and(|(_, record)| record.kind == WriteKind::Put);
        if exists == (expected == kv::Assertion::Exist) {
            return Ok(None);
        }
        let (start_ts, commit_ts) = data.map_or_else(Default::default, |(ts, record)| (record.start_ts, ts));
        Ok(Some(TxnError::AssertionFailed {
            start_ts: self.start_ts,
            key: mutation.key.clone(),
            failed: FailedAssertion { assertion: expected, existing_start_ts: start_ts, existing_commit_ts: commit_ts },
        }))
    }

    fn build_lock(
        &self,
        mutation: &kv::Mutation,
        encoded: Bytes,
        kind: LockKind,
        own_lock: Option<Lock>,
        last_change: LastChange,
        floor_ts: TimeStamp,
    ) -> KeyLock {
        let request = self.request;
        let mut lock = Lock::new(kind, request.primary_lock.clone(), self.start_ts, request.lock_ttl);
        lock.for_update_ts = self.for_update_ts;
        lock.txn_size = request.txn_size;
        lock.min_commit_ts = TimeStamp(request.min_commit_ts);
        lock.txn_source = self.txn_source;
        lock.last_change = last_change;
        lock.generation = self.generation;
        if let Some(own_lock) = &own_lock {
            lock.ttl_ms = lock.ttl_ms.max(own_lock.ttl_ms);
            lock.min_commit_ts = lock.min_commit_ts.max(own_lock.min_commit_ts);
            lock.for_update_ts = lock.for_update_ts.max(own_lock.for_update_ts);
        }
        if self.mode == CommitMode::Async {
            lock.use_async_commit = true;
            if mutation.key == request.primary_lock {
                lock.secondaries = request.secondaries.clone();
            }
        }
        lock.is_one_pc = self.mode == CommitMode::OnePc;
        let mut value = None;
        if kind == LockKind::Put {
            match mutation.value.len() <= SHORT_VALUE_BYTES_MAX {
                true => lock.short_value = Some(mutation.value.clone()),
                false => value = Some(mutation.value.clone()),
            }
        }
        let had_value =
            own_lock.as_ref().is_some_and(|own_lock| own_lock.kind == LockKind::Put && own_lock.short_value.is_none());
        let drops_value = had_value && value.is_none();
        let floor_ts = floor_ts.max(lock.for_update_ts);
        KeyLock { encoded, lock, value, was_locked: own_lock.is_some(), drops_value, floor_ts, shared: None }
    }
}

/// The kind and the short value of a write.
type Written = (WriteKind, Option<Bytes>);

fn written_by(lock: Lock) -> Option<Written> {
    Some((lock.kind.committed()?, lock.short_value))
}

/// The transaction's own lock on a key.
enum OwnLock {
    Prewritten(Lock),
    Pessimistic(Lock),
}

/// Returns whether the request is large and its key range has no write record.
fn is_empty_range<V: ReadView>(reader: &Reader<'_, V>, request: &kv::PrewriteRequest) -> Result<bool, ReadError> {
    if request.mutations.len() <= EMPTY_RANGE_CHECK_THRESHOLD {
        return Ok(false);
    }
    let keys = || request.mutations.iter().map(|mutation| &mutation.key);
    let (Some(first), Some(last)) = (keys().min(), keys().max()) else { return Ok(false) };
    let (first, last) = (key::encode(first), key::after(&key::encode(last)));
    let mut cursor = reader.view().cursor(Cf::Write, &first, &last)?;
    reader.count_seek();
    Ok(cursor.next_entry()?.is_none())
}

impl Prewritten {
    /// Lets a 1PC store values of up to `bytes_max` in its write records.
    #[must_use]
    pub fn with_inline_values(self, bytes_max: usize) -> Prewritten {
        Prewritten { inline_bytes_max: bytes_max, ..self }
    }

    /// Makes an async commit or 1PC fall back to 2PC, unless an earlier request has written all its locks.
    pub fn fall_back(&mut self) {
        if let Outcome::Locks(locks, constraints) = &mut self.outcome {
            constraints.falls_back |= !locks.is_empty();
        }
    }

    /// Returns locks that block every read that [`Plan::in_memory`] will block, whatever `max_ts` is.
    pub fn memory_locks(&self) -> LocksByKey {
        match &self.outcome {
            Outcome::Locks(locks, constraints) if self.mode != CommitMode::TwoPc && !constraints.falls_back => {
                locks.iter().map(|key| (key.encoded.clone(), key.lock.clone())).collect()
            }
            _ => LocksByKey::new(),
        }
    }

    /// Returns the changes and the response. An async commit or 1PC gets a timestamp above `max_ts`, the highest read
    /// timestamp. From this call on, readers must check [`Plan::in_memory`].
    pub fn finish(self, max_ts: TimeStamp) -> Planned<kv::PrewriteResponse> {
        let Prewritten { outcome, start_ts, max_commit_ts, mode, inline_bytes_max } = self;
        let response = kv::PrewriteResponse::default();
        let (mut locks, constraints) = match outcome {
            Outcome::Failed(errors) => {
                let errors = errors.iter().map(TxnError::key_error).collect();
                return Planned { plan: Plan::default(), response: kv::PrewriteResponse { errors, ..response } };
            }
            Outcome::CommittedAt(commit_ts) => {
                let response = match mode {
                    CommitMode::TwoPc => response,
                    CommitMode::Async => kv::PrewriteResponse { min_commit_ts: commit_ts.0, ..response },
                    CommitMode::OnePc => kv::PrewriteResponse { one_pc_commit_ts: commit_ts.0, ..response },
                };
                return Planned { plan: Plan::default(), response };
            }
            Outcome::Locks(locks, constraints) => (locks, constraints),
        };
        if mode == CommitMode::TwoPc {
            return Planned { plan: write_locks(locks), response };
        }
        let min_commit_ts_of =
            |key: &KeyLock| key.lock.min_commit_ts.max(max_ts.max(start_ts).max(key.floor_ts).next());
        let commit_ts = locks.iter().map(min_commit_ts_of).fold(constraints.min_commit_ts, TimeStamp::max);
        let exceeds_max_commit_ts = !max_commit_ts.is_zero() && commit_ts > max_commit_ts;
        if constraints.falls_back || exceeds_max_commit_ts {
            for KeyLock { lock, .. } in &mut locks {
                lock.use_async_commit = false;
                lock.is_one_pc = false;
                lock.secondaries.clear();
            }
            return Planned { plan: write_locks(locks), response };
        }
        for key in &mut locks {
            key.lock.min_commit_ts = min_commit_ts_of(key);
        }
        let in_memory = locks.iter().map(|key| (key.encoded.clone(), key.lock.clone())).collect();
        let (plan, response) = match mode {
            CommitMode::OnePc => (
                commit_one_pc(locks, commit_ts, inline_bytes_max),
                kv::PrewriteResponse { one_pc_commit_ts: commit_ts.0, ..response },
            ),
            _ => (write_locks(locks), kv::PrewriteResponse { min_commit_ts: commit_ts.0, ..response }),
        };
        Planned { plan: Plan { in_memory, ..plan }, response }
    }
}

fn write_locks(locks: Vec<KeyLock>) -> Plan {
    let mut plan = Plan::default();
    for KeyLock { encoded, lock, value, drops_value, shared, .. } in locks {
        if let Some(value) = value {
            plan.put_value(&encoded, lock.start_ts, value);
        }
        if drops_value {
            plan.delete_value(&encoded, lock.start_ts);
        }
        match shared {
            Some(mut shared) => {
                shared.put(lock);
                plan.put_shared(&encoded, &shared);
            }
            None => plan.put_lock(&encoded, &lock),
        }
    }
    plan
}

fn commit_one_pc(locks: Vec<KeyLock>, commit_ts: TimeStamp, inline_bytes_max: usize) -> Plan {
    let mut plan = Plan::default();
    for KeyLock { encoded, lock, value, was_locked, .. } in locks {
        let Some(kind) = lock.kind.committed() else { continue };
        let mut record = WriteRecord::new(kind, lock.start_ts, lock.short_value);
        match value {
            Some(value) if value.len() <= inline_bytes_max => record.short_value = Some(value),
            Some(value) => plan.put_value(&encoded, lock.start_ts, value),
            None => {}
        }
        record.txn_source = lock.txn_source;
        record.last_change = lock.last_change;
        plan.put_record(&encoded, commit_ts, &record);
        if was_locked {
            plan.unlock(&encoded, lock.start_ts, commit_ts);
        }
    }
    plan
}
