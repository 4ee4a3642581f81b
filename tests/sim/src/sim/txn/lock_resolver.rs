//! What a client does about another transaction's lock: it asks the primary what has become of that transaction, has it
//! rolled back once it was silent for too long, and carries the decision to the key.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::requests::{Lost, Requests};

/// How often a transaction of which nothing is stored yet is asked for.
const LOOKS: u32 = 5;

/// What has become of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Settled {
    /// It may yet commit; beyond the caller's timestamp if it `is_pushed`.
    Alive {
        is_pushed: bool,
    },
    /// At this timestamp.
    Committed(u64),
    RolledBack,
}

/// What a primary says.
enum Told {
    Settled(Settled),
    /// Its secondaries decide.
    Async(Box<kv::LockInfo>),
    /// The lock that was met names a primary that is none.
    NoPrimary,
}

/// Why secondaries do not decide.
struct NotAsync;

/// Whether a transaction that began at `start_ts` has been silent for too long at `now`.
fn has_expired(start_ts: u64, ttl_ms: u64, now: u64) -> bool {
    now == u64::MAX || (start_ts >> 18) + ttl_ms < now >> 18
}

fn is_pessimistic(lock: &kv::LockInfo) -> bool {
    lock.lock_type() == kv::Op::PessimisticLock
}

impl Requests {
    /// Settles the transaction of `lock` as far as it can be, and carries a decision out on the lock if `carries_out`. With
    /// `at_once` the transaction is taken for silent.
    ///
    /// # Errors
    /// [`Lost`], if nobody answers.
    pub(super) async fn settle(
        &self,
        lock: &kv::LockInfo,
        caller_ts: u64,
        at_once: bool,
        carries_out: bool,
    ) -> Result<Settled, Lost> {
        let now = if at_once || lock.lock_ttl == 0 { u64::MAX } else { self.timestamp().await? };
        let is_plain = !lock.use_async_commit && !is_pessimistic(lock);
        let told = match is_plain && !at_once && self.one_in(8) {
            true => Told::Settled(self.clean_up(lock, now).await?),
            false => self.ask(lock, caller_ts, now, false).await?,
        };
        let settled = match told {
            Told::Settled(settled) => settled,
            Told::NoPrimary => match is_pessimistic(lock) {
                true => Settled::RolledBack,
                false => return Ok(Settled::Alive { is_pushed: false }),
            },
            Told::Async(primary) => match self.ask_secondaries(&primary).await? {
                Ok(settled) => {
                    let keys: Vec<Bytes> = primary.secondaries.iter().chain([&lock.primary_lock]).cloned().collect();
                    self.carry_out(&keys, lock.lock_version, settled).await?;
                    return Ok(settled);
                }
                Err(NotAsync) => match self.ask(lock, caller_ts, now, true).await? {
                    Told::Settled(settled) => settled,
                    _ => return Ok(Settled::Alive { is_pushed: false }),
                },
            },
        };
        if carries_out && !matches!(settled, Settled::Alive { .. }) {
            if is_pessimistic(lock) {
                self.unlock(lock).await?;
            } else if self.one_in(3) {
                self.carry_out_in_region(lock, settled).await?;
            } else {
                self.carry_out(std::slice::from_ref(&lock.key), lock.lock_version, settled).await?;
            }
        }
        Ok(settled)
    }

    /// Asks the primary of `lock`.
    async fn ask(&self, lock: &kv::LockInfo, caller_ts: u64, now: u64, force_sync: bool) -> Result<Told, Lost> {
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
        for _ in 0..LOOKS {
            let answer = self.call(&lock.primary_lock, &request).await?;
            let Some(error) = answer.error else { return Ok(read_status(lock, answer, now, force_sync)) };
            if error.primary_mismatch.is_some() {
                return Ok(Told::NoPrimary);
            }
            if error.txn_not_found.is_none() {
                return Err(Lost::Refused(format!("{error:?}")));
            }
            // Its primary may still be on its way.
            if has_expired(lock.lock_version, lock.lock_ttl, request.current_ts) {
                request.rollback_if_not_exist = true;
            } else if is_pessimistic(lock) {
                break;
            } else {
                self.pause(200).await;
                request.current_ts = self.timestamp().await?;
            }
        }
        Ok(Told::Settled(Settled::Alive { is_pushed: false }))
    }

    /// What old clients do instead, who know of no async commit.
    async fn clean_up(&self, lock: &kv::LockInfo, now: u64) -> Result<Settled, Lost> {
        let request = kv::CleanupRequest {
            key: lock.primary_lock.clone(),
            start_version: lock.lock_version,
            current_ts: now,
            ..Default::default()
        };
        let answer = self.call(&lock.primary_lock, &request).await?;
        match answer.error {
            Some(error) if error.locked.is_some() => Ok(Settled::Alive { is_pushed: false }),
            Some(error) => Err(Lost::Refused(format!("{error:?}"))),
            None if answer.commit_version > 0 => Ok(Settled::Committed(answer.commit_version)),
            None => Ok(Settled::RolledBack),
        }
    }

