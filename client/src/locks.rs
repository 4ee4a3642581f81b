//! Resolves the locks of other transactions.
//!
//! The primary key decides a transaction: `CheckTxnStatus` returns its commit timestamp, or rolls it back if its lock
//! has expired. If the primary of an async commit is still locked, its secondaries decide. The other locks then follow
//! that decision. Every step is idempotent, and may race with the transaction itself and with other resolvers.
//!
//! A faulty client may name a primary whose own lock names another. That lock is resolved first, and then decides like a
//! primary. In a cycle of such locks, one is treated as the primary.

use std::collections::BTreeMap;

use base::TimeStamp;
use base::codec::memcomparable;
use base::redact::Quoted;
use proto::command::RegionCommand;
use proto::kvrpcpb::{self as kv, LockInfo, Op};

use crate::{Attempt, Client, Error, Failure, Region, direct_context};

/// The longest chain of primaries that is followed.
const PRIMARIES_MAX: usize = 16;
const CHECK_ACTION: &str = "check a transaction";

/// What happens to a transaction that is still running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockPolicy {
    /// Nothing. The caller waits.
    Wait,
    /// If possible, it is made to commit after a read at this timestamp.
    Push(u64),
    /// It counts as expired.
    Force,
}

/// Which prewritten locks of a decided transaction are resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The given ones.
    Keys,
    /// All that are in the regions of the given ones.
    Regions,
}

/// What [`Client::resolve_locks`] has achieved.
#[derive(Default)]
pub struct Resolution {
    /// Whether any locks were committed or rolled back.
    pub has_removed: bool,
    /// Whether any locks stay, because their transactions are running.
    pub has_running: bool,
    /// The start timestamps of the transactions whose locks the read may ignore.
    pub pushed: Vec<u64>,
}

enum TxnStatus {
    /// Committed at this timestamp, or rolled back if that is 0.
    Decided(u64),
    Pushed,
    Running,
    /// The key that should be the primary has this lock, which names another.
    Redirected(Box<LockInfo>),
}

