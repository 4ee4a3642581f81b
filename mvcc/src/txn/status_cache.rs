//! What coordinators tell of their transactions before their locks are gone (`BroadcastTxnStatus`).
//!
//! A transaction with a million locks takes a while to remove them. Whoever reads meanwhile would ask the primary for each of
//! them. What is noted here spares that. It is true for ever: a fate does not change, and a transaction that does not commit below
//! a timestamp never will. So nothing has to be forgotten in time, only for lack of room.

use std::collections::BTreeMap;

use proto::kvrpcpb as kv;

use super::TimeStamp;

/// Transactions that are remembered. They are large, and few.
const TRANSACTIONS_MAX: usize = 1000;

/// What is known of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It goes on, and will not commit below this.
    Open(TimeStamp),
    /// It has committed.
    Committed(TimeStamp),
    /// It was rolled back.
    RolledBack,
}

/// Fates by `start_ts`.
#[derive(Clone, Debug, Default)]
pub struct Fates(BTreeMap<TimeStamp, Fate>);

impl Fates {
    /// Notes what a coordinator tells. The oldest transactions make room.
    pub fn note(&mut self, status: &kv::TxnStatus) {
        let start_ts = TimeStamp(status.start_ts);
        if status.is_completed {
            // It has no locks any more.
            self.0.remove(&start_ts);
            return;
        }
        let told = match (status.rolled_back, status.commit_ts) {
            (true, _) => Fate::RolledBack,
            (false, 0) => Fate::Open(TimeStamp(status.min_commit_ts)),
            (false, ts) => Fate::Committed(TimeStamp(ts)),
        };
        let known = self.0.entry(start_ts).or_insert(told);
        // Words may overtake each other.
        *known = match (*known, told) {
            (Fate::Open(known), Fate::Open(told)) => Fate::Open(known.max(told)),
            (Fate::Open(_), told) => told,
            (known, _) => known,
        };
        if self.0.len() > TRANSACTIONS_MAX {
            self.0.pop_first();
        }
    }

    /// What is known of a transaction, if anything is.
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
    fn a_late_word_takes_nothing_back() {
        let (mut fates, ts) = (Fates::default(), TimeStamp(10));
        for (status, expected) in [
            (open(10, 20), Fate::Open(TimeStamp(20))),
            (open(10, 15), Fate::Open(TimeStamp(20))),
            (kv::TxnStatus { commit_ts: 30, ..open(10, 20) }, Fate::Committed(TimeStamp(30))),
            (open(10, 25), Fate::Committed(TimeStamp(30))),
        ] {
            fates.note(&status);
            assert_eq!(fates.of(ts), Some(expected));
        }
        fates.note(&kv::TxnStatus { is_completed: true, ..open(10, 0) });
        assert_eq!(fates.of(ts), None);
    }

    #[test]
    fn the_oldest_make_room() {
        let mut fates = Fates::default();
        for start_ts in 1..=TRANSACTIONS_MAX as u64 + 1 {
            fates.note(&kv::TxnStatus { rolled_back: true, ..open(start_ts, 0) });
        }
        assert_eq!((fates.of(TimeStamp(1)), fates.of(TimeStamp(2))), (None, Some(Fate::RolledBack)));
    }
}