    /// Asks the secondaries of an async commit whose coordinator is silent, all of them: missing ones cannot come any more.
    async fn ask_secondaries(&self, primary: &kv::LockInfo) -> Result<Result<Settled, NotAsync>, Lost> {
        let mut left = primary.secondaries.clone();
        let mut commit_ts = primary.min_commit_ts;
        let mut decided = None;
        while !left.is_empty() {
            let keys = self.by_region(&left).await?.swap_remove(0);
            let request = kv::CheckSecondaryLocksRequest {
                keys: keys.clone(),
                start_version: primary.lock_version,
                ..Default::default()
            };
            let answer = match self.once(&keys[0], &request, None, false).await {
                Ok(answer) => answer,
                Err(_) => {
                    self.pause(100).await;
                    continue;
                }
            };
            if let Some(error) = answer.error {
                return Err(Lost::Refused(format!("{error:?}")));
            }
            left.retain(|key| !keys.contains(key));
            if answer.locks.len() < keys.len() {
                let found = match answer.commit_ts {
                    0 => Settled::RolledBack,
                    ts => Settled::Committed(ts),
                };
                let known = *decided.get_or_insert(found);
                assert_eq!(known, found, "secondaries of transaction {} tell different ends", primary.lock_version);
            } else if answer.locks.iter().any(|lock| !lock.use_async_commit) {
                return Ok(Err(NotAsync));
            }
            commit_ts = answer.locks.iter().map(|lock| lock.min_commit_ts).fold(commit_ts, u64::max);
        }
        Ok(Ok(decided.unwrap_or(Settled::Committed(commit_ts))))
    }

    /// Carries a decision to keys of a transaction.
    pub(super) async fn carry_out(&self, keys: &[Bytes], start_ts: u64, settled: Settled) -> Result<(), Lost> {
        let mut left = keys.to_vec();
        for _ in 0..20 {
            if left.is_empty() {
                return Ok(());
            }
            let keys = self.by_region(&left).await?.swap_remove(0);
            let request = kv::ResolveLockRequest {
                start_version: start_ts,
                commit_version: commit_version(settled),
                keys: keys.clone(),
                ..Default::default()
            };
            match self.once(&keys[0], &request, None, false).await {
                // Whoever came first has carried it out: then there is no lock, which is no mistake.
                Ok(_) => left.retain(|key| !keys.contains(key)),
                Err(_) => self.pause(100).await,
            }
        }
        Err(Lost::Unknown("the decision could not be carried out".into()))
    }

    /// Carries a decision to all locks of the transaction in the region of `lock`.
    async fn carry_out_in_region(&self, lock: &kv::LockInfo, settled: Settled) -> Result<(), Lost> {
        let (start_version, commit_version) = (lock.lock_version, commit_version(settled));
        let request = match self.one_in(2) {
            true => kv::ResolveLockRequest { start_version, commit_version, ..Default::default() },
            false => kv::ResolveLockRequest {
                txn_infos: vec![kv::TxnInfo { txn: start_version, status: commit_version, ..Default::default() }],
                ..Default::default()
            },
        };
        self.call(&lock.key, &request).await.map(drop)
    }

    /// Removes a pessimistic lock that nobody needs any more.
    async fn unlock(&self, lock: &kv::LockInfo) -> Result<(), Lost> {
        let for_update_ts = if lock.lock_for_update_ts == 0 { u64::MAX } else { lock.lock_for_update_ts };
        let request = kv::PessimisticRollbackRequest {
            start_version: lock.lock_version,
            for_update_ts,
            keys: vec![lock.key.clone()],
            ..Default::default()
        };
        self.call(&lock.key, &request).await.map(drop)
    }

    /// What became of a transaction, for whoever has no lock of it: it ends here if it has not ended yet.
    ///
    /// # Errors
    /// [`Lost`].
    pub(super) async fn fate_of(&self, primary: &Bytes, start_ts: u64) -> Result<Settled, Lost> {
        for _ in 0..LOOKS {
            let request = kv::CheckTxnStatusRequest {
                primary_key: primary.clone(),
                lock_ts: start_ts,
                current_ts: u64::MAX,
                rollback_if_not_exist: true,
                ..Default::default()
            };
            let answer = self.call(primary, &request).await?;
            if let Some(error) = answer.error {
                return Err(Lost::Refused(format!("{error:?}")));
            }
            match answer.lock_info {
                Some(lock) => drop(self.settle(&lock, 0, true, true).await?),
                None if answer.commit_version > 0 => return Ok(Settled::Committed(answer.commit_version)),
                None => return Ok(Settled::RolledBack),
            }
        }
        Err(Lost::Unknown(format!("transaction {start_ts} does not end")))
    }
}

fn commit_version(settled: Settled) -> u64 {
    match settled {
        Settled::Committed(ts) => ts,
        _ => 0,
    }
}

fn read_status(lock: &kv::LockInfo, answer: kv::CheckTxnStatusResponse, now: u64, force_sync: bool) -> Told {
    let is_pushed = answer.action() == kv::Action::MinCommitTsPushed;
    let settled = match answer.lock_info {
        Some(primary) if primary.use_async_commit && !force_sync => {
            if has_expired(lock.lock_version, answer.lock_ttl, now) {
                return Told::Async(Box::new(primary));
            }
            Settled::Alive { is_pushed: false }
        }
        _ if answer.lock_ttl > 0 => Settled::Alive { is_pushed },
        _ if answer.commit_version > 0 => Settled::Committed(answer.commit_version),
        _ => Settled::RolledBack,
    };
    Told::Settled(settled)
}
