//! Settles what old transactions have left locked, as clients do with locks that they meet.
//!
//! The primary's region says whether a transaction has committed, and rolls it back if it has not; of an async commit whose
//! primary is still locked, all secondaries together say so. The locks that were found are resolved accordingly. Every step may
//! be repeated, and done by a client at the same time.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::StoreId;
use bytes::Bytes;
use mvcc::txn::{holder_infos, key};
use pd_client::PdClient;
use proto::command::RegionCommand;
use proto::rpc::CallContext;
use proto::{kvrpcpb as kv, tikvpb::TikvClient};
use shard::{ApiMode, Outlet};

use super::worker::GcWorkerError;

/// How long one call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Attempts of one call, with pauses of up to a second: longer than a region is without a leader.
const TRIES: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Locks that are looked at in one go: with keys of 8 KiB and as many secondaries as an async commit has, some megabytes.
const PAGE_LOCKS: u32 = 256;
/// Pages of one region of which each begins with the same lock, after which it counts as one that cannot be settled.
const SAME_PAGES: u32 = 5;

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Committed(u64),
    RolledBack,
}

impl Fate {
    /// As `ResolveLockRequest.commit_version` has it.
    fn commit_version(self) -> u64 {
        match self {
            Fate::Committed(ts) => ts,
            Fate::RolledBack => 0,
        }
    }
}

/// What a primary says.
enum Told {
    Fate(Fate),
    /// Its secondaries decide.
    Async(Box<kv::LockInfo>),
    /// The lock that was met names a key that is no primary.
    NoPrimary,
}

fn is_pessimistic(lock: &kv::LockInfo) -> bool {
    lock.lock_type() == kv::Op::PessimisticLock
}

fn unsettled(start_ts: u64, why: &dyn std::fmt::Debug) -> GcWorkerError {
    GcWorkerError::Unsettled { start_ts, why: format!("{why:?}") }
}

/// Fails if a store refuses a step for a reason that is no region's.
fn check(start_ts: u64, error: Option<kv::KeyError>) -> Result<(), GcWorkerError> {
    error.map_or(Ok(()), |error| Err(unsettled(start_ts, &error)))
}

pub(super) struct Settler {
    pd: PdClient,
    outlet: Rc<dyn Outlet>,
    api: ApiMode,
}

impl Settler {
    pub(super) fn new(pd: PdClient, outlet: Rc<dyn Outlet>, api: ApiMode) -> Settler {
        Settler { pd, outlet, api }
    }

    /// Settles every lock of transactions that began up to `safe_point`; how many there were.
    ///
    /// # Errors
    /// [`GcWorkerError`]: then some may be left.
    pub(super) async fn settle_all(&self, safe_point: u64) -> Result<u64, GcWorkerError> {
        self.settle_range(b"", b"", safe_point).await
    }

    /// As [`settle_all`](Self::settle_all), for the encoded keys `[start, end)`. An empty end is infinity.
    ///
    /// # Errors
    /// [`GcWorkerError`]: then some may be left.
    pub(super) async fn settle_range(&self, start: &[u8], end: &[u8], safe_point: u64) -> Result<u64, GcWorkerError> {
        let user_key = |bound: &[u8]| if bound.is_empty() { Ok(Bytes::new()) } else { key::decode(bound) };
        let request = kv::ScanLockRequest {
            max_version: safe_point,
            start_key: user_key(start)?,
            end_key: user_key(end)?,
            limit: PAGE_LOCKS,
            ..Default::default()
        };
        let (mut at, mut settled) = (Bytes::copy_from_slice(start), 0);
        loop {
            let (region_end, count) = self.settle_region(&at, &request).await?;
            settled += count;
            if region_end.is_empty() || (!end.is_empty() && region_end[..] >= *end) {
                return Ok(settled);
            }
            at = region_end;
        }
    }

    /// Settles the locks that `request` finds in the region of the stored key `at`; where it ends, and their number.
    async fn settle_region(&self, at: &Bytes, request: &kv::ScanLockRequest) -> Result<(Bytes, u64), GcWorkerError> {
        let (mut settled, mut first, mut same) = (0, None, 0);
        loop {
            let (answer, end) = self.call_at(at, request).await?;
            if let Some(error) = answer.error {
                // One of them is being written at this moment.
                same += 1;
                if same >= SAME_PAGES {
                    return Err(unsettled(0, &error));
                }
                executor::sleep(PAUSE_MAX).await;
                continue;
            }
            let found: Vec<kv::LockInfo> = answer.locks.iter().flat_map(holder_infos).cloned().collect();
            let Some(lock) = found.first() else { return Ok((end, settled)) };
            // The shared locks of one key may fill many pages.
            let name = Some((lock.key.clone(), lock.lock_version));
            same = if name == first { same + 1 } else { 0 };
            if same >= SAME_PAGES {
                return Err(unsettled(lock.lock_version, lock));
            }
            first = name;
            settled += found.len() as u64;
            let mut txns: BTreeMap<(u64, bool), Vec<kv::LockInfo>> = BTreeMap::new();
            for lock in found {
                txns.entry((lock.lock_version, is_pessimistic(&lock))).or_default().push(lock);
            }
            for locks in txns.values() {
                self.settle(locks).await?;
            }
        }
    }

