//! Resolves the locks below safe points, and records how far that has succeeded.
//!
//! A lock learns its outcome from the commit record of its primary. If GC removed that record first, the next reader
//! would roll back a part of a committed transaction. A lock that stays therefore holds the *cleared point* of its
//! keyspace at its start timestamp, and no node collects beyond a cleared point.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use base::redact::{self, Quoted};
use client::{Client, Extent, LockPolicy, Timeouts};
use futures_util::{StreamExt as _, stream};
use pd_client::{Clearance, GcPoints, Obstacle, PdClient, PdClientError};
use proto::kvrpcpb::{ApiVersion, LockInfo};
use shard::ApiMode;

use super::lock_scan::{keyspace_of, scan_locks};
use crate::Node;

/// The retries outlast an election.
const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(5), retry: Duration::from_secs(15) };
/// For each page of locks.
const TRANSACTIONS_IN_FLIGHT: usize = 8;
/// After so many failures in a keyspace, its other locks are left for the next scan. They would delay all keyspaces.
const FAILURES_MAX: u32 = 64;
/// If more keyspaces are held, the cluster is held instead. That bounds the record.
const HELD_KEYSPACES_MAX: usize = 1024;
const SHOWN_KEY_BYTES: usize = 128;
const SHOWN_CAUSE_CHARS: usize = 1024;

/// Returns the timestamp `age` before `ts`, or 0.
pub(super) fn before(ts: u64, age: Duration) -> u64 {
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    base::TimeStamp::from_millis(base::TimeStamp(ts).millis().saturating_sub(age_ms)).0
}

/// Resolves the locks below `targets`, which must not be in the future. Returns the new record.
///
/// Only a transaction that is older than the GC life time is aborted. A client's safe point waits for the others.
pub(super) async fn clear(node: &Node, pd: &PdClient, targets: &GcPoints) -> Result<Clearance, PdClientError> {
    let life_time = crate::node::facts::gc_life_time(node, pd).await?;
    let expired_below = if life_time.is_zero() { 0 } else { before(pd.timestamps(1).await?, life_time) };
    let version = if node.config.api == ApiMode::V2 { ApiVersion::V2 } else { ApiVersion::V1 };
    let client = Client::new(pd.clone(), node.config.channel_config(), version, TIMEOUTS);
    let pass = Pass { client, expired_below, holds: RefCell::default() };
    let visit = async |locks: Vec<LockInfo>| pass.resolve_page(locks).await;
    for failure in Box::pin(scan_locks(&pass.client, targets, &visit)).await {
        pass.hold(Obstacle { keyspace: failure.keyspace, start_ts: None, is_refused: false, cause: failure.cause });
    }
    let holds = pass.holds.into_inner();
    let reached = reached(targets, &holds);
    let obstacles: Vec<_> = holds.into_values().filter_map(|hold| hold.obstacle).map(publish).collect();
    pd.update_clearance(|record| record.merge(targets, &reached, &obstacles)).await
}

/// Logs an obstacle, and hides its user data for the record.
fn publish(obstacle: Obstacle) -> Obstacle {
    let cause: String = obstacle.cause.chars().take(SHOWN_CAUSE_CHARS).collect();
    if obstacle.is_refused || obstacle.start_ts.is_none() {
        tracing::warn!(keyspace = obstacle.keyspace, error = %cause, "GC is held back");
    }
    Obstacle { cause: redact::text(redact::mode(), &cause), ..obstacle }
}

/// What remains in one keyspace.
struct Hold {
    ts: u64,
    failures: u32,
    obstacle: Option<Obstacle>,
}

impl Default for Hold {
    fn default() -> Hold {
        Hold { ts: u64::MAX, failures: 0, obstacle: None }
    }
}

/// Lowers `targets` to the holds. The cluster's comes first, and so applies to the keyspaces without their own target.
fn reached(targets: &GcPoints, holds: &BTreeMap<Option<u32>, Hold>) -> GcPoints {
    let mut reached = targets.clone();
    for (number, (keyspace, hold)) in holds.iter().enumerate() {
        let held = keyspace.filter(|id| number < HELD_KEYSPACES_MAX || targets.keyspaces.contains_key(id));
        reached.set(held, reached.of(held).min(hold.ts));
    }
    reached
}

