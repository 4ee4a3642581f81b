//! GC safe points and barriers.
//!
//! A *scope* is the cluster or a keyspace with keyspace-level GC. Each scope has two safe points. Transactions that
//! started before the *txn safe point* are rejected. Versions that are invisible at or after the *GC safe point* may be
//! removed. Neither decreases, and the GC safe point never passes the txn safe point. The txn safe point never passes
//! an unexpired *barrier*: a timestamp that a service, such as a backup, still needs to read at.

use super::{State, seconds};
use crate::kv::Op;
use base::UnixTime;
use serde::{Deserialize, Serialize};

/// Prefix of the keys in which TiDB servers publish their oldest start timestamp. A keyspace prepends its own prefix.
pub const MIN_START_TS_PREFIX: &[u8] = b"/tidb/server/minstartts/";
/// The key of the txn safe point, which old clients read directly.
const SAVED_SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";
/// The service id with which old GC workers set the txn safe point.
pub const GC_WORKER: &str = "gc_worker";
/// The service id with which old BR versions set a global barrier.
const NATIVE_BR: &str = "native_br";
/// The keyspace id that means "no keyspace".
pub const NULL_KEYSPACE: u32 = 0xFFFF_FFFF;
/// Maximum number of live barriers per scope.
const BARRIERS_MAX: usize = 4096;
/// Longest barrier id, in bytes.
const BARRIER_ID_MAX: usize = 1024;

/// A GC scope: the cluster, or one keyspace with keyspace-level GC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcScope(Option<u32>);

impl GcScope {
    /// The whole cluster.
    pub const CLUSTER: GcScope = GcScope(None);

    /// Returns the keyspace id, or `None` for the cluster.
    pub fn keyspace(self) -> Option<u32> {
        self.0
    }
}

/// A GC barrier. The txn safe point cannot pass it until it expires.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Barrier {
    pub id: String,
    pub ts: u64,
    /// Expiry in Unix seconds; `i64::MAX` for never.
    pub expires_at: i64,
}

impl Barrier {
    /// Returns the remaining TTL in seconds; `i64::MAX` if the barrier never expires.
    pub fn ttl(&self, now: UnixTime) -> i64 {
        if self.expires_at == i64::MAX { i64::MAX } else { self.expires_at - seconds(now) }
    }
}

/// The safe points and barriers of a scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcState {
    /// Older transactions are rejected.
    pub txn_safe_point: u64,
    /// Older versions may be removed.
    pub gc_safe_point: u64,
    /// Live barriers by id.
    pub barriers: Vec<Barrier>,
}

/// The result of advancing the txn safe point.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct TxnAdvance {
    pub old: u64,
    pub new: u64,
    /// The name and description of the blocker; `None` if the target was reached.
    pub blocker: Option<(String, String)>,
}

/// The response to a service safe point update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSafePoint {
    /// The service with the minimum safe point.
    pub service_id: String,
    /// Its TTL in seconds.
    pub ttl: i64,
    /// The smallest safe point.
    pub min_safe_point: u64,
}

/// Why a GC request is rejected. Clients match the code in brackets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum GcError {
    #[error(
        "[PD:gc:ErrDecreasingTxnSafePoint]trying to update txn safe point to a smaller value, current value: {current}, given: {given}"
    )]
    DecreasingTxn { current: u64, given: u64 },
    #[error(
        "[PD:gc:ErrDecreasingGCSafePoint]trying to update GC safe point to a smaller value, current value: {current}, given: {given}"
    )]
    DecreasingGc { current: u64, given: u64 },
    #[error(
        "[PD:gc:ErrGCSafePointExceedsTxnSafePoint]trying to update GC safe point to a too large value that exceeds the txn safe point, current value: {current}, given: {given}, current txn safe point: {txn}"
    )]
    GcExceedsTxn { current: u64, given: u64, txn: u64 },
    #[error(
        "[PD:gc:ErrGCBarrierTSBehindTxnSafePoint]trying to add a GC barrier with ts less than txn safe point, current txn safe point: {txn}, given barrier ts: {given}"
    )]
    BarrierBehind { txn: u64, given: u64 },
    #[error(
        "[PD:gc:ErrInvalidArgument]the safe point {given} is above the newest timestamp {newest}; pass a timestamp from PD, or milliseconds of the past shifted left by 18 bits"
    )]
    Ahead { given: u64, newest: u64 },
    #[error(
        "[PD:gc:ErrInvalidArgument]the safe point {given} passes the GC barrier {id} at {ts}; advance the safe point of the service gc_worker first, and use the result"
    )]
    PassesBarrier { given: u64, id: String, ts: u64 },
    #[error("[PD:gc:ErrReservedGCBarrierID]trying to set a GC barrier with reserved barrier ID: {0}")]
    Reserved(String),
    #[error("[PD:gc:ErrInvalidArgument]{0}")]
    Argument(String),
    #[error("[PD:keyspace:ErrKeyspaceNotFound]keyspace {0} does not exist")]
    Keyspace(u32),
    #[error("[PD:gc:ErrTooManyBarriers]a scope holds at most {BARRIERS_MAX} barriers")]
    TooMany,
}

