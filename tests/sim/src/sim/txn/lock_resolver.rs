//! Resolves other transactions' locks. The resolver checks the status at the primary, which rolls back an expired
//! transaction, and then applies the status to the locked key.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::requests::{RpcError, TxnClient};

/// Maximum status checks of one transaction, for example while its primary is not written yet.
const STATUS_CHECKS: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnStatus {
    /// The transaction may still commit. If `is_pushed`, the status check has raised its `min_commit_ts` above the
    /// caller's timestamp, so the caller's read may ignore the lock.
    Alive {
        is_pushed: bool,
    },
    /// Committed at this timestamp.
    Committed(u64),
    RolledBack,
}

/// The result of a status check at the primary.
enum PrimaryStatus {
    Known(TxnStatus),
    /// An expired async commit, whose secondaries determine the status.
    Async(Box<kv::LockInfo>),
    /// The key that the lock names as its primary is not the transaction's primary (`PrimaryMismatch`).
    NoPrimary,
}

/// The transaction fell back from async commit, so its secondaries do not determine the status.
struct NotAsync;

/// Returns whether the TTL of a transaction that started at `start_ts` has expired at `now`.
fn has_expired(start_ts: u64, ttl_ms: u64, now: u64) -> bool {
    now == u64::MAX || (start_ts >> 18) + ttl_ms < now >> 18
}

fn is_pessimistic(lock: &kv::LockInfo) -> bool {
    lock.lock_type() == kv::Op::PessimisticLock
}

impl TxnClient {
    /// Determines the status of `lock`'s transaction. If the transaction has finished and `applies_status` is set, also
    /// commits or rolls back the lock. With `force_expiry`, the transaction is treated as expired.
    ///
    /// # Errors
    /// Returns [`RpcError`] if a request fails.
    pub(super) async fn resolve_lock(
        &self,
        lock: &kv::LockInfo,
        caller_ts: u64,
        force_expiry: bool,
        applies_status: bool,
    ) -> Result<TxnStatus, RpcError> {
        let now = if force_expiry || lock.lock_ttl == 0 { u64::MAX } else { self.timestamp().await? };
        let is_plain = !lock.use_async_commit && !is_pessimistic(lock);
        let primary_status = match is_plain && !force_expiry && self.one_in(8) {
            true => PrimaryStatus::Known(self.clean_up(lock, now).await?),
            false => self.check_txn_status(lock, caller_ts, now, false).await?,
        };
        let status = match primary_status {
            PrimaryStatus::Known(status) => status,
            PrimaryStatus::NoPrimary => match is_pessimistic(lock) {
                true => TxnStatus::RolledBack,
                false => return Ok(TxnStatus::Alive { is_pushed: false }),
            },
            PrimaryStatus::Async(primary) => match self.check_secondary_locks(&primary).await? {
                Ok(status) => {
                    let keys: Vec<Bytes> = primary.secondaries.iter().chain([&lock.primary_lock]).cloned().collect();
                    self.resolve_keys(&keys, lock.lock_version, status).await?;
                    return Ok(status);
                }
                Err(NotAsync) => match self.check_txn_status(lock, caller_ts, now, true).await? {
                    PrimaryStatus::Known(status) => status,
                    _ => return Ok(TxnStatus::Alive { is_pushed: false }),
                },
            },
        };
        if applies_status && !matches!(status, TxnStatus::Alive { .. }) {
            if is_pessimistic(lock) {
                self.pessimistic_rollback(lock).await?;
            } else if self.one_in(3) {
                self.resolve_region(lock, status).await?;
            } else {
                self.resolve_keys(std::slice::from_ref(&lock.key), lock.lock_version, status).await?;
            }
        }
        Ok(status)
    }