/// One scan's resolution of locks.
struct Pass {
    client: Client,
    expired_below: u64,
    holds: RefCell<BTreeMap<Option<u32>, Hold>>,
}

impl Pass {
    async fn resolve_page(&self, locks: Vec<LockInfo>) {
        let mut groups = BTreeMap::<_, Vec<LockInfo>>::new();
        for lock in locks {
            let group = (keyspace_of(&self.client, &lock.key), lock.lock_version, lock.primary_lock.clone());
            groups.entry(group).or_default().push(lock);
        }
        let groups = stream::iter(groups.values());
        groups.for_each_concurrent(TRANSACTIONS_IN_FLIGHT, |locks| Box::pin(self.resolve(locks))).await;
    }

    /// Resolves locks that have one keyspace, transaction and primary, or else holds GC back for them.
    async fn resolve(&self, locks: &[LockInfo]) {
        let LockInfo { key, lock_version: start_ts, primary_lock, .. } = &locks[0];
        let keyspace = keyspace_of(&self.client, key);
        let policy = if *start_ts < self.expired_below { LockPolicy::Force } else { LockPolicy::Wait };
        let has_given_up = self.holds.borrow().get(&keyspace).is_some_and(|hold| hold.failures >= FAILURES_MAX);
        let (is_refused, reason) = if has_given_up {
            (false, "too many locks before it have failed".into())
        } else {
            match self.client.resolve_locks(locks, policy, Extent::Keys).await {
                Ok(resolution) if !resolution.has_running => return,
                Ok(_) => (false, "the transaction is still running".into()),
                Err(error) => {
                    self.holds.borrow_mut().entry(keyspace).or_default().failures += 1;
                    (matches!(error, client::Error::Refused { .. }), error.to_string())
                }
            }
        };
        let shown = Quoted(&key[..key.len().min(SHOWN_KEY_BYTES)]);
        let cause = format!("transaction {start_ts} has a lock on key {shown}: {reason}");
        // The keys that decide the transaction may be elsewhere. Outside keyspaces, API V2 stores only TiDB's keys.
        let deciding = locks.iter().flat_map(|lock| &lock.secondaries).chain([primary_lock]);
        let stored = deciding.filter(|key| matches!(key[..], [b'm' | b't', ..] | [b'x', _, _, _, ..]));
        let mut held: Vec<_> = stored.map(|key| keyspace_of(&self.client, key)).chain([keyspace]).collect();
        held.dedup();
        for keyspace in held {
            self.hold(Obstacle { keyspace, start_ts: Some(*start_ts), is_refused, cause: cause.clone() });
        }
    }

    /// Of a keyspace's obstacles, keeps the oldest that needs an administrator, or else the oldest.
    fn hold(&self, obstacle: Obstacle) {
        let mut holds = self.holds.borrow_mut();
        let hold = holds.entry(obstacle.keyspace).or_default();
        hold.ts = hold.ts.min(obstacle.start_ts.unwrap_or(0));
        let both = hold.obstacle.take().into_iter().chain([obstacle]);
        hold.obstacle = both.min_by_key(|obstacle| (!obstacle.is_refused, obstacle.start_ts));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_of_the_cluster_spares_only_keyspaces_with_their_own_target() {
        let targets = GcPoints { cluster: 50, keyspaces: [(1, 70)].into() };
        let reach = |holds: &[(Option<u32>, u64)]| {
            let holds = holds.iter().map(|&(keyspace, ts)| (keyspace, Hold { ts, ..Hold::default() })).collect();
            [None, Some(1), Some(2), Some(2000)].map(|keyspace| reached(&targets, &holds).of(keyspace))
        };
        assert_eq!(reach(&[(Some(2), 30)]), [50, 70, 30, 50]);
        assert_eq!(reach(&[(Some(2), 30), (None, 0)]), [0, 70, 0, 0]);
        assert_eq!(reach(&Vec::from_iter((2..=2000).map(|id| (Some(id), 30)))), [30, 70, 30, 30]);
    }
}