/// A barrier in PD's stored JSON format.
#[derive(Serialize, Deserialize)]
struct StoredBarrier {
    service_id: String,
    /// The expiry in Unix seconds.
    expired_at: i64,
    safe_point: u64,
    #[serde(default = "null_keyspace")]
    keyspace_id: u32,
}

fn null_keyspace() -> u32 {
    NULL_KEYSPACE
}

impl State {
    /// Returns the scope of keyspace `id`. `None` and 0xFFFFFFFF mean the cluster.
    pub fn gc_scope(&self, id: Option<u32>) -> Result<GcScope, GcError> {
        let Some(id) = id.filter(|id| *id != NULL_KEYSPACE) else { return Ok(GcScope::CLUSTER) };
        let meta = self.keyspace(id).ok_or(GcError::Keyspace(id))?;
        // TiDB 8.5 uses the second spelling.
        let kinds = ["keyspace_level", "keyspace_level_gc"];
        let has_own_gc = meta.config.get("gc_management_type").is_some_and(|kind| kinds.contains(&kind.as_str()));
        Ok(GcScope(has_own_gc.then_some(id)))
    }

    /// Returns the safe points and live barriers of a scope.
    pub fn gc_state(&self, scope: GcScope, now: UnixTime) -> GcState {
        GcState {
            txn_safe_point: self.txn_safe_point(scope),
            gc_safe_point: self.gc_safe_point(scope),
            barriers: self.barriers_at(&self.keys.gc_barriers(scope.0), now),
        }
    }

    /// Returns the live global barriers, which apply to all scopes.
    pub fn global_gc_barriers(&self, now: UnixTime) -> Vec<Barrier> {
        self.barriers_at(&self.keys.global_gc_barriers(), now)
    }

