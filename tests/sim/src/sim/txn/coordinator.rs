//! A transaction's client: timestamps, reads at them, locks, and what it keeps until it commits (`commit.rs`).
//!
//! Its ways are drawn: optimistic or pessimistic, ordinary two-phase commit, async commit or one-phase commit, short times to
//! live, a coordinator that is slow, or dies after any of its steps.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use checkers::txn::{Fate, Read, Scan, Txn};
use executor::Class;
use proto::kvrpcpb as kv;

use super::lock_resolver::Settled;
use super::requests::{Lost, Requests, STALE_FROM, part_end};

/// How long a transaction tries one thing.
const LIMIT: Duration = Duration::from_secs(4);
/// How often a pessimistic transaction looks again because a key was written meanwhile.
const LOOKS: u32 = 6;
/// Pairs of one answer of a scan.
const SCAN_LIMIT: u32 = 20;

/// Why a transaction ends before its commit.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// Its coordinator does nothing any more.
    Died,
    /// It was told no, or gave up; the text is for people.
    Gives(#[allow(dead_code, reason = "shown by Debug")] String),
}

impl From<Lost> for End {
    fn from(lost: Lost) -> End {
        match lost {
            Lost::Refused(why) | Lost::Unknown(why) => End::Gives(why),
        }
    }
}

/// How a transaction goes about it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ways {
    pub(super) is_pessimistic: bool,
    pub(super) uses_async_commit: bool,
    pub(super) tries_one_pc: bool,
    /// It stores what it has so far, and later what it comes to (pipelined DML).
    pub(super) flushes: bool,
    /// Its locks hold so long without a heartbeat.
    pub(super) ttl_ms: u64,
    pub(super) heart_beats: bool,
    /// It waits for up to so long between two steps.
    pub(super) slow_ms: u64,
    /// Its coordinator dies after so many steps.
    pub(super) dies_after: Option<u32>,
    /// A commit that picks its timestamp must not lie further in the future.
    pub(super) bound_ms: Option<u64>,
    /// Locks can be pushed by readers.
    pub(super) can_be_pushed: bool,
    /// Reads ask any peer of a region.
    pub(super) reads_anywhere: bool,
    /// Locks are granted in spite of newer commits.
    pub(super) forces_locks: bool,
}

impl Ways {
    /// Drawn ones; locks hold for `ttl_ms` at most.
    pub(super) fn arbitrary(prng: &mut Prng, ttl_ms: u64) -> Ways {
        let ttl_ms = prng.range(ttl_ms / 4, ttl_ms + 1).max(1);
        let kind = prng.below(4);
        let is_pessimistic = prng.one_in(2);
        Ways {
            is_pessimistic,
            uses_async_commit: kind == 1 || kind == 2,
            tries_one_pc: kind >= 2,
            flushes: kind == 0 && !is_pessimistic && ttl_ms.is_multiple_of(2),
            ttl_ms,
            heart_beats: prng.one_in(4),
            slow_ms: [0, 0, 0, 5, 50, ttl_ms][prng.below(6) as usize],
            dies_after: prng.one_in(7).then(|| prng.below(12) as u32),
            bound_ms: prng.one_in(4).then(|| prng.below(2000)),
            can_be_pushed: !prng.one_in(4),
            reads_anywhere: prng.one_in(6),
            forces_locks: prng.one_in(3),
        }
    }

    /// In a few words.
    fn show(&self) -> String {
        let locking = if self.is_pessimistic { "pessimistic" } else { "optimistic" };
        let commit = match (self.uses_async_commit, self.tries_one_pc) {
            (false, false) if self.flushes => "flushes",
            (false, false) => "two phases",
            (true, false) => "async",
            (false, true) => "one phase",
            (true, true) => "one phase or async",
        };
        format!("{locking}, {commit}")
    }
}

/// A key's change, or only its lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Put(Bytes),
    /// A put of a key that is absent.
    Insert(Bytes),
    Delete,
    Lock,
}