impl Client {
    /// Resolves those of `locks` whose transactions have finished or expired. The caller then repeats its request.
    ///
    /// # Errors
    /// A lock that a store refuses to resolve fails the call only after the other transactions are resolved.
    pub async fn resolve_locks(
        &self,
        locks: &[LockInfo],
        policy: LockPolicy,
        extent: Extent,
    ) -> Result<Resolution, Error> {
        // A pessimistic lock may name an earlier primary, whose status says nothing about the transaction's other locks.
        let mut groups = BTreeMap::<_, Vec<&LockInfo>>::new();
        for lock in locks.iter().flat_map(holders) {
            groups.entry((lock.lock_version, is_pessimistic(lock), &lock.primary_lock)).or_default().push(lock);
        }
        let (mut resolution, mut refusal) = (Resolution::default(), None);
        for mut group in groups.into_values() {
            group.sort_by_key(|lock| &lock.key);
            match Box::pin(self.resolve_group(&group, policy, extent)).await {
                Ok(TxnStatus::Decided(_)) => resolution.has_removed = true,
                Ok(status) => {
                    resolution.has_running = true;
                    resolution.pushed.extend(matches!(status, TxnStatus::Pushed).then_some(group[0].lock_version));
                }
                Err(error @ Error::Refused { .. }) => refusal = refusal.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        refusal.map_or(Ok(resolution), Err)
    }

    /// Commits a lock, or rolls it back if `commit_ts` is 0, whatever its primary says. That can tear its transaction.
    pub async fn force_lock(&self, lock: &LockInfo, commit_ts: u64) -> Result<(), Error> {
        self.release_all(&[lock], commit_ts, LockPolicy::Force, Extent::Keys).await
    }

    /// Returns the commit timestamp of a prewritten lock's transaction, or 0 after a rollback. Aborts a running one.
    pub async fn decide(&self, lock: &LockInfo) -> Result<u64, Error> {
        let TxnStatus::Decided(commit_ts) = self.final_status(lock, LockPolicy::Force).await? else {
            let cause = format!("transaction {} is still running", lock.lock_version);
            return Err(Error::Refused { action: CHECK_ACTION, cause });
        };
        if lock.use_async_commit && commit_ts != 0 {
            // The next caller finds the outcome there, and need not ask the secondaries.
            self.force_lock(&LockInfo { key: lock.primary_lock.clone(), ..lock.clone() }, commit_ts).await?;
        }
        Ok(commit_ts)
    }

    /// Resolves sorted locks of one transaction that name the same primary.
    async fn resolve_group(&self, group: &[&LockInfo], policy: LockPolicy, extent: Extent) -> Result<TxnStatus, Error> {
        let status = self.final_status(group[0], policy).await?;
        if let TxnStatus::Decided(commit_ts) = status {
            self.release_all(group, commit_ts, policy, extent).await?;
        }
        Ok(status)
    }

    /// Returns the status of the key that decides `first`, at the end of its chain of primaries.
    async fn final_status(&self, first: &LockInfo, policy: LockPolicy) -> Result<TxnStatus, Error> {
        // Each of these locks is on the key that the one before names as its primary.
        let mut chain: Vec<LockInfo> = Vec::new();
        for _ in 0..2 * PRIMARIES_MAX {
            let lock = chain.last().unwrap_or(first);
            let is_cycle = chain.iter().any(|earlier| earlier.key == lock.primary_lock);
            match self.retry(CHECK_ACTION, async || self.txn_status(lock, policy, !is_cycle).await).await? {
                TxnStatus::Redirected(_) if is_cycle => break,
                TxnStatus::Redirected(next) => chain.push(*next),
                TxnStatus::Decided(commit_ts) => match chain.pop() {
                    Some(lock) => self.release_all(&[&lock], commit_ts, policy, Extent::Keys).await?,
                    None => return Ok(TxnStatus::Decided(commit_ts)),
                },
                // A push of another key does not bind the key that decides these locks.
                _ if !chain.is_empty() => return Ok(TxnStatus::Running),
                status => return Ok(status),
            }
        }
        let cause = format!("the locks of transaction {} lead to no primary key", first.lock_version);
        Err(Error::Refused { action: CHECK_ACTION, cause })
    }

    async fn release_all(
        &self,
        mut locks: &[&LockInfo],
        commit_ts: u64,
        policy: LockPolicy,
        extent: Extent,
    ) -> Result<(), Error> {
        while !locks.is_empty() {
            let release = async || self.release(locks, commit_ts, policy, extent).await;
            let released = self.retry("resolve a lock", release).await?;
            locks = &locks[released..];
        }
        Ok(())
    }

    /// Commits or rolls back the sorted `locks` that are in the region of the first, and returns their number.
    async fn release(
        &self,
        locks: &[&LockInfo],
        commit_version: u64,
        policy: LockPolicy,
        extent: Extent,
    ) -> Attempt<usize> {
        let (first, start_version) = (locks[0], locks[0].lock_version);
        let region = self.locate(&memcomparable(&first.key)).await?;
        let locks = &locks[..locks.partition_point(|lock| is_before_end(&region, &lock.key)).max(1)];
        let keys = locks.iter().map(|lock| lock.key.clone()).collect();
        if is_pessimistic(first) {
            // It has nothing to commit. Its transaction may still run, and lock the key again with a later timestamp.
            let oldest = locks.iter().map(|lock| lock.lock_for_update_ts).min();
            let for_update_ts = oldest.filter(|_| policy != LockPolicy::Force).unwrap_or(u64::MAX);
            let request = kv::PessimisticRollbackRequest { start_version, for_update_ts, keys, context: None };
            check(self.send(&region, &first.key, request).await?.errors.pop())?;
        } else {
            let keys = if extent == Extent::Keys { keys } else { Vec::new() };
            let context = direct_context();
            let request = kv::ResolveLockRequest { context, start_version, commit_version, keys, ..Default::default() };
            check(self.send(&region, &first.key, request).await?.error)?;
        }
        Ok(locks.len())
    }

    async fn txn_status(&self, lock: &LockInfo, policy: LockPolicy, verify_is_primary: bool) -> Attempt<TxnStatus> {
        let now = if policy == LockPolicy::Force { TimeStamp::MAX } else { TimeStamp(self.pd.timestamps(1).await?) };
        let has_expired =
            |ttl| now.is_max() || TimeStamp(lock.lock_version).millis().saturating_add(ttl) < now.millis();
        let mut request = kv::CheckTxnStatusRequest {
            context: direct_context(),
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts: if let LockPolicy::Push(read_ts) = policy { read_ts } else { 0 },
            current_ts: now.0,
            // Until then, the primary's prewrite may still be on its way.
            rollback_if_not_exist: has_expired(lock.lock_ttl),
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary,
            ..Default::default()
        };
        let mut status = self.send_for(&lock.primary_lock, request.clone()).await?;
        if let Some(primary) = status.lock_info.as_ref().filter(|primary| primary.use_async_commit) {
            if !has_expired(primary.lock_ttl) {
                return Ok(TxnStatus::Running);
            }
            if let Some(commit_ts) = self.async_commit_ts(primary).await? {
                return Ok(TxnStatus::Decided(commit_ts));
            }
            request.force_sync_commit = true;
            status = self.send_for(&lock.primary_lock, request).await?;
        }
        match status.error.take() {
            Some(error) if error.txn_not_found.is_some() => return Ok(TxnStatus::Running),
            // The transaction has chosen another primary since it took this lock, which is therefore stale.
            Some(error) if error.primary_mismatch.is_some() && is_pessimistic(lock) => {
                return Ok(TxnStatus::Decided(0));
            }
            Some(kv::KeyError { primary_mismatch: Some(kv::PrimaryMismatch { lock_info: Some(next) }), .. }) => {
                return Ok(TxnStatus::Redirected(next.into()));
            }
            error => check(error)?,
        }
        Ok(match status.action() {
            kv::Action::MinCommitTsPushed => TxnStatus::Pushed,
            _ if status.lock_ttl > 0 || status.lock_info.is_some() => TxnStatus::Running,
            _ => TxnStatus::Decided(status.commit_version),
        })
    }

    /// Decides an expired async commit, which has committed if all its keys were prewritten. Returns its commit
    /// timestamp, 0 for a rollback, or `None` if it fell back to two-phase commit.
    async fn async_commit_ts(&self, primary: &LockInfo) -> Attempt<Option<u64>> {
        let mut commit_ts = primary.min_commit_ts;
        let mut rest = primary.secondaries.clone();
        rest.sort_unstable();
        while let Some(first) = rest.first().cloned() {
            let region = self.locate(&memcomparable(&first)).await?;
            let count = rest.partition_point(|key| is_before_end(&region, key)).max(1);
            let (keys, start_version) = (rest.drain(..count).collect(), primary.lock_version);
            let request = kv::CheckSecondaryLocksRequest { keys, start_version, context: direct_context() };
            let response = self.send(&region, &first, request).await?;
            check(response.error)?;
            if response.locks.len() < count {
                return Ok(Some(response.commit_ts));
            }
            if response.locks.iter().any(|lock| !lock.use_async_commit) {
                return Ok(None);
            }
            commit_ts = response.locks.iter().map(|lock| lock.min_commit_ts).fold(commit_ts, u64::max);
        }
        Ok(Some(commit_ts))
    }

    async fn send_for<C: RegionCommand>(&self, key: &[u8], command: C) -> Attempt<C::Response> {
        let region = self.locate(&memcomparable(key)).await?;
        self.send(&region, key, command).await
    }
}

fn is_before_end(region: &Region, key: &[u8]) -> bool {
    region.range.end.is_empty() || memcomparable(key) < region.range.end
}

/// Returns the holders of a shared lock, or any other lock itself.
fn holders(lock: &LockInfo) -> &[LockInfo] {
    if lock.shared_lock_infos.is_empty() { std::slice::from_ref(lock) } else { &lock.shared_lock_infos }
}

fn is_pessimistic(lock: &LockInfo) -> bool {
    matches!(lock.lock_type(), Op::PessimisticLock | Op::SharedPessimisticLock)
}

fn check(error: Option<kv::KeyError>) -> Attempt<()> {
    let Some(error) = error else { return Ok(()) };
    Err(match &error.commit_ts_expired {
        Some(kv::CommitTsExpired { start_ts, attempted_commit_ts, key, min_commit_ts }) => Failure::Permanent(format!(
            "transaction {start_ts} has committed at {attempted_commit_ts}, but key {} allows no commit below \
             {min_commit_ts}",
            Quoted(key)
        )),
        None => Failure::Unknown(describe_key_error(&error)),
    })
}

/// Returns the store's message, if the error has one.
pub fn describe_key_error(error: &kv::KeyError) -> String {
    let text = [&error.abort, &error.retryable].into_iter().find(|text| !text.is_empty());
    text.cloned().unwrap_or_else(|| format!("the store rejected the request: {error:?}"))
}