    /// Returns the txn safe point of a scope. A client that lowers or deletes its key cannot take it below the GC safe
    /// point, where a barrier would protect nothing.
    pub fn txn_safe_point(&self, scope: GcScope) -> u64 {
        let text = self.space.value(&saved_safe_point(scope));
        text.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()).unwrap_or(0).max(self.gc_safe_point(scope))
    }

    /// Returns the GC safe point of a scope.
    pub fn gc_safe_point(&self, scope: GcScope) -> u64 {
        let text = self.space.value(&self.keys.gc_safe_point(scope.0));
        text.and_then(|text| u64::from_str_radix(std::str::from_utf8(text).ok()?, 16).ok()).unwrap_or(0)
    }

    /// Advances the txn safe point towards `target`, as far as barriers and running transactions allow.
    pub fn advance_txn_safe_point(
        &mut self,
        scope: GcScope,
        target: u64,
        now: UnixTime,
    ) -> Result<TxnAdvance, GcError> {
        let old = self.txn_safe_point(scope);
        if target < old {
            return Err(GcError::DecreasingTxn { current: old, given: target });
        }
        let mut new = target;
        let mut blocker = None;
        for (ts, name, text) in self.blockers(scope, now) {
            if ts < new {
                (new, blocker) = (ts, Some((name, text)));
            }
        }
        let new = new.max(old);
        if new > old {
            self.commit(vec![Op::put(saved_safe_point(scope), new.to_string().into_bytes())]);
        }
        Ok(TxnAdvance { old, new, blocker })
    }

    /// Advances the GC safe point to `target`. Returns the old and the new value, which are equal while a rebuilt PD
    /// holds GC.
    ///
    /// # Errors
    /// [`GcError`] if `target` is below the current value or above the txn safe point.
    pub fn advance_gc_safe_point(&mut self, scope: GcScope, target: u64) -> Result<(u64, u64), GcError> {
        let (current, txn) = (self.gc_safe_point(scope), self.txn_safe_point(scope));
        if target < current {
            return Err(GcError::DecreasingGc { current, given: target });
        }
        if target > txn {
            return Err(GcError::GcExceedsTxn { current, given: target, txn });
        }
        if self.is_gc_held_by_rebuild(scope) {
            return Ok((current, current));
        }
        if target > current {
            self.commit(vec![Op::put(self.keys.gc_safe_point(scope.0), format!("{target:016x}").into_bytes())]);
        }
        Ok((current, target))
    }

    /// Handles the legacy `UpdateGCSafePoint`: advances both safe points to `target`, and ignores a lower target.
    /// Upstream PD rejects any target above the txn safe point, but then clients that do not know the txn safe point
    /// could never run GC.
    ///
    /// # Errors
    /// [`GcError::GcExceedsTxn`] if a barrier or a running transaction blocks the txn safe point below `target`.
    pub fn update_gc_safe_point(&mut self, scope: GcScope, target: u64, now: UnixTime) -> Result<u64, GcError> {
        let (current, txn) = (self.gc_safe_point(scope), self.txn_safe_point(scope));
        if target <= current {
            return Ok(current);
        }
        if target > txn {
            if self.blockers(scope, now).iter().any(|(ts, ..)| *ts < target) {
                return Err(GcError::GcExceedsTxn { current, given: target, txn });
            }
            self.advance_txn_safe_point(scope, target, now)?;
        }
        self.advance_gc_safe_point(scope, target).map(|(_, new)| new)
    }

    /// Checks that a safe point that a client writes to its key passes no barrier.
    pub fn check_barriers(&self, scope: GcScope, given: u64, now: UnixTime) -> Result<(), GcError> {
        let GcState { txn_safe_point, barriers, .. } = self.gc_state(scope, now);
        let mut all = barriers.into_iter().chain(self.global_gc_barriers(now));
        let passed = all.find(|barrier| barrier.ts.max(txn_safe_point) < given);
        passed.map_or(Ok(()), |Barrier { id, ts, .. }| Err(GcError::PassesBarrier { given, id, ts }))
    }

    /// Sets a barrier for `ttl` seconds; `i64::MAX` never expires.
    ///
    /// # Errors
    /// [`GcError`] for an invalid id, timestamp or TTL, or a barrier below the txn safe point.
    pub fn set_gc_barrier(
        &mut self,
        scope: GcScope,
        id: &str,
        ts: u64,
        ttl: i64,
        now: UnixTime,
    ) -> Result<Barrier, GcError> {
        self.put_barrier(scope, new_barrier(id, check_not_zero(ts)?, ttl, now)?, now)
    }

    fn put_barrier(&mut self, scope: GcScope, barrier: Barrier, now: UnixTime) -> Result<Barrier, GcError> {
        let txn = self.txn_safe_point(scope);
        if barrier.ts < txn {
            return Err(GcError::BarrierBehind { txn, given: barrier.ts });
        }
        let (prefix, key) = (self.keys.gc_barriers(scope.0), self.keys.gc_barrier(scope.0, &barrier.id));
        self.store_barrier(&prefix, key, &barrier, scope.0, now)?;
        Ok(barrier)
    }

    /// Removes a barrier and returns it.
    pub fn delete_gc_barrier(&mut self, scope: GcScope, id: &str, now: UnixTime) -> Result<Option<Barrier>, GcError> {
        check_barrier_id(id)?;
        Ok(self.take_barrier(self.keys.gc_barrier(scope.0, id), now))
    }

    /// Sets a global barrier.
    ///
    /// # Errors
    /// As for [`State::set_gc_barrier`], checked against the largest txn safe point of all scopes.
    pub fn set_global_gc_barrier(&mut self, id: &str, ts: u64, ttl: i64, now: UnixTime) -> Result<Barrier, GcError> {
        self.put_global_barrier(new_barrier(id, check_not_zero(ts)?, ttl, now)?, now)
    }

    fn put_global_barrier(&mut self, barrier: Barrier, now: UnixTime) -> Result<Barrier, GcError> {
        let txn = self.gc_scopes().map(|scope| self.txn_safe_point(scope)).max().unwrap_or(0);
        if barrier.ts < txn {
            return Err(GcError::BarrierBehind { txn, given: barrier.ts });
        }
        let (prefix, key) = (self.keys.global_gc_barriers(), self.keys.global_gc_barrier(&barrier.id));
        self.store_barrier(&prefix, key, &barrier, None, now)?;
        Ok(barrier)
    }

    /// Removes a global barrier and returns it.
    pub fn delete_global_gc_barrier(&mut self, id: &str, now: UnixTime) -> Result<Option<Barrier>, GcError> {
        check_barrier_id(id)?;
        Ok(self.take_barrier(self.keys.global_gc_barrier(id), now))
    }

    /// Handles the legacy `UpdateServiceGCSafePoint` by setting or deleting a barrier.
    ///
    /// Clients read the minimum with the safe point 0 and a short TTL. That sets a barrier only while the txn safe point
    /// is 0, when the response tells the client that it has one.
    pub fn update_service_safe_point(
        &mut self,
        scope: GcScope,
        id: &str,
        ttl: i64,
        safe_point: u64,
        now: UnixTime,
    ) -> Result<ServiceSafePoint, GcError> {
        if id == GC_WORKER {
            return self.update_gc_worker(scope, ttl, safe_point, now);
        }
        let outcome = match (id == NATIVE_BR && scope == GcScope::CLUSTER, ttl > 0) {
            (true, true) => self.put_global_barrier(new_barrier(id, safe_point, ttl, now)?, now).map(drop),
            (true, false) => self.delete_global_gc_barrier(id, now).map(drop),
            (false, true) => self.put_barrier(scope, new_barrier(id, safe_point, ttl, now)?, now).map(drop),
            (false, false) => self.delete_gc_barrier(scope, id, now).map(drop),
        };
        match outcome {
            // This API has no error for a barrier below the txn safe point. The client detects the rejection because
            // `min_safe_point` is above the safe point that it requested.
            Ok(()) | Err(GcError::BarrierBehind { .. }) => Ok(ServiceSafePoint {
                service_id: GC_WORKER.into(),
                ttl: i64::MAX - seconds(now),
                min_safe_point: self.txn_safe_point(scope),
            }),
            Err(error) => Err(error),
        }
    }

    fn update_gc_worker(
        &mut self,
        scope: GcScope,
        ttl: i64,
        safe_point: u64,
        now: UnixTime,
    ) -> Result<ServiceSafePoint, GcError> {
        if ttl != i64::MAX {
            return Err(GcError::Argument("TTL of gc_worker's service safe point must be infinity".into()));
        }
        let current = self.txn_safe_point(scope);
        // Like PD, respond to a lower safe point with the current one.
        let advance = self.advance_txn_safe_point(scope, safe_point.max(current), now)?;
        let service_id = advance.blocker.map_or_else(|| GC_WORKER.to_owned(), |(name, _)| name);
        Ok(ServiceSafePoint { service_id, ttl: i64::MAX - seconds(now), min_safe_point: advance.new })
    }

    /// Returns all scopes: the cluster, and each keyspace with keyspace-level GC.
    pub fn gc_scopes(&self) -> impl Iterator<Item = GcScope> {
        let keyspaces = self.keyspaces(0, 0).into_iter().filter_map(|meta| self.gc_scope(Some(meta.id)).ok());
        std::iter::once(GcScope::CLUSTER).chain(keyspaces.filter(|scope| *scope != GcScope::CLUSTER))
    }

    /// Returns the timestamp, name and description of everything that blocks a scope's txn safe point.
    fn blockers(&self, scope: GcScope, now: UnixTime) -> Vec<(u64, String, String)> {
        let scoped = self.barriers_at(&self.keys.gc_barriers(scope.0), now);
        let global = self.global_gc_barriers(now);
        let to_blocker = |kind: &'static str| {
            move |barrier: Barrier| {
                let text = format!("BlockedBy {kind}{{ID: {:?}, TS: {}}}", barrier.id, barrier.ts);
                (barrier.ts, barrier.id, text)
            }
        };
        let prefixes = self.min_start_ts_prefixes(scope);
        let running = prefixes.iter().flat_map(|prefix| self.space.prefix(prefix)).map(|(key, record)| {
            let ts = std::str::from_utf8(&record.value).ok().and_then(|text| text.parse().ok());
            let key = String::from_utf8_lossy(key);
            let value = ts.map_or_else(|| format!("{:?}", record.value), |ts: u64| ts.to_string());
            // An unparsable value blocks at 0, because that server's oldest transaction is unknown.
            let text = format!("BlockedBy TiDBMinStartTS{{Key: {key:?}, MinStartTS: {value}}}");
            (ts.unwrap_or(0), format!("tidb_min_start_ts_{key}"), text)
        });
        let scoped = scoped.into_iter().map(to_blocker("GCBarrier"));
        let global = global.into_iter().map(to_blocker("GlobalGCBarrier"));
        scoped.chain(global).chain(running).collect()
    }

    /// Returns the min-start-ts prefixes of the TiDB servers in a scope. The cluster scope includes the keyspaces that
    /// have no keyspace-level GC.
    fn min_start_ts_prefixes(&self, scope: GcScope) -> Vec<Vec<u8>> {
        let prefix_of = |id: u32| [format!("/keyspaces/tidb/{id}").as_bytes(), MIN_START_TS_PREFIX].concat();
        match scope.0 {
            Some(id) => vec![prefix_of(id)],
            None => {
                let all = self.keyspaces(0, 0).into_iter().map(|meta| meta.id);
                let shared = all.filter(|id| self.gc_scope(Some(*id)) == Ok(GcScope::CLUSTER)).map(prefix_of);
                std::iter::once(MIN_START_TS_PREFIX.to_owned()).chain(shared).collect()
            }
        }
    }

    pub(super) fn barriers_at(&self, prefix: &[u8], now: UnixTime) -> Vec<Barrier> {
        let stored = self.space.prefix(prefix).filter_map(|(_, record)| read_barrier(&record.value));
        stored.filter(|barrier| barrier.id != GC_WORKER && barrier.expires_at > seconds(now)).collect()
    }

    fn store_barrier(
        &mut self,
        prefix: &[u8],
        key: Vec<u8>,
        barrier: &Barrier,
        keyspace: Option<u32>,
        now: UnixTime,
    ) -> Result<(), GcError> {
        let mut ops = Vec::new();
        let mut live = 0;
        for (other, record) in self.space.prefix(prefix) {
            match read_barrier(&record.value) {
                Some(barrier) if barrier.expires_at <= seconds(now) && *other != key => {
                    ops.push(Op::delete(other.clone()));
                }
                _ => live += 1,
            }
        }
        if live >= BARRIERS_MAX && self.space.get(&key).is_none() {
            return Err(GcError::TooMany);
        }
        let stored = StoredBarrier {
            service_id: barrier.id.clone(),
            expired_at: barrier.expires_at,
            safe_point: barrier.ts,
            keyspace_id: keyspace.unwrap_or(NULL_KEYSPACE),
        };
        let json = serde_json::to_vec(&stored).expect("a barrier serializes to JSON");
        ops.push(Op::put(key, json));
        self.commit(ops);
        Ok(())
    }

    fn take_barrier(&mut self, key: Vec<u8>, now: UnixTime) -> Option<Barrier> {
        let barrier = read_barrier(self.space.value(&key)?)?;
        self.commit(vec![Op::delete(key)]);
        (barrier.expires_at > seconds(now)).then_some(barrier)
    }
}