/// A transaction on its way.
pub(super) struct Coordinator {
    pub(super) requests: Rc<Requests>,
    pub(super) ways: Ways,
    pub(super) start_ts: u64,
    pub(super) for_update_ts: u64,
    /// If it commits by itself, at this timestamp at least: above all that was given out before.
    pub(super) least: u64,
    pub(super) primary: Option<Bytes>,
    pub(super) changes: BTreeMap<Bytes, Change>,
    /// Pessimistic locks, with the timestamp at which each was taken.
    pub(super) locked: BTreeMap<Bytes, u64>,
    pub(super) txn: Txn,
    /// Whether somebody still sends heartbeats for it.
    is_alive: Rc<Cell<bool>>,
    has_heart_beat: bool,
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
    /// Begins a transaction.
    ///
    /// # Errors
    /// Without a timestamp.
    pub(super) async fn begin(requests: &Rc<Requests>, ways: Ways) -> Result<Coordinator, Lost> {
        let began = now();
        let start_ts = requests.timestamp().await?;
        let mut txn = Txn::new(start_ts, began);
        txn.mode = ways.show();
        Ok(Coordinator {
            requests: requests.clone(),
            ways,
            start_ts,
            for_update_ts: start_ts,
            least: 0,
            primary: None,
            changes: BTreeMap::new(),
            locked: BTreeMap::new(),
            txn,
            is_alive: Rc::new(Cell::new(true)),
            has_heart_beat: false,
            steps_left: ways.dies_after,
        })
    }

    /// Between two steps: the coordinator may be slow, or die.
    pub(super) async fn step(&mut self) -> Result<(), End> {
        if self.ways.slow_ms > 0 {
            self.requests.pause(self.ways.slow_ms).await;
        }
        match &mut self.steps_left {
            None => Ok(()),
            Some(0) => Err(End::Died),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }

    /// Ends before the commit phase: nothing of it was prewritten.
    pub(super) async fn give_up(mut self, end: End) -> Txn {
        if let End::Gives(_) = end {
            self.unlock_all().await;
        }
        self.txn.end(Fate::Aborted, executor::now().0);
        self.txn.clone()
    }

    async fn unlock_all(&mut self) {
        let keys: Vec<Bytes> = self.locked.keys().cloned().collect();
        let Ok(groups) = self.requests.by_region(&keys).await else { return };
        for keys in groups {
            let request = kv::PessimisticRollbackRequest {
                start_version: self.start_ts,
                for_update_ts: self.for_update_ts,
                keys: keys.clone(),
                ..Default::default()
            };
            // What stays locked is for others to remove.
            drop(self.requests.once(&keys[0], &request, None, false).await);
        }
    }

    /// Reads keys at the beginning of the transaction, and sees its own writes.
    pub(super) async fn read(&mut self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Option<Bytes>>, End> {
        self.step().await?;
        let (ts, began) = (self.start_ts, now());
        let found = self.requests.read(keys, ts, self.ways.reads_anywhere).await?;
        for (key, found) in &found {
            let read = Read { key: key.clone(), ts, began, found: found.clone(), is_locked: false };
            self.txn.reads.push(read);
        }
        Ok(found)
    }

    /// Locks keys, one request a region, and answers with their newest values. What is locked cannot be written by others
    /// until the transaction ends.
    pub(super) async fn lock(&mut self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Option<Bytes>>, End> {
        let mut found = BTreeMap::new();
        let started = executor::now();
        let mut looks = 0;
        let mut left: BTreeSet<Bytes> = keys.iter().cloned().collect();
        while !left.is_empty() {
            self.step().await?;
            if executor::now().since(started) > LIMIT {
                return Err(End::Gives("locks take too long".into()));
            }
            let keys: Vec<Bytes> = left.iter().cloned().collect();
            let mut keys = self.requests.by_region(&keys).await?.swap_remove(0);
            let forces = self.ways.forces_locks && self.requests.one_in(2);
            if forces {
                keys.truncate(1);
            }
            // From now on this is where others ask what becomes of it.
            self.primary.get_or_insert_with(|| keys[0].clone());
            self.txn.primary = self.primary.clone();
            let request = self.lock_request(&keys, forces);
            let began = now();
            let is_retry = looks > 0;
            let answer = match self.requests.once(&keys[0], &request, None, is_retry).await {
                Ok(answer) => answer,
                Err(_) => {
                    self.requests.pause(50).await;
                    continue;
                }
            };
            if answer.errors.is_empty() {
                self.note_locked(&keys, forces, &answer, began, &mut found);
                left.retain(|key| !keys.contains(key));
                self.beat_heart();
                continue;
            }
            for error in answer.errors {
                if let Some(lock) = error.locked {
                    if let Settled::Alive { .. } = self.requests.settle(&lock, 0, false, true).await? {
                        self.requests.pause(30).await;
                    }
                } else if error.conflict.is_some() && looks < LOOKS {
                    looks += 1;
                    self.for_update_ts = self.requests.timestamp().await?;
                } else {
                    return Err(End::Gives(format!("{error:?}")));
                }
            }
        }
        Ok(found)
    }

    fn lock_request(&self, keys: &[Bytes], forces: bool) -> kv::PessimisticLockRequest {
        let mode = match forces {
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
            wait_timeout: [-1, 0, 200][self.requests.below(3) as usize],
            return_values: true,
            min_commit_ts: if self.ways.can_be_pushed { self.for_update_ts + 1 } else { 0 },
            wake_up_mode: mode as i32,
            ..Default::default()
        }
    }

    fn note_locked(
        &mut self,
        keys: &[Bytes],
        forces: bool,
        answer: &kv::PessimisticLockResponse,
        began: u64,
        found: &mut BTreeMap<Bytes, Option<Bytes>>,
    ) {
        for (at, key) in keys.iter().enumerate() {
            let (value, ts) = match forces {
                true => {
                    let result = &answer.results[at];
                    (result.existence.then(|| result.value.clone()), result.locked_with_conflict_ts)
                }
                false => ((!answer.not_founds[at]).then(|| answer.values[at].clone()), 0),
            };
            let ts = if ts == 0 { self.for_update_ts } else { ts };
            self.for_update_ts = self.for_update_ts.max(ts);
            self.locked.insert(key.clone(), ts);
            self.txn.guards.insert(key.clone(), ts);
            self.txn.reads.push(Read { key: key.clone(), ts, began, found: value.clone(), is_locked: true });
            found.insert(key.clone(), value);
        }
    }

    /// Locks hold so long from the beginning of the transaction on, and it may have begun a while ago.
    pub(super) fn lock_ttl(&self) -> u64 {
        self.ways.ttl_ms + executor::now().since(base::Instant(self.txn.began)).as_millis() as u64
    }

    /// From now on somebody keeps the primary's lock from expiring.
    pub(super) fn beat_heart(&mut self) {
        let Some(primary) = self.primary.clone().filter(|_| self.ways.heart_beats && !self.has_heart_beat) else {
            return;
        };
        self.has_heart_beat = true;
        let (requests, is_alive) = (self.requests.clone(), self.is_alive.clone());
        let (start_version, ttl_ms, began) = (self.start_ts, self.ways.ttl_ms, base::Instant(self.txn.began));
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
                let answer = requests.once(&primary, &request, None, false).await;
                if answer.is_ok_and(|answer| answer.error.is_some()) {
                    return;
                }
            }
        });
    }

