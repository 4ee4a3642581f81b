//! The client side of one transaction before its commit: timestamps, reads, pessimistic locks, and the write buffer.
//! Here, *coordinator* means the client that runs the transaction, not the coordinator on a node's core 0.
//!
//! Each transaction draws its options: optimistic or pessimistic, 2PC, async commit or 1PC, short lock TTLs, and a
//! coordinator that is slow or dies after any step.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use checkers::txn::{Read, Scan, Txn, TxnOutcome};
use executor::Class;
use proto::kvrpcpb as kv;

use super::lock_resolver::TxnStatus;
use super::requests::{RpcError, STALE_READ_BASE, TxnClient, clamp_to_region};

/// How long a transaction retries one step.
const LIMIT: Duration = Duration::from_secs(4);
/// How often a pessimistic transaction retries with a new `for_update_ts` after a write conflict.
const CONFLICT_RETRIES: u32 = 6;
const SCAN_LIMIT: u32 = 20;

/// The reason that a transaction stops before its commit.
#[derive(Clone, Debug)]
pub(super) enum Abort {
    CoordinatorDied,
    /// A request failed or timed out. The text is only for diagnostics.
    GaveUp(#[allow(dead_code, reason = "shown by Debug")] String),
}

impl From<RpcError> for Abort {
    fn from(error: RpcError) -> Abort {
        match error {
            RpcError::Rejected(reason) | RpcError::Unknown(reason) => Abort::GaveUp(reason),
        }
    }
}

/// The protocol variant and the misbehaviour of one transaction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TxnOptions {
    pub(super) is_pessimistic: bool,
    pub(super) uses_async_commit: bool,
    pub(super) tries_one_pc: bool,
    /// Flushes placeholder values first, and the final values later (pipelined DML).
    pub(super) is_pipelined: bool,
    /// The lock TTL without heartbeats.
    pub(super) ttl_ms: u64,
    pub(super) sends_heartbeats: bool,
    /// The longest pause between two steps. A step is a read, or one request of locking or committing.
    pub(super) step_delay_ms_max: u64,
    /// The number of steps after which the client dies and leaves its locks behind.
    pub(super) dies_after: Option<u32>,
    /// Sets `max_commit_ts` for async commit and 1PC to this long after `start_ts` or `for_update_ts`, whichever is
    /// later.
    pub(super) max_commit_ts_offset_ms: Option<u64>,
    /// Readers can push the locks' `min_commit_ts`.
    pub(super) can_be_pushed: bool,
    pub(super) uses_replica_reads: bool,
    /// Some lock requests use `WakeUpModeForceLock`, which grants the lock despite a newer commit.
    pub(super) forces_locks: bool,
}

impl TxnOptions {
    /// Draws options with a lock TTL of at most `ttl_ms`.
    pub(super) fn arbitrary(prng: &mut Prng, ttl_ms: u64) -> TxnOptions {
        let ttl_ms = prng.range(ttl_ms / 4, ttl_ms + 1).max(1);
        let kind = prng.below(4);
        let is_pessimistic = prng.one_in(2);
        TxnOptions {
            is_pessimistic,
            uses_async_commit: kind == 1 || kind == 2,
            tries_one_pc: kind >= 2,
            is_pipelined: kind == 0 && !is_pessimistic && ttl_ms.is_multiple_of(2),
            ttl_ms,
            sends_heartbeats: prng.one_in(4),
            step_delay_ms_max: [0, 0, 0, 5, 50, ttl_ms][prng.below(6) as usize],
            dies_after: prng.one_in(7).then(|| prng.below(12) as u32),
            max_commit_ts_offset_ms: prng.one_in(4).then(|| prng.below(2000)),
            can_be_pushed: !prng.one_in(4),
            uses_replica_reads: prng.one_in(6),
            forces_locks: prng.one_in(3),
        }
    }

    /// Returns the options of an optimistic transaction whose client behaves.
    pub(super) fn plain(ttl_ms: u64) -> TxnOptions {
        TxnOptions { ttl_ms, can_be_pushed: true, ..TxnOptions::default() }
    }

