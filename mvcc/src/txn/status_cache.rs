//! The transaction status cache, which the clients of large transactions fill with `BroadcastTxnStatus`.
//!
//! A large transaction takes a while to remove its locks. With the cache, a reader that meets one of them need not
//! check the primary key. An outcome is final and `min_commit_ts` only rises, so entries never become wrong and are
//! evicted only for capacity.

use std::collections::BTreeMap;

use proto::kvrpcpb as kv;

use super::TimeStamp;

/// The capacity. Only large transactions are broadcast, and they are few.
const TRANSACTIONS_MAX: usize = 1000;

/// The known status of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnState {
    /// The transaction is running and will not commit below this timestamp.
    Ongoing(TimeStamp),
    /// The transaction has committed at this timestamp.
    Committed(TimeStamp),
    /// The transaction was rolled back.
    RolledBack,
}

/// Transaction statuses by `start_ts`.
#[derive(Clone, Debug, Default)]
pub struct TxnStatusCache(BTreeMap<TimeStamp, TxnState>);

impl TxnStatusCache {
    /// Records a broadcast status. Evicts the oldest transaction if the cache is full.
    pub fn update(&mut self, status: &kv::TxnStatus) {
        let start_ts = TimeStamp(status.start_ts);
        if status.is_completed {
            // The transaction has no locks left.
            self.0.remove(&start_ts);
            return;
        }
        let reported = match (status.rolled_back, status.commit_ts) {
            (true, _) => TxnState::RolledBack,
            (false, 0) => TxnState::Ongoing(TimeStamp(status.min_commit_ts)),
            (false, ts) => TxnState::Committed(TimeStamp(ts)),
        };
        let known = self.0.entry(start_ts).or_insert(reported);
        // Broadcasts may arrive out of order.
        *known = match (*known, reported) {
            (TxnState::Ongoing(known), TxnState::Ongoing(reported)) => TxnState::Ongoing(known.max(reported)),
            (TxnState::Ongoing(_), reported) => reported,
            (known, _) => known,
        };
        if self.0.len() > TRANSACTIONS_MAX {
            self.0.pop_first();
        }
    }

    /// Returns the cached status of a transaction.
    pub fn get(&self, start_ts: TimeStamp) -> Option<TxnState> {
        self.0.get(&start_ts).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(start_ts: u64, min_commit_ts: u64) -> kv::TxnStatus {
        kv::TxnStatus { start_ts, min_commit_ts, ..Default::default() }
    }

    #[test]
    fn stale_broadcast_is_ignored() {
        let (mut cache, ts) = (TxnStatusCache::default(), TimeStamp(10));
        for (status, expected) in [
            (open(10, 20), TxnState::Ongoing(TimeStamp(20))),
            (open(10, 15), TxnState::Ongoing(TimeStamp(20))),
            (kv::TxnStatus { commit_ts: 30, ..open(10, 20) }, TxnState::Committed(TimeStamp(30))),
            (open(10, 25), TxnState::Committed(TimeStamp(30))),
        ] {
            cache.update(&status);
            assert_eq!(cache.get(ts), Some(expected));
        }
        cache.update(&kv::TxnStatus { is_completed: true, ..open(10, 0) });
        assert_eq!(cache.get(ts), None);
    }

    #[test]
    fn oldest_transaction_is_evicted() {
        let mut cache = TxnStatusCache::default();
        for start_ts in 1..=TRANSACTIONS_MAX as u64 + 1 {
            cache.update(&kv::TxnStatus { rolled_back: true, ..open(start_ts, 0) });
        }
        assert_eq!((cache.get(TimeStamp(1)), cache.get(TimeStamp(2))), (None, Some(TxnState::RolledBack)));
    }
}
