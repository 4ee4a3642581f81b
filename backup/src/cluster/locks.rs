//! Gets the locks that block a read out of its way, as a transactional client does.

use std::collections::BTreeMap;

use base::LOGICAL_BITS;
use base::codec::memcomparable;
use bytes::Bytes;
use proto::command::RegionCommand;
use proto::kvrpcpb::{self as kv, LockInfo};

use super::Cluster;
use super::retry::{Attempt, Failure};
use crate::Result;
use crate::range::KeyRange;

/// What became of a transaction.
enum Outcome {
    /// It committed at this timestamp, or was rolled back if that is 0.
    Decided(u64),
    /// It is running, and can only commit after the read.
    Pushed,
    Running,
}

/// What [`Cluster::resolve_locks`] has achieved.
#[derive(Default)]
pub(crate) struct Resolution {
    /// Whether any locks were committed or rolled back.
    pub(crate) has_removed: bool,
    /// The start timestamps of the transactions whose locks the read may ignore.
    pub(crate) pushed: Vec<u64>,
}

impl Cluster {
    /// Resolves the locks that a read at `read_ts` has met.
    pub(crate) async fn resolve_locks(&self, locks: &[LockInfo], read_ts: u64) -> Result<Resolution> {
        // The stored keys on which each transaction needs no more attention.
        let (mut handled, mut resolution) = (BTreeMap::<u64, KeyRange>::new(), Resolution::default());
        for lock in locks {
            let key = Bytes::from(memcomparable(&lock.key));
            if handled.get(&lock.lock_version).is_some_and(|keys| base::keys::contains(&keys.start, &keys.end, &key)) {
                continue;
            }
            let mut keys = KeyRange::default();
            match self.retry("check a transaction", async || self.outcome(lock, read_ts).await).await? {
                Outcome::Decided(commit_ts) => {
                    keys = self.retry("resolve a lock", async || self.apply(lock, &key, commit_ts).await).await?;
                    resolution.has_removed = true;
                }
                Outcome::Pushed => resolution.pushed.push(lock.lock_version),
                Outcome::Running => {}
            }
            handled.insert(lock.lock_version, keys);
        }
        Ok(resolution)
    }

    /// Commits or rolls back all locks of a transaction in the region of the key `stored`. Returns the region's range.
    async fn apply(&self, lock: &LockInfo, stored: &Bytes, commit_version: u64) -> Attempt<KeyRange> {
        let region = self.locate(stored).await?;
        let request = kv::ResolveLockRequest { start_version: lock.lock_version, commit_version, ..Default::default() };
        check(self.send(&region, &lock.key, request).await?.error)?;
        Ok(region.range)
    }

    /// Asks the primary lock, which the store rolls back if it has expired.
    async fn outcome(&self, lock: &LockInfo, read_ts: u64) -> Attempt<Outcome> {
        let now = self.pd.timestamps(1).await?;
        let has_expired = |ttl: u64| (lock.lock_version >> LOGICAL_BITS).saturating_add(ttl) <= now >> LOGICAL_BITS;
        let mut request = kv::CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts: read_ts,
            current_ts: now,
            rollback_if_not_exist: has_expired(lock.lock_ttl),
            verify_is_primary: true,
            ..Default::default()
        };
        let mut status = self.send_for(&lock.primary_lock, request.clone()).await?;
        if let Some(primary) = status.lock_info.as_ref().filter(|primary| primary.use_async_commit) {
            if !has_expired(primary.lock_ttl) {
                return Ok(Outcome::Running);
            }
            if let Some(commit_ts) = self.async_commit_ts(primary).await? {
                return Ok(Outcome::Decided(commit_ts));
            }
            request.force_sync_commit = true;
            status = self.send_for(&lock.primary_lock, request).await?;
        }
        // The primary's prewrite may still be on its way.
        if status.error.as_ref().is_some_and(|error| error.txn_not_found.is_some()) {
            return Ok(Outcome::Running);
        }
        check(status.error.take())?;
        Ok(match status.action() {
            kv::Action::MinCommitTsPushed => Outcome::Pushed,
            _ if status.lock_ttl > 0 || status.lock_info.is_some() => Outcome::Running,
            _ => Outcome::Decided(status.commit_version),
        })
    }

    /// Decides an expired async commit, which has committed if all its keys were prewritten. Returns its commit
    /// timestamp, 0 for a rollback, or `None` if it fell back to two-phase commit.
    async fn async_commit_ts(&self, primary: &LockInfo) -> Attempt<Option<u64>> {
        let mut commit_ts = primary.min_commit_ts;
        for key in &primary.secondaries {
            let (keys, start_version) = (vec![key.clone()], primary.lock_version);
            let response =
                self.send_for(key, kv::CheckSecondaryLocksRequest { keys, start_version, context: None }).await?;
            check(response.error)?;
            match response.locks.first() {
                None => return Ok(Some(response.commit_ts)),
                Some(lock) if lock.use_async_commit => commit_ts = commit_ts.max(lock.min_commit_ts),
                Some(_) => return Ok(None),
            }
        }
        Ok(Some(commit_ts))
    }

    async fn send_for<C: RegionCommand>(&self, key: &[u8], command: C) -> Attempt<C::Response> {
        let region = self.locate(&memcomparable(key).into()).await?;
        self.send(&region, key, command).await
    }
}

fn check(error: Option<kv::KeyError>) -> Attempt<()> {
    error.map_or(Ok(()), |error| Err(Failure::Unknown(format!("{error:?}"))))
}
