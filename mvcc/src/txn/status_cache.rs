//! The transaction status cache, which coordinators fill with `BroadcastTxnStatus`.
//!
//! A large transaction takes a while to remove its locks. The cache saves readers a check of the primary for each. An
//! outcome is final and `min_commit_ts` only rises, so entries never become wrong and are evicted only for capacity.

use std::collections::BTreeMap;

use proto::kvrpcpb as kv;

use super::TimeStamp;

/// The capacity. Only large transactions are broadcast, and they are few.
const TRANSACTIONS_MAX: usize = 1000;

/// The known status of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
//RENAME Fate TxnState
pub enum Fate {
    /// The transaction is running and will not commit below this timestamp.
    //RENAME Open Ongoing
    Open(TimeStamp),
    /// The transaction has committed at this timestamp.
    Committed(TimeStamp),
    /// The transaction was rolled back.
    RolledBack,
}

/// Transaction statuses by `start_ts`.
#[derive(Clone, Debug, Default)]
//RENAME Fates TxnStatusCache
pub struct Fates(BTreeMap<TimeStamp, Fate>);

impl Fates {
    /// Records a broadcast status. Evicts the oldest transaction if the cache is full.
    //RENAME note update
    pub fn note(&mut self, status: &kv::TxnStatus) {
        let start_ts = TimeStamp(status.start_ts);
        if status.is_completed {
            // The transaction has no locks left.
            self.0.remove(&start_ts);
            return;
        }
        let reported = match (status.rolled_back, status.commit_ts) {
            (true, _) => Fate::RolledBack,
            (false, 0) => Fate::Open(TimeStamp(status.min_commit_ts)),
            (false, ts) => Fate::Committed(TimeStamp(ts)),
        };
        let known = self.0.entry(start_ts).or_insert(reported);
        // Broadcasts may arrive out of order.
        *known = match (*known, reported) {
            (Fate::Open(known), Fate::Open(reported)) => Fate::Open(known.max(reported)),
            (Fate::Open(_), reported) => reported,
            (known, _) => known,
        };
        if self.0.len() > TRANSACTIONS_MAX {
            self.0.pop_first();
        }
    }

    /// Returns the cached status of a transaction.
    //RENAME of get
    pub fn of(&self, start_ts: TimeStamp) -> Option<Fate> {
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
        let (mut cache, ts) = (Fates::default(), TimeStamp(10));
        for (status, expected) in [
            (open(10, 20), Fate::Open(TimeStamp(20))),
            (open(10, 15), Fate::Open(TimeStamp(20))),
            (kv::TxnStatus { commit_ts: 30, ..open(10, 20) }, Fate::Committed(TimeStamp(30))),
            (open(10, 25), Fate::Committed(TimeStamp(30))),
        ] {
            cache.note(&status);
            assert_eq!(cache.of(ts), Some(expected));
        }
        cache.note(&kv::TxnStatus { is_completed: true, ..open(10, 0) });
        assert_eq!(cache.of(ts), None);
    }

    #[test]
    fn oldest_transaction_is_evicted() {
        let mut cache = Fates::default();
        for start_ts in 1..=TRANSACTIONS_MAX as u64 + 1 {
            cache.note(&kv::TxnStatus { rolled_back: true, ..open(start_ts, 0) });
        }
        assert_eq!((cache.of(TimeStamp(1)), cache.of(TimeStamp(2))), (None, Some(Fate::RolledBack)));
    }
}