    /// Checks the status at `lock`'s primary.
    async fn check_txn_status(
        &self,
        lock: &kv::LockInfo,
        caller_ts: u64,
        now: u64,
        force_sync: bool,
    ) -> Result<PrimaryStatus, RpcError> {
        let mut request = kv::CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts: caller_ts,
            current_ts: now,
            force_sync_commit: force_sync,
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary: true,
            ..Default::default()
        };
        for _ in 0..STATUS_CHECKS {
            let response = self.call(&lock.primary_lock, &request).await?;
            let Some(error) = response.error else { return Ok(parse_status(lock, response, now, force_sync)) };
            if error.primary_mismatch.is_some() {
                return Ok(PrimaryStatus::NoPrimary);
            }
            if error.txn_not_found.is_none() {
                return Err(RpcError::Rejected(format!("{error:?}")));
            }
            // The primary's prewrite may still be in flight.
            if has_expired(lock.lock_version, lock.lock_ttl, request.current_ts) {
                request.rollback_if_not_exist = true;
            } else if is_pessimistic(lock) {
                break;
            } else {
                self.pause(200).await;
                request.current_ts = self.timestamp().await?;
            }
        }
        Ok(PrimaryStatus::Known(TxnStatus::Alive { is_pushed: false }))
    }

    /// Uses the Cleanup RPC, like clients that predate async commit.
    async fn clean_up(&self, lock: &kv::LockInfo, now: u64) -> Result<TxnStatus, RpcError> {
        let request = kv::CleanupRequest {
            key: lock.primary_lock.clone(),
            start_version: lock.lock_version,
            current_ts: now,
            ..Default::default()
        };
        let response = self.call(&lock.primary_lock, &request).await?;
        match response.error {
            Some(error) if error.locked.is_some() => Ok(TxnStatus::Alive { is_pushed: false }),
            Some(error) => Err(RpcError::Rejected(format!("{error:?}"))),
            None if response.commit_version > 0 => Ok(TxnStatus::Committed(response.commit_version)),
            None => Ok(TxnStatus::RolledBack),
        }
    }

    /// Checks all secondaries of an expired async commit. The check prevents missing ones from being prewritten later.
    async fn check_secondary_locks(&self, primary: &kv::LockInfo) -> Result<Result<TxnStatus, NotAsync>, RpcError> {
        let mut remaining = primary.secondaries.clone();
        let mut commit_ts = primary.min_commit_ts;
        let mut decided = None;
        while !remaining.is_empty() {
            let keys = self.group_by_region(&remaining).await?.swap_remove(0);
            let request = kv::CheckSecondaryLocksRequest {
                keys: keys.clone(),
                start_version: primary.lock_version,
                ..Default::default()
            };
            let response = match self.send_once(&keys[0], &request, None, false).await {
                Ok(response) => response,
                Err(_) => {
                    self.pause(100).await;
                    continue;
                }
            };
            if let Some(error) = response.error {
                return Err(RpcError::Rejected(format!("{error:?}")));
            }
            remaining.retain(|key| !keys.contains(key));
            if response.locks.len() < keys.len() {
                let found = match response.commit_ts {
                    0 => TxnStatus::RolledBack,
                    ts => TxnStatus::Committed(ts),
                };
                let known = *decided.get_or_insert(found);
                assert_eq!(known, found, "secondaries of transaction {} disagree on its status", primary.lock_version);
            } else if response.locks.iter().any(|lock| !lock.use_async_commit) {
                return Ok(Err(NotAsync));
            }
            commit_ts = response.locks.iter().map(|lock| lock.min_commit_ts).fold(commit_ts, u64::max);
        }
        Ok(Ok(decided.unwrap_or(TxnStatus::Committed(commit_ts))))
    }

    /// Applies a final status to keys of a transaction.
    pub(super) async fn resolve_keys(&self, keys: &[Bytes], start_ts: u64, status: TxnStatus) -> Result<(), RpcError> {
        let mut remaining = keys.to_vec();
        for _ in 0..20 {
            if remaining.is_empty() {
                return Ok(());
            }
            let keys = self.group_by_region(&remaining).await?.swap_remove(0);
            let request = kv::ResolveLockRequest {
                start_version: start_ts,
                commit_version: commit_version(status),
                keys: keys.clone(),
                ..Default::default()
            };
            match self.send_once(&keys[0], &request, None, false).await {
                // A lock may be missing because another resolver was first, which is not an error.
                Ok(_) => remaining.retain(|key| !keys.contains(key)),
                Err(_) => self.pause(100).await,
            }
        }
        Err(RpcError::Unknown("failed to resolve the locks".into()))
    }

    /// Applies a final status to all of the transaction's locks in `lock`'s region.
    async fn resolve_region(&self, lock: &kv::LockInfo, status: TxnStatus) -> Result<(), RpcError> {
        let (start_version, commit_version) = (lock.lock_version, commit_version(status));
        let request = match self.one_in(2) {
            true => kv::ResolveLockRequest { start_version, commit_version, ..Default::default() },
            false => kv::ResolveLockRequest {
                txn_infos: vec![kv::TxnInfo { txn: start_version, status: commit_version, ..Default::default() }],
                ..Default::default()
            },
        };
        self.call(&lock.key, &request).await.map(drop)
    }

    /// Removes the pessimistic lock of a finished transaction.
    async fn pessimistic_rollback(&self, lock: &kv::LockInfo) -> Result<(), RpcError> {
        let for_update_ts = if lock.lock_for_update_ts == 0 { u64::MAX } else { lock.lock_for_update_ts };
        let request = kv::PessimisticRollbackRequest {
            start_version: lock.lock_version,
            for_update_ts,
            keys: vec![lock.key.clone()],
            ..Default::default()
        };
        self.call(&lock.key, &request).await.map(drop)
    }

    /// Returns a transaction's final status, given only its primary. Resolves the transaction if it is running.
    ///
    /// # Errors
    /// Returns [`RpcError`] if a request fails or the transaction stays unresolved.
    pub(super) async fn final_status(&self, primary: &Bytes, start_ts: u64) -> Result<TxnStatus, RpcError> {
        for _ in 0..STATUS_CHECKS {
            let request = kv::CheckTxnStatusRequest {
                primary_key: primary.clone(),
                lock_ts: start_ts,
                current_ts: u64::MAX,
                rollback_if_not_exist: true,
                ..Default::default()
            };
            let response = self.call(primary, &request).await?;
            if let Some(error) = response.error {
                return Err(RpcError::Rejected(format!("{error:?}")));
            }
            match response.lock_info {
                Some(lock) => drop(self.resolve_lock(&lock, 0, true, true).await?),
                None if response.commit_version > 0 => return Ok(TxnStatus::Committed(response.commit_version)),
                None => return Ok(TxnStatus::RolledBack),
            }
        }
        Err(RpcError::Unknown(format!("transaction {start_ts} stays unresolved")))
    }
}

fn commit_version(status: TxnStatus) -> u64 {
    match status {
        TxnStatus::Committed(ts) => ts,
        _ => 0,
    }
}

fn parse_status(
    lock: &kv::LockInfo,
    response: kv::CheckTxnStatusResponse,
    now: u64,
    force_sync: bool,
) -> PrimaryStatus {
    let is_pushed = response.action() == kv::Action::MinCommitTsPushed;
    let status = match response.lock_info {
        Some(primary) if primary.use_async_commit && !force_sync => {
            if has_expired(lock.lock_version, response.lock_ttl, now) {
                return PrimaryStatus::Async(Box::new(primary));
            }
            TxnStatus::Alive { is_pushed: false }
        }
        _ if response.lock_ttl > 0 => TxnStatus::Alive { is_pushed },
        _ if response.commit_version > 0 => TxnStatus::Committed(response.commit_version),
        _ => TxnStatus::RolledBack,
    };
    PrimaryStatus::Known(status)
}
