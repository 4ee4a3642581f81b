//! Two tenants whose locks the GC client never sees, because it scans only its own ranges.
//!
//! The clients of the *checked* tenant die after they have committed a primary, and their transactions must stay whole.
//! The *careless* tenant sends safe points in the future, and leaves locks that their primaries cannot decide.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::{Prng, TimeStamp};
use bytes::Bytes;
use proto::kvrpcpb as kv;

use crate::sim::change_feeds::connect;
use crate::sim::txn::{FOREIGN_KEYSPACES, Tenant};
use crate::sim::workload::{Blocked, History, count};

const PAUSE: Duration = Duration::from_millis(300);
/// How many pauses a lock is left to GC.
const PAUSES_MAX: u64 = 25;
/// Further than any step of a clock.
const FAR_AHEAD: TimeStamp = TimeStamp::from_millis(1 << 40);
const VALUE: &str = "paid";

/// What is wrong with a transaction, besides the death of its client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// The primary names another key as the primary, which is never written.
    Chain,
    /// The two keys name each other.
    Cycle,
    /// The primary commits below the secondary's `min_commit_ts`.
    EarlyCommit,
}

pub(super) async fn run(is_careless: bool, mut prng: Prng, history: Rc<History>, stop: Rc<Cell<bool>>) {
    let tenant = Tenant { client: Box::pin(connect(&history)).await, history, stop };
    while !tenant.stop.get() {
        if tenant.history.blocked.get() == Blocked::Nothing {
            if is_careless {
                Box::pin(tenant.send_future_safe_point(prng.below(3))).await;
            }
            let mistake = prng.pick(&[Mistake::Chain, Mistake::Cycle, Mistake::EarlyCommit]).copied();
            let prefix = FOREIGN_KEYSPACES[usize::from(is_careless)];
            Box::pin(tenant.transact(prefix, mistake.filter(|_| is_careless), prng.range(5, PAUSES_MAX))).await;
        }
        executor::sleep(PAUSE).await;
    }
    count(&tenant.history.workers_done);
}

impl Tenant {
    async fn send_future_safe_point(&self, call: u64) {
        let (pd, future) = (&self.client.pd, self.timestamp().await + FAR_AHEAD.0);
        let result = match call {
            0 => pd.update_gc_safe_point(None, future).await,
            1 => pd.advance_txn_safe_point(None, future).await.map(drop),
            _ => pd.announce_txn_safe_point(None, future).await,
        };
        assert!(result.is_err(), "PD accepts a safe point in the future");
    }

    /// Abandons a transaction of two keys, leaves it to GC for a while, and checks its outcome.
    async fn transact(&self, prefix: &[u8], mistake: Option<Mistake>, pauses: u64) {
        let (hold, start_version) = (self.history.gc_holds.hold(), self.timestamp().await);
        let key = |name| Bytes::from([prefix, format!("{start_version}-{name}").as_bytes()].concat());
        let [primary, secondary, third] = ["a", "b", "c"].map(key);
        let prewrite = async |op: kv::Op, key: &Bytes, primary: &Bytes, min_commit_ts: u64| {
            let mutation = kv::Mutation { op: op as i32, key: key.clone(), value: VALUE.into(), ..Default::default() };
            let (mutations, primary_lock, lock_ttl) = (vec![mutation], primary.clone(), 500);
            let request = kv::PrewriteRequest {
                mutations,
                primary_lock,
                start_version,
                lock_ttl,
                min_commit_ts,
                ..Default::default()
            };
            self.call(key, request).await.errors.is_empty()
        };
        let named = match mistake {
            Some(Mistake::Chain) => &third,
            Some(Mistake::Cycle) => &secondary,
            _ => &primary,
        };
        // GC removes the record of a delete even if it is the newest.
        let has_primary = prewrite(kv::Op::Del, &primary, named, 0).await;
        let early = if mistake == Some(Mistake::EarlyCommit) { Some(self.timestamp().await) } else { None };
        let min_commit_ts = if early.is_some() { self.timestamp().await } else { 0 };
        let has_both = has_primary && prewrite(kv::Op::Put, &secondary, &primary, min_commit_ts).await;
        let (keys, commit_version) = (vec![primary.clone()], early.unwrap_or(self.timestamp().await));
        let commit = kv::CommitRequest { start_version, commit_version, keys, ..Default::default() };
        let is_committed = has_both && *named == primary && self.call(&primary, commit).await.error.is_none();
        drop(hold);

        for _ in 0..pauses {
            if self.stop.get() || self.history.blocked.get() != Blocked::Nothing {
                break;
            }
            if self.stored(&primary).await == Some(kv::MvccInfo::default()) {
                base::rare::reached("GC passes an abandoned transaction");
                break;
            }
            executor::sleep(PAUSE).await;
        }
        let found = self.read(&secondary, is_committed && early.is_some()).await;
        assert_eq!(found == VALUE, is_committed, "transaction {start_version} is torn at {secondary:?}");
        self.read(&primary, false).await;
    }

    async fn stored(&self, key: &Bytes) -> Option<kv::MvccInfo> {
        self.call(key, kv::MvccGetByKeyRequest { key: key.clone(), context: None }).await.info
    }
}