    /// Settles locks of one transaction in one region, either all pessimistic or none.
    async fn settle(&self, locks: &[kv::LockInfo]) -> Result<(), GcWorkerError> {
        let lock = &locks[0];
        let fate = match self.ask(lock, false).await? {
            Told::Fate(fate) => fate,
            Told::NoPrimary if is_pessimistic(lock) => Fate::RolledBack,
            Told::NoPrimary => return Err(unsettled(lock.lock_version, lock)),
            Told::Async(primary) => match self.ask_secondaries(&primary).await? {
                Some(fate) => fate,
                // It goes on as if it had never been async.
                None => match self.ask(lock, true).await? {
                    Told::Fate(fate) => fate,
                    _ => return Err(unsettled(lock.lock_version, lock)),
                },
            },
        };
        let keys: Vec<Bytes> = locks.iter().map(|lock| lock.key.clone()).collect();
        let start_version = lock.lock_version;
        if is_pessimistic(lock) {
            // What was only locked has nothing to commit.
            let for_update_ts = u64::MAX;
            let request = kv::PessimisticRollbackRequest { start_version, for_update_ts, keys, ..Default::default() };
            let answer = self.call(&lock.key, &request).await?;
            return answer.errors.into_iter().try_for_each(|error| check(start_version, Some(error)));
        }
        let commit_version = fate.commit_version();
        let request = kv::ResolveLockRequest { start_version, commit_version, keys, ..Default::default() };
        check(start_version, self.call(&lock.key, &request).await?.error)
    }

    /// Asks the primary of `lock`, and has its transaction rolled back if it is undecided.
    async fn ask(&self, lock: &kv::LockInfo, force_sync_commit: bool) -> Result<Told, GcWorkerError> {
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
        let answer = self.call(&lock.primary_lock, &request).await?;
        if answer.error.as_ref().is_some_and(|error| error.primary_mismatch.is_some()) {
            return Ok(Told::NoPrimary);
        }
        check(lock.lock_version, answer.error)?;
        match answer.lock_info {
            Some(primary) if primary.use_async_commit && !force_sync_commit => Ok(Told::Async(Box::new(primary))),
            _ if answer.lock_ttl > 0 => Err(unsettled(lock.lock_version, &"its primary stays locked")),
            _ if answer.commit_version > 0 => Ok(Told::Fate(Fate::Committed(answer.commit_version))),
            _ => Ok(Told::Fate(Fate::RolledBack)),
        }
    }

    /// Asks the secondaries of an async commit, all of them: missing ones cannot come any more. `None` if one was not written
    /// as part of an async commit.
    async fn ask_secondaries(&self, primary: &kv::LockInfo) -> Result<Option<Fate>, GcWorkerError> {
        let mut commit_ts = primary.min_commit_ts;
        for key in &primary.secondaries {
            let request = kv::CheckSecondaryLocksRequest {
                keys: vec![key.clone()],
                start_version: primary.lock_version,
                ..Default::default()
            };
            let answer = self.call(key, &request).await?;
            check(primary.lock_version, answer.error)?;
            match answer.locks.first() {
                Some(lock) if lock.use_async_commit => commit_ts = commit_ts.max(lock.min_commit_ts),
                Some(_) => return Ok(None),
                None if answer.commit_ts > 0 => return Ok(Some(Fate::Committed(answer.commit_ts))),
                None => return Ok(Some(Fate::RolledBack)),
            }
        }
        Ok(Some(Fate::Committed(commit_ts)))
    }

    /// Calls the leader of a key's region until there is an answer.
    async fn call<C: RegionCommand>(&self, user_key: &[u8], command: &C) -> Result<C::Answer, GcWorkerError> {
        Ok(self.call_at(&key::encode(user_key), command).await?.0)
    }

    /// As [`call`](Self::call), for a key as it is stored; with the end of its region.
    async fn call_at<C: RegionCommand>(&self, at: &Bytes, command: &C) -> Result<(C::Answer, Bytes), GcWorkerError> {
        let (mut pause, mut last) = (PAUSE_MIN, String::new());
        for _ in 0..TRIES {
            match self.attempt(at, command).await? {
                Ok(done) => return Ok(done),
                Err(why) => last = why,
            }
            executor::sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
        Err(GcWorkerError::Unanswered { key: at.escape_ascii().to_string(), last })
    }

    async fn attempt<C: RegionCommand>(
        &self,
        at: &Bytes,
        command: &C,
    ) -> Result<Result<(C::Answer, Bytes), String>, GcWorkerError> {
        let Some((region, Some(leader))) = self.pd.region(at.clone()).await? else {
            return Ok(Err("no leader is known".into()));
        };
        let Some(channel) = self.outlet.channel(StoreId(leader.store_id)).await else {
            return Ok(Err(format!("the address of store {} is unknown", leader.store_id)));
        };
        let mut command = command.clone();
        *command.context() = Some(kv::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            api_version: match self.api {
                ApiMode::V2 => kv::ApiVersion::V2,
                _ => kv::ApiVersion::V1,
            } as i32,
            ..Default::default()
        });
        let cx = CallContext::with_deadline(executor::now() + CALL_TIMEOUT);
        Ok(match command.send(&TikvClient::new(channel), cx).await {
            Err(status) => Err(status.to_string()),
            Ok(mut answer) => match C::region_error(&mut answer) {
                Some(error) => Err(error.message),
                None => Ok((answer, region.end_key)),
            },
        })
    }
}