    fn describe(&self) -> String {
        let locking = if self.is_pessimistic { "pessimistic" } else { "optimistic" };
        let commit = match (self.uses_async_commit, self.tries_one_pc) {
            (false, false) if self.is_pipelined => "pipelined",
            (false, false) => "2PC",
            (true, false) => "async commit",
            (false, true) => "1PC",
            (true, true) => "1PC or async commit",
        };
        format!("{locking}, {commit}")
    }
}

/// A buffered mutation of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Put(Bytes),
    /// A put of a key that must not exist.
    Insert(Bytes),
    Delete,
    Lock,
}

/// A running transaction.
pub(super) struct Coordinator {
    pub(super) client: Rc<TxnClient>,
    pub(super) options: TxnOptions,
    pub(super) start_ts: u64,
    pub(super) for_update_ts: u64,
    /// The lowest commit timestamp for async commit and 1PC. It is above every timestamp allocated before the prewrite.
    pub(super) min_commit_ts: u64,
    pub(super) primary: Option<Bytes>,
    pub(super) changes: BTreeMap<Bytes, Change>,
    /// Pessimistic locks, with the timestamp at which each was taken.
    pub(super) locked: BTreeMap<Bytes, u64>,
    pub(super) txn: Txn,
    /// Cleared on drop, which stops the heartbeat task.
    is_alive: Rc<Cell<bool>>,
    /// Whether the heartbeat task has been started.
    has_heartbeat: bool,
    steps_left: Option<u32>,
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.is_alive.set(false);
    }
}

fn now() -> u64 {
    executor::now().0
}

impl Coordinator {
    /// Starts a transaction.
    ///
    /// # Errors
    /// Fails if PD returns no timestamp.
    pub(super) async fn begin(client: &Rc<TxnClient>, options: TxnOptions) -> Result<Coordinator, RpcError> {
        let began = now();
        let start_ts = client.timestamp().await?;
        let mut txn = Txn::new(start_ts, began);
        txn.mode = options.describe();
        Ok(Coordinator {
            client: client.clone(),
            options,
            start_ts,
            for_update_ts: start_ts,
            min_commit_ts: 0,
            primary: None,
            changes: BTreeMap::new(),
            locked: BTreeMap::new(),
            txn,
            is_alive: Rc::new(Cell::new(true)),
            has_heartbeat: false,
            steps_left: options.dies_after,
        })
    }

    /// Runs between two steps, where the coordinator may be slow or die.
    pub(super) async fn step(&mut self) -> Result<(), Abort> {
        if self.options.step_delay_ms_max > 0 {
            self.client.pause(self.options.step_delay_ms_max).await;
        }
        match &mut self.steps_left {
            None => Ok(()),
            Some(0) => Err(Abort::CoordinatorDied),
            Some(remaining) => {
                *remaining -= 1;
                Ok(())
            }
        }
    }

    /// Aborts a transaction that has not prewritten anything.
    pub(super) async fn give_up(mut self, reason: Abort) -> Txn {
        if let Abort::GaveUp(_) = reason {
            self.unlock_all().await;
        }
        self.txn.finish(TxnOutcome::Aborted, executor::now().0);
        self.txn.clone()
    }

    async fn unlock_all(&mut self) {
        let keys: Vec<Bytes> = self.locked.keys().cloned().collect();
        let Ok(groups) = self.client.group_by_region(&keys).await else { return };
        for keys in groups {
            let request = kv::PessimisticRollbackRequest {
                start_version: self.start_ts,
                for_update_ts: self.for_update_ts,
                keys: keys.clone(),
                ..Default::default()
            };
            // Other clients resolve any locks that remain.
            drop(self.client.send_once(&keys[0], &request, None, false).await);
        }
    }

