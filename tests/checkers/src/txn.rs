//! The history of one transaction: its reads, writes and outcome.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TxnOutcome {
    /// Committed at this timestamp.
    Committed(u64),
    /// Will never commit.
    Aborted,
    /// The client that ran the transaction died or got no response, so the transaction may have committed.
    Unknown,
}

/// A point read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key.
    pub key: Bytes,
    /// The read timestamp. `u64::MAX` reads the latest version.
    pub ts: u64,
    /// The start time, on the clock that all clients share.
    pub started_at: u64,
    /// The value, or `None` if the key was absent.
    pub found: Option<Bytes>,
    /// Whether a pessimistic lock request returned the value. The lock must block later writes of other transactions.
    pub is_locked: bool,
}

/// A range scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// Start key, inclusive.
    pub start: Bytes,
    /// End key, exclusive.
    pub end: Bytes,
    /// The read timestamp.
    pub ts: u64,
    /// The returned pairs, in key order.
    pub found: Vec<(Bytes, Bytes)>,
}

/// A transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Txn {
    /// The start timestamp, which identifies the transaction.
    pub start_ts: u64,
    /// When the client requested the start timestamp.
    pub started_at: u64,
    /// When the client learned the outcome.
    pub finished_at: u64,
    /// The commit mode, for error messages.
    pub mode: String,
    /// The primary key, if the transaction may have stored anything.
    pub primary: Option<Bytes>,
    /// The point reads.
    pub reads: Vec<Read>,
    /// The scans.
    pub scans: Vec<Scan>,
    /// The writes. `None` is a delete.
    pub writes: BTreeMap<Bytes, Option<Bytes>>,
    /// Each written or locked key, with the timestamp after which another transaction's write is a conflict.
    pub conflict_ts: BTreeMap<Bytes, u64>,
    /// The keys that the transaction inserts, which must not exist when it commits.
    pub inserts: Vec<Bytes>,
    /// The outcome reported to the client.
    pub reported: TxnOutcome,
    /// The actual outcome, once known.
    pub outcome: TxnOutcome,
    /// Whether the GC safe point may be past `start_ts`. GC may then have removed the records that show the outcome.
    pub is_collected: bool,
}

impl Txn {
    /// Creates the record of a transaction that has just started.
    pub fn new(start_ts: u64, started_at: u64) -> Txn {
        Txn {
            start_ts,
            started_at,
            finished_at: 0,
            mode: String::new(),
            primary: None,
            reads: Vec::new(),
            scans: Vec::new(),
            writes: BTreeMap::new(),
            conflict_ts: BTreeMap::new(),
            inserts: Vec::new(),
            reported: TxnOutcome::Aborted,
            outcome: TxnOutcome::Aborted,
            is_collected: false,
        }
    }

    /// Records that the client learned `outcome` at time `now`.
    pub fn finish(&mut self, outcome: TxnOutcome, now: u64) {
        self.finished_at = now;
        self.reported = outcome;
        self.outcome = outcome;
    }

    /// Returns the commit timestamp, if the transaction committed.
    pub fn commit_ts(&self) -> Option<u64> {
        match self.outcome {
            TxnOutcome::Committed(ts) => Some(ts),
            _ => None,
        }
    }

    /// Returns whether the client was told of the commit. A commit that is only discovered later does not count.
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.reported, TxnOutcome::Committed(_))
    }

    /// Returns a one-line description for error messages.
    pub fn show(&self) -> String {
        let Txn { start_ts, mode, started_at, finished_at, reported, outcome, .. } = self;
        let reported = if reported == outcome { String::new() } else { format!(", reported {reported:?}") };
        format!("{start_ts} ({mode}, from {started_at} to {finished_at}): {outcome:?}{reported}")
    }
}
