//! Resolves the locks of old transactions, in the same way as a client that encounters them.
//!
//! CheckTxnStatus on the primary key returns the commit timestamp or rolls the transaction back. If the primary of an
//! async commit is still locked, its secondaries decide. Steps are idempotent and may race with clients.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::StoreId;
use bytes::Bytes;
use mvcc::txn::{holder_infos, key};
use pd_client::PdClient;
use proto::command::RegionCommand;
use proto::rpc::{CallContext, Status};
use proto::{kvrpcpb as kv, tikvpb::TikvClient};
use shard::{ApiMode, Transport};

use super::worker::GcWorkerError;

/// The timeout of one RPC.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of attempts per RPC. With pauses of up to a second, they outlast an election.
const ATTEMPTS_MAX: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The number of locks per scan. With 8 KiB keys and the secondaries of async commits, a page takes a few megabytes.
const PAGE_LOCKS: u32 = 256;
/// The number of consecutive scans without progress after which a region's locks count as unresolvable.
const STALLED_SCANS_MAX: u32 = 5;

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TxnStatus {
    Committed(u64),
    RolledBack,
}

/// The result of CheckTxnStatus.
enum PrimaryStatus {
    Decided(TxnStatus),
    /// The transaction uses async commit, so its secondaries decide.
    Async(Box<kv::LockInfo>),
    /// The key that the lock names as its primary is not the primary.
    Mismatch,
}

/// The reason why one attempt of an RPC failed. All of these errors are retried.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error("the region has no known leader")]
    NoLeader,
    #[error("the address of store {0} is unknown")]
    UnknownStore(u64),
    #[error(transparent)]
    Rpc(Status),
    #[error("{0}")]
    Region(String),
}

fn is_pessimistic(lock: &kv::LockInfo) -> bool {
    lock.lock_type() == kv::Op::PessimisticLock
}

fn unresolved_error(start_ts: u64, reason: &dyn std::fmt::Debug) -> GcWorkerError {
    GcWorkerError::Unresolved { start_ts, reason: format!("{reason:?}") }
}

/// Converts a key error in a response into a failure.
fn check(start_ts: u64, error: Option<kv::KeyError>) -> Result<(), GcWorkerError> {
    error.map_or(Ok(()), |error| Err(unresolved_error(start_ts, &error)))
}

pub(super) struct LockResolver {
    pub(super) pd: PdClient,
    pub(super) transport: Rc<dyn Transport>,
    pub(super) api: ApiMode,
}

impl LockResolver {
    /// Resolves the locks with a start timestamp up to `safe_point` in the encoded range `[start, end)`, and returns
    /// their number. An empty `end` is unbounded. After an error, some locks may remain.
    pub(super) async fn resolve_range(&self, start: &[u8], end: &[u8], safe_point: u64) -> Result<u64, GcWorkerError> {
        let user_key = |bound: &[u8]| if bound.is_empty() { Ok(Bytes::new()) } else { key::decode(bound) };
        let request = kv::ScanLockRequest {
            max_version: safe_point,
            start_key: user_key(start)?,
            end_key: user_key(end)?,
            limit: PAGE_LOCKS,
            ..Default::default()
        };
        let (mut at, mut resolved) = (Bytes::copy_from_slice(start), 0);
        loop {
            let (region_end, count) = self.resolve_region(&at, &request).await?;
            resolved += count;
            if region_end.is_empty() || (!end.is_empty() && region_end[..] >= *end) {
                return Ok(resolved);
            }
            at = region_end;
        }
    }

    /// Resolves the locks that `request` finds in the region of the encoded key `at`. Returns the end key and count.
    async fn resolve_region(&self, at: &Bytes, request: &kv::ScanLockRequest) -> Result<(Bytes, u64), GcWorkerError> {
        let (mut resolved, mut first, mut stalled_scans) = (0, None, 0);
        loop {
            let (response, end) = self.call_at(at, request).await?;
            if let Some(error) = response.error {
                // One of the locks is being written.
                stalled_scans += 1;
                if stalled_scans >= STALLED_SCANS_MAX {
                    return Err(unresolved_error(0, &error));
                }
                executor::sleep(PAUSE_MAX).await;
                continue;
            }
            let found: Vec<kv::LockInfo> = response.locks.iter().flat_map(holder_infos).cloned().collect();
            let Some(lock) = found.first() else { return Ok((end, resolved)) };
            // A scan has made no progress if it starts with the same lock as the last one. The key alone does not show
            // that, because the shared locks of one key may fill many pages.
            let lock_id = Some((lock.key.clone(), lock.lock_version));
            stalled_scans = if lock_id == first { stalled_scans + 1 } else { 0 };
            if stalled_scans >= STALLED_SCANS_MAX {
                return Err(unresolved_error(lock.lock_version, lock));
            }
            first = lock_id;
            resolved += found.len() as u64;
            let mut txns: BTreeMap<(u64, bool), Vec<kv::LockInfo>> = BTreeMap::new();
            for lock in found {
                txns.entry((lock.lock_version, is_pessimistic(&lock))).or_default().push(lock);
            }
            for locks in txns.values() {
                self.resolve_txn(locks).await?;
            }
        }
    }