    /// Reads keys at the start timestamp, and records the reads.
    pub(super) async fn read(&mut self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Option<Bytes>>, Abort> {
        self.step().await?;
        let (ts, began) = (self.start_ts, now());
        let found = self.client.read(keys, ts, self.options.uses_replica_reads).await?;
        for (key, found) in &found {
            let read = Read { key: key.clone(), ts, started_at: began, found: found.clone(), is_locked: false };
            self.txn.reads.push(read);
        }
        Ok(found)
    }

    /// Acquires pessimistic locks, one request per region, and returns the keys' latest values.
    pub(super) async fn lock(&mut self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Option<Bytes>>, Abort> {
        let mut found = BTreeMap::new();
        let started = executor::now();
        let mut conflicts = 0;
        let mut remaining: BTreeSet<Bytes> = keys.iter().cloned().collect();
        while !remaining.is_empty() {
            self.step().await?;
            if executor::now().since(started) > LIMIT {
                return Err(Abort::GaveUp("locking timed out".into()));
            }
            let keys: Vec<Bytes> = remaining.iter().cloned().collect();
            let mut keys = self.client.group_by_region(&keys).await?.swap_remove(0);
            let is_forced = self.options.forces_locks && self.client.one_in(2);
            if is_forced {
                keys.truncate(1);
            }
            // From now on, other clients check the transaction's status at this key.
            self.primary.get_or_insert_with(|| keys[0].clone());
            self.txn.primary = self.primary.clone();
            let request = self.lock_request(&keys, is_forced);
            let began = now();
            let is_retry = conflicts > 0;
            let response = match self.client.send_once(&keys[0], &request, None, is_retry).await {
                Ok(response) => response,
                Err(_) => {
                    self.client.pause(50).await;
                    continue;
                }
            };
            if response.errors.is_empty() {
                self.record_locked(&keys, is_forced, &response, began, &mut found);
                remaining.retain(|key| !keys.contains(key));
                self.start_heartbeat();
                continue;
            }
            for error in response.errors {
                if let Some(lock) = error.locked {
                    if let TxnStatus::Alive { .. } = self.client.resolve_lock(&lock, 0, false, true).await? {
                        self.client.pause(30).await;
                    }
                } else if error.conflict.is_some() && conflicts < CONFLICT_RETRIES {
                    conflicts += 1;
                    self.for_update_ts = self.client.timestamp().await?;
                } else {
                    return Err(Abort::GaveUp(format!("{error:?}")));
                }
            }
        }
        Ok(found)
    }

    fn lock_request(&self, keys: &[Bytes], is_forced: bool) -> kv::PessimisticLockRequest {
        let mode = match is_forced {
            true => kv::PessimisticLockWakeUpMode::WakeUpModeForceLock,
            false => kv::PessimisticLockWakeUpMode::WakeUpModeNormal,
        };
        let mutation =
            |key: &Bytes| kv::Mutation { op: kv::Op::PessimisticLock as i32, key: key.clone(), ..Default::default() };
        kv::PessimisticLockRequest {
            mutations: keys.iter().map(mutation).collect(),
            primary_lock: self.primary.clone().unwrap_or_else(|| keys[0].clone()),
            start_version: self.start_ts,
            lock_ttl: self.lock_ttl(),
            for_update_ts: self.for_update_ts,
            is_first_lock: self.locked.is_empty(),
            // In milliseconds. -1 does not wait, and 0 uses the server's default.
            wait_timeout: [-1, 0, 200][self.client.below(3) as usize],
            return_values: true,
            min_commit_ts: if self.options.can_be_pushed { self.for_update_ts + 1 } else { 0 },
            wake_up_mode: mode as i32,
            ..Default::default()
        }
    }

    fn record_locked(
        &mut self,
        keys: &[Bytes],
        is_forced: bool,
        response: &kv::PessimisticLockResponse,
        began: u64,
        found: &mut BTreeMap<Bytes, Option<Bytes>>,
    ) {
        for (index, key) in keys.iter().enumerate() {
            let (value, ts) = match is_forced {
                true => {
                    let result = &response.results[index];
                    (result.existence.then(|| result.value.clone()), result.locked_with_conflict_ts)
                }
                false => ((!response.not_founds[index]).then(|| response.values[index].clone()), 0),
            };
            let ts = if ts == 0 { self.for_update_ts } else { ts };
            self.for_update_ts = self.for_update_ts.max(ts);
            self.locked.insert(key.clone(), ts);
            self.txn.conflict_ts.insert(key.clone(), ts);
            self.txn.reads.push(Read {
                key: key.clone(),
                ts,
                started_at: began,
                found: value.clone(),
                is_locked: true,
            });
            found.insert(key.clone(), value);
        }
    }

    /// A lock's TTL counts from the start of the transaction, so this adds the elapsed time.
    pub(super) fn lock_ttl(&self) -> u64 {
        self.options.ttl_ms + executor::now().since(base::Instant(self.txn.started_at)).as_millis() as u64
    }

    /// Starts the task that extends the primary lock's TTL, if the options ask for it.
    pub(super) fn start_heartbeat(&mut self) {
        let Some(primary) = self.primary.clone().filter(|_| self.options.sends_heartbeats && !self.has_heartbeat)
        else {
            return;
        };
        self.has_heartbeat = true;
        let (client, is_alive) = (self.client.clone(), self.is_alive.clone());
        let (start_version, ttl_ms, began) = (self.start_ts, self.options.ttl_ms, base::Instant(self.txn.started_at));
        executor::spawn_local(Class::Foreground, async move {
            while is_alive.get() {
                executor::sleep(Duration::from_millis(ttl_ms / 3 + 1)).await;
                let age = executor::now().since(began).as_millis() as u64;
                let request = kv::TxnHeartBeatRequest {
                    primary_lock: primary.clone(),
                    start_version,
                    advise_lock_ttl: age + ttl_ms,
                    ..Default::default()
                };
                let response = client.send_once(&primary, &request, None, false).await;
                if response.is_ok_and(|response| response.error.is_some()) {
                    return;
                }
            }
        });
    }

    pub(super) fn change(&mut self, key: &Bytes, change: Change) {
        self.changes.insert(key.clone(), change);
    }

    /// Scans a range at the start timestamp, and records the scan.
    pub(super) async fn scan(&mut self, start: &Bytes, end: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Abort> {
        self.step().await?;
        let found = self.client.scan(start, end, self.start_ts).await?;
        let (start, end) = (start.clone(), end.clone());
        self.txn.scans.push(Scan { start, end, ts: self.start_ts, found: found.clone() });
        Ok(found)
    }
}

/// Start timestamps of transactions whose locks a read may ignore (`resolved`) or read as committed (`committed`).
#[derive(Default)]
struct Bypass {
    resolved: Vec<u64>,
    committed: Vec<u64>,
}

impl Bypass {
    fn context(&self) -> Option<kv::Context> {
        let (resolved_locks, committed_locks) = (self.resolved.clone(), self.committed.clone());
        Some(kv::Context { resolved_locks, committed_locks, ..Default::default() })
    }
}

impl TxnClient {
    /// Reads keys at `ts`, from any peer if `uses_replica_reads` is set.
    ///
    /// # Errors
    /// Returns [`RpcError`] on a timeout.
    pub(super) async fn read(
        &self,
        keys: &[Bytes],
        ts: u64,
        uses_replica_reads: bool,
    ) -> Result<BTreeMap<Bytes, Option<Bytes>>, RpcError> {
        let started = executor::now();
        let (mut found, mut bypass) = (BTreeMap::new(), Bypass::default());
        let mut remaining: BTreeSet<Bytes> = keys.iter().cloned().collect();
        while !remaining.is_empty() {
            if executor::now().since(started) > LIMIT {
                return Err(RpcError::Rejected("reads timed out".into()));
            }
            let keys: Vec<Bytes> = remaining.iter().cloned().collect();
            let keys = self.group_by_region(&keys).await?.swap_remove(0);
            if uses_replica_reads && ts != u64::MAX && self.one_in(10) {
                // Imitate a client whose clock is ahead. Its read must not affect later commits and reads.
                self.read_ahead(&keys[0], ts + (self.below(30_000) << 18), self.below(STALE_READ_BASE)).await;
            }
            // Half of these numbers select a replica read, and the other half a stale read.
            let replica = uses_replica_reads.then(|| self.below(2 * STALE_READ_BASE));
            let locks = match self.read_once(&keys, ts, replica, &bypass).await {
                Err(_) => {
                    self.pause(50).await;
                    continue;
                }
                Ok((pairs, locks)) => {
                    let is_locked = |key: &Bytes| locks.iter().any(|lock| lock.key == *key);
                    for key in keys.iter().filter(|key| !is_locked(key)) {
                        found.insert(key.clone(), pairs.get(key).cloned());
                        remaining.remove(key);
                    }
                    locks
                }
            };
            for lock in locks {
                self.unblock_read(&lock, ts, &mut bypass).await?;
            }
        }
        Ok(found)
    }

    /// Returns the values found and the locks that block the read.
    async fn read_once(
        &self,
        keys: &[Bytes],
        ts: u64,
        replica: Option<u64>,
        bypass: &Bypass,
    ) -> Result<(BTreeMap<Bytes, Bytes>, Vec<kv::LockInfo>), RpcError> {
        let rejected = |error: kv::KeyError| RpcError::Rejected(format!("{error:?}"));
        if let [key] = keys {
            let request =
                kv::GetRequest { context: bypass.context(), key: key.clone(), version: ts, need_commit_ts: false };
            let response = self.send_once(key, &request, replica, false).await?;
            return match response.error {
                Some(kv::KeyError { locked: Some(lock), .. }) => Ok((BTreeMap::new(), vec![lock])),
                Some(error) => Err(rejected(error)),
                None if response.not_found => Ok(Default::default()),
                None => Ok(([(key.clone(), response.value)].into(), Vec::new())),
            };
        }
        let request =
            kv::BatchGetRequest { context: bypass.context(), keys: keys.to_vec(), version: ts, need_commit_ts: false };
        let response = self.send_once(&keys[0], &request, replica, false).await?;
        match response.error {
            // A replica read was blocked by a lock in the leader's concurrency manager.
            Some(kv::KeyError { locked: Some(lock), .. }) => return Err(RpcError::Rejected(format!("{lock:?}"))),
            Some(error) => return Err(rejected(error)),
            None => {}
        }
        let (mut found, mut locks) = (BTreeMap::new(), Vec::new());
        for pair in response.pairs {
            match pair.error.map(|error| *error) {
                None => drop(found.insert(pair.key, pair.value)),
                Some(kv::KeyError { locked: Some(lock), .. }) => locks.push(lock),
                Some(error) => return Err(rejected(error)),
            }
        }
        Ok((found, locks))
    }

    /// Resolves a lock that blocks a read at `ts`, or waits for it.
    async fn unblock_read(&self, lock: &kv::LockInfo, ts: u64, bypass: &mut Bypass) -> Result<(), RpcError> {
        let applies_status = !self.one_in(3);
        match self.resolve_lock(lock, ts, false, applies_status).await? {
            TxnStatus::Alive { is_pushed: true } | TxnStatus::RolledBack => bypass.resolved.push(lock.lock_version),
            TxnStatus::Alive { is_pushed: false } => self.pause(30).await,
            TxnStatus::Committed(commit_ts) if commit_ts > ts => bypass.resolved.push(lock.lock_version),
            TxnStatus::Committed(_) => bypass.committed.push(lock.lock_version),
        }
        Ok(())
    }

    /// Scans a range at `ts`, region by region.
    ///
    /// # Errors
    /// Returns [`RpcError`] on a timeout.
    pub(super) async fn scan(&self, start: &Bytes, end: &Bytes, ts: u64) -> Result<Vec<(Bytes, Bytes)>, RpcError> {
        let started = executor::now();
        let (mut found, mut bypass) = (Vec::new(), Bypass::default());
        let mut cursor = start.clone();
        while cursor < *end {
            if executor::now().since(started) > LIMIT * 4 {
                return Err(RpcError::Rejected("a scan timed out".into()));
            }
            let cached = self.locate(&cursor).await?;
            let upper = clamp_to_region(&cached, end)?;
            let request = kv::ScanRequest {
                context: bypass.context(),
                start_key: cursor.clone(),
                end_key: upper.clone(),
                limit: SCAN_LIMIT,
                version: ts,
                ..Default::default()
            };
            let Ok(response) = self.send_to_region(cached, &cursor, &request).await else {
                self.pause(50).await;
                continue;
            };
            let is_full = response.pairs.len() == SCAN_LIMIT as usize;
            let errors = response.error.iter().chain(response.pairs.iter().filter_map(|pair| pair.error.as_deref()));
            let locks: Option<Vec<kv::LockInfo>> = errors.map(|error| error.locked.clone()).collect();
            let Some(locks) = locks else { return Err(RpcError::Rejected(format!("{:?}", response.error))) };
            if !locks.is_empty() {
                for lock in locks {
                    self.unblock_read(&lock, ts, &mut bypass).await?;
                }
                continue;
            }
            found.extend(response.pairs.into_iter().map(|pair| (pair.key, pair.value)));
            cursor = match (is_full, found.last()) {
                (true, Some((last, _))) => [&last[..], &[0]].concat().into(),
                _ => upper,
            };
        }
        Ok(found)
    }
}