    /// Has a key written at the commit.
    pub(super) fn change(&mut self, key: &Bytes, change: Change) {
        self.changes.insert(key.clone(), change);
    }

    /// Reads all keys of a range at the beginning of the transaction.
    pub(super) async fn scan(&mut self, start: &Bytes, end: &Bytes) -> Result<Vec<(Bytes, Bytes)>, End> {
        self.step().await?;
        let found = self.requests.scan(start, end, self.start_ts).await?;
        let (start, end) = (start.clone(), end.clone());
        self.txn.scans.push(Scan { start, end, ts: self.start_ts, found: found.clone() });
        Ok(found)
    }
}

/// Which locks a read may pass by, or see through.
#[derive(Default)]
struct Passes {
    resolved: Vec<u64>,
    committed: Vec<u64>,
}

impl Passes {
    fn context(&self) -> Option<kv::Context> {
        let (resolved_locks, committed_locks) = (self.resolved.clone(), self.committed.clone());
        Some(kv::Context { resolved_locks, committed_locks, ..Default::default() })
    }
}

impl Requests {
    /// Reads keys at a timestamp, at any peer if `anywhere`.
    ///
    /// # Errors
    /// [`Lost`], if it takes too long.
    pub(super) async fn read(
        &self,
        keys: &[Bytes],
        ts: u64,
        anywhere: bool,
    ) -> Result<BTreeMap<Bytes, Option<Bytes>>, Lost> {
        let started = executor::now();
        let (mut found, mut passes) = (BTreeMap::new(), Passes::default());
        let mut left: BTreeSet<Bytes> = keys.iter().cloned().collect();
        while !left.is_empty() {
            if executor::now().since(started) > LIMIT {
                return Err(Lost::Refused("reads take too long".into()));
            }
            let keys: Vec<Bytes> = left.iter().cloned().collect();
            let keys = self.by_region(&keys).await?.swap_remove(0);
            if anywhere && ts != u64::MAX && self.one_in(10) {
                // A client whose clock is ahead. Its read must not change what later commits and reads do.
                self.read_ahead(&keys[0], ts + (self.below(30_000) << 18), self.below(STALE_FROM)).await;
            }
            let replica = anywhere.then(|| self.below(2 * STALE_FROM));
            let locks = match self.read_once(&keys, ts, replica, &passes).await {
                Err(_) => {
                    self.pause(50).await;
                    continue;
                }
                Ok((pairs, locks)) => {
                    let is_locked = |key: &Bytes| locks.iter().any(|lock| lock.key == *key);
                    for key in keys.iter().filter(|key| !is_locked(key)) {
                        found.insert(key.clone(), pairs.get(key).cloned());
                        left.remove(key);
                    }
                    locks
                }
            };
            for lock in locks {
                self.pass(&lock, ts, &mut passes).await?;
            }
        }
        Ok(found)
    }