    /// Resolves locks of one transaction in one region. Either all of them are pessimistic or none is.
    async fn resolve_txn(&self, locks: &[kv::LockInfo]) -> Result<(), GcWorkerError> {
        let lock = &locks[0];
        let status = match self.check_txn_status(lock, false).await? {
            PrimaryStatus::Decided(status) => status,
            PrimaryStatus::Mismatch if is_pessimistic(lock) => TxnStatus::RolledBack,
            PrimaryStatus::Mismatch => return Err(unresolved_error(lock.lock_version, lock)),
            PrimaryStatus::Async(primary) => match self.check_secondaries(&primary).await? {
                Some(status) => status,
                // Fall back to two-phase commit.
                None => match self.check_txn_status(lock, true).await? {
                    PrimaryStatus::Decided(status) => status,
                    _ => return Err(unresolved_error(lock.lock_version, lock)),
                },
            },
        };
        let keys: Vec<Bytes> = locks.iter().map(|lock| lock.key.clone()).collect();
        let start_version = lock.lock_version;
        if is_pessimistic(lock) {
            // A pessimistic lock has nothing to commit.
            let for_update_ts = u64::MAX;
            let request = kv::PessimisticRollbackRequest { start_version, for_update_ts, keys, ..Default::default() };
            let response = self.call(&lock.key, &request).await?;
            return response.errors.into_iter().try_for_each(|error| check(start_version, Some(error)));
        }
        let commit_version = match status {
            TxnStatus::Committed(ts) => ts,
            TxnStatus::RolledBack => 0,
        };
        let request = kv::ResolveLockRequest { start_version, commit_version, keys, ..Default::default() };
        check(start_version, self.call(&lock.key, &request).await?.error)
    }

    /// Checks the primary of `lock`, and rolls the transaction back if it is undecided.
    async fn check_txn_status(
        &self,
        lock: &kv::LockInfo,
        force_sync_commit: bool,
    ) -> Result<PrimaryStatus, GcWorkerError> {
        let request = kv::CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            current_ts: u64::MAX,
            rollback_if_not_exist: true,
            force_sync_commit,
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary: true,
            ..Default::default()
        };
        let response = self.call(&lock.primary_lock, &request).await?;
        if response.error.as_ref().is_some_and(|error| error.primary_mismatch.is_some()) {
            return Ok(PrimaryStatus::Mismatch);
        }
        check(lock.lock_version, response.error)?;
        match response.lock_info {
            Some(primary) if primary.use_async_commit && !force_sync_commit => {
                Ok(PrimaryStatus::Async(Box::new(primary)))
            }
            _ if response.lock_ttl > 0 => Err(unresolved_error(lock.lock_version, &"the primary is still locked")),
            _ if response.commit_version > 0 => {
                Ok(PrimaryStatus::Decided(TxnStatus::Committed(response.commit_version)))
            }
            _ => Ok(PrimaryStatus::Decided(TxnStatus::RolledBack)),
        }
    }

    /// Checks the secondaries of an async commit, which also prevents late prewrites of missing ones. Returns `None` if
    /// a secondary was not written with async commit.
    async fn check_secondaries(&self, primary: &kv::LockInfo) -> Result<Option<TxnStatus>, GcWorkerError> {
        let mut commit_ts = primary.min_commit_ts;
        for key in &primary.secondaries {
            let request = kv::CheckSecondaryLocksRequest {
                keys: vec![key.clone()],
                start_version: primary.lock_version,
                ..Default::default()
            };
            let response = self.call(key, &request).await?;
            check(primary.lock_version, response.error)?;
            match response.locks.first() {
                Some(lock) if lock.use_async_commit => commit_ts = commit_ts.max(lock.min_commit_ts),
                Some(_) => return Ok(None),
                None if response.commit_ts > 0 => return Ok(Some(TxnStatus::Committed(response.commit_ts))),
                None => return Ok(Some(TxnStatus::RolledBack)),
            }
        }
        Ok(Some(TxnStatus::Committed(commit_ts)))
    }

    /// Sends `command` to the leader of the key's region, with retries.
    async fn call<C: RegionCommand>(&self, user_key: &[u8], command: &C) -> Result<C::Response, GcWorkerError> {
        Ok(self.call_at(&key::encode(user_key), command).await?.0)
    }

    /// Like [`Self::call`], for an encoded key. Also returns the region's end key.
    async fn call_at<C: RegionCommand>(&self, at: &Bytes, command: &C) -> Result<(C::Response, Bytes), GcWorkerError> {
        let (mut pause, mut last) = (PAUSE_MIN, AttemptError::NoLeader);
        for _ in 0..ATTEMPTS_MAX {
            match self.attempt(at, command).await? {
                Ok(response) => return Ok(response),
                Err(error) => last = error,
            }
            executor::sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
        Err(GcWorkerError::RetriesExhausted { key: at.escape_ascii().to_string(), last })
    }

    async fn attempt<C: RegionCommand>(
        &self,
        at: &Bytes,
        command: &C,
    ) -> Result<Result<(C::Response, Bytes), AttemptError>, GcWorkerError> {
        let Some((region, Some(leader))) = self.pd.region(at.clone()).await? else {
            return Ok(Err(AttemptError::NoLeader));
        };
        let Some(channel) = self.transport.channel(StoreId(leader.store_id)).await else {
            return Ok(Err(AttemptError::UnknownStore(leader.store_id)));
        };
        let api_version = if self.api == ApiMode::V2 { kv::ApiVersion::V2 } else { kv::ApiVersion::V1 };
        let mut command = command.clone();
        *command.context() = Some(kv::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            api_version: api_version as i32,
            ..Default::default()
        });
        let cx = CallContext::with_deadline(executor::now() + CALL_TIMEOUT);
        Ok(match command.send(&TikvClient::new(channel), cx).await {
            Err(status) => Err(AttemptError::Rpc(status)),
            Ok(mut response) => match C::region_error(&mut response) {
                Some(error) => Err(AttemptError::Region(error.message)),
                None => Ok((response, region.end_key)),
            },
        })
    }
}