fn read_barrier(value: &[u8]) -> Option<Barrier> {
    let stored: StoredBarrier = serde_json::from_slice(value).ok()?;
    Some(Barrier { id: stored.service_id, ts: stored.safe_point, expires_at: stored.expired_at })
}

fn new_barrier(id: &str, ts: u64, ttl: i64, now: UnixTime) -> Result<Barrier, GcError> {
    check_barrier_id(id)?;
    if ttl <= 0 {
        return Err(GcError::Argument(format!("ttl of a GC barrier must be positive, given: {ttl}")));
    }
    Ok(Barrier { id: id.to_owned(), ts, expires_at: seconds(now).saturating_add(ttl) })
}

fn check_not_zero(ts: u64) -> Result<u64, GcError> {
    if ts == 0 { Err(GcError::Argument("timestamp of a GC barrier must not be 0".into())) } else { Ok(ts) }
}

fn check_barrier_id(id: &str) -> Result<(), GcError> {
    match id {
        "" => Err(GcError::Argument("the id of a GC barrier must not be empty".into())),
        GC_WORKER => Err(GcError::Reserved(id.to_owned())),
        id if id.len() > BARRIER_ID_MAX => Err(GcError::Argument("the id of a GC barrier is too long".into())),
        _ => Ok(()),
    }
}

pub(super) fn saved_safe_point(scope: GcScope) -> Vec<u8> {
    match scope.0 {
        None => SAVED_SAFE_POINT.to_owned(),
        Some(id) => format!("/keyspaces/tidb/{id}{SAVED_SAFE_POINT}"),
    }
    .into_bytes()
}