    /// The values that there are, and the locks that are in the way.
    async fn read_once(
        &self,
        keys: &[Bytes],
        ts: u64,
        replica: Option<u64>,
        passes: &Passes,
    ) -> Result<(BTreeMap<Bytes, Bytes>, Vec<kv::LockInfo>), Lost> {
        let refused = |error: kv::KeyError| Lost::Refused(format!("{error:?}"));
        if let [key] = keys {
            let request =
                kv::GetRequest { context: passes.context(), key: key.clone(), version: ts, need_commit_ts: false };
            let answer = self.once(key, &request, replica, false).await?;
            return match answer.error {
                Some(kv::KeyError { locked: Some(lock), .. }) => Ok((BTreeMap::new(), vec![lock])),
                Some(error) => Err(refused(error)),
                None if answer.not_found => Ok(Default::default()),
                None => Ok(([(key.clone(), answer.value)].into(), Vec::new())),
            };
        }
        let request =
            kv::BatchGetRequest { context: passes.context(), keys: keys.to_vec(), version: ts, need_commit_ts: false };
        let answer = self.once(&keys[0], &request, replica, false).await?;
        match answer.error {
            // A replica's leader has a lock in memory.
            Some(kv::KeyError { locked: Some(lock), .. }) => return Err(Lost::Refused(format!("{lock:?}"))),
            Some(error) => return Err(refused(error)),
            None => {}
        }
        let (mut found, mut locks) = (BTreeMap::new(), Vec::new());
        for pair in answer.pairs {
            match pair.error.map(|error| *error) {
                None => drop(found.insert(pair.key, pair.value)),
                Some(kv::KeyError { locked: Some(lock), .. }) => locks.push(lock),
                Some(error) => return Err(refused(error)),
            }
        }
        Ok((found, locks))
    }

    /// Gets a lock out of the way of a read at `ts`.
    async fn pass(&self, lock: &kv::LockInfo, ts: u64, passes: &mut Passes) -> Result<(), Lost> {
        let carries_out = !self.one_in(3);
        match self.settle(lock, ts, false, carries_out).await? {
            Settled::Alive { is_pushed: true } | Settled::RolledBack => passes.resolved.push(lock.lock_version),
            Settled::Alive { is_pushed: false } => self.pause(30).await,
            Settled::Committed(commit_ts) if commit_ts > ts => passes.resolved.push(lock.lock_version),
            Settled::Committed(_) => passes.committed.push(lock.lock_version),
        }
        Ok(())
    }

    /// Reads all keys of a range at a timestamp, region by region.
    ///
    /// # Errors
    /// [`Lost`], if it takes too long.
    pub(super) async fn scan(&self, start: &Bytes, end: &Bytes, ts: u64) -> Result<Vec<(Bytes, Bytes)>, Lost> {
        let started = executor::now();
        let (mut found, mut passes) = (Vec::new(), Passes::default());
        let mut at = start.clone();
        while at < *end {
            if executor::now().since(started) > LIMIT * 4 {
                return Err(Lost::Refused("a scan takes too long".into()));
            }
            let place = self.locate(&at).await?;
            let upper = part_end(&place, end)?;
            let request = kv::ScanRequest {
                context: passes.context(),
                start_key: at.clone(),
                end_key: upper.clone(),
                limit: SCAN_LIMIT,
                version: ts,
                ..Default::default()
            };
            let Ok(answer) = self.once_in(place, &at, &request).await else {
                self.pause(50).await;
                continue;
            };
            let is_full = answer.pairs.len() == SCAN_LIMIT as usize;
            let errors = answer.error.iter().chain(answer.pairs.iter().filter_map(|pair| pair.error.as_deref()));
            let locks: Option<Vec<kv::LockInfo>> = errors.map(|error| error.locked.clone()).collect();
            let Some(locks) = locks else { return Err(Lost::Refused(format!("{:?}", answer.error))) };
            if !locks.is_empty() {
                for lock in locks {
                    self.pass(&lock, ts, &mut passes).await?;
                }
                continue;
            }
            found.extend(answer.pairs.into_iter().map(|pair| (pair.key, pair.value)));
            at = match (is_full, found.last()) {
                (true, Some((last, _))) => [&last[..], &[0]].concat().into(),
                _ => upper,
            };
        }
        Ok(found)
    }
}
