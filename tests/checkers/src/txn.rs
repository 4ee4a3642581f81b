//! The history of one transaction: its reads, writes and outcome.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
//RENAME Fate TxnOutcome
pub enum Fate {
    /// Committed at this timestamp.
    Committed(u64),
    /// Will never commit.
    Aborted,
    /// The coordinator died or got no response.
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
    //RENAME began started_at
    pub began: u64,
    /// The value, or `None` if the key was absent.
    pub found: Option<Bytes>,
    /// Whether the value came with a pessimistic lock, which must keep out later writes.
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
    //RENAME began started_at
    pub began: u64,
    /// When the client learned the outcome.
    //RENAME ended finished_at
    pub ended: u64,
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
    //RENAME guards conflict_ts
    pub guards: BTreeMap<Bytes, u64>,
    /// The keys that it asserts to be absent.
    pub inserts: Vec<Bytes>,
    /// The outcome reported to the client.
    //RENAME told reported
    pub told: Fate,
    /// The actual outcome, once known.
    //RENAME fate outcome
    pub fate: Fate,
    /// Whether GC has passed `start_ts`. The cluster can then no longer report the outcome.
    pub is_collected: bool,
}

impl Txn {
    /// Creates the record of a transaction that has just started.
    pub fn new(start_ts: u64, started_at: u64) -> Txn {
        Txn {
            start_ts,
            began: started_at,
            ended: 0,
            mode: String::new(),
            primary: None,
            reads: Vec::new(),
            scans: Vec::new(),
            writes: BTreeMap::new(),
            guards: BTreeMap::new(),
            inserts: Vec::new(),
            told: Fate::Aborted,
            fate: Fate::Aborted,
            is_collected: false,
        }
    }

    /// Records that the client learned `outcome` at time `now`.
    //RENAME end finish
    pub fn end(&mut self, outcome: Fate, now: u64) {
        self.ended = now;
        self.told = outcome;
        self.fate = outcome;
    }

    /// Returns the commit timestamp, if the transaction committed.
    pub fn commit_ts(&self) -> Option<u64> {
        match self.fate {
            Fate::Committed(ts) => Some(ts),
            _ => None,
        }
    }

    /// Returns whether the client was told of the commit. A commit that is only discovered later does not count.
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.told, Fate::Committed(_))
    }

    /// Returns a one-line description for error messages.
    pub fn show(&self) -> String {
        let Txn { start_ts, mode, began: started_at, ended: finished_at, told: reported, fate: outcome, .. } = self;
        let reported = if reported == outcome { String::new() } else { format!(", reported {reported:?}") };
        format!("{start_ts} ({mode}, from {started_at} to {finished_at}): {outcome:?}{reported}")
    }
}
