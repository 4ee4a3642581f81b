//! The transaction history of a run, and the state that its workers share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use checkers::txn::{Txn, TxnOutcome};

/// All transactions of a run.
#[derive(Default)]
pub(super) struct TxnHistory {
    pub(super) txns: RefCell<Vec<Txn>>,
    pub(super) last_value_id: Cell<u64>,
    pub(super) gc_rounds: Cell<u64>,
    /// The highest safe point that PD has reported.
    pub(super) safe_point: Cell<u64>,
    /// The nodes drive GC, and no service safe point protects new transactions yet.
    pub(super) awaits_hold: Cell<bool>,
    /// The highest service safe point that has been sent to PD.
    pub(super) highest_hold: Cell<u64>,
    pub(super) groups: RefCell<Groups>,
}

/// Counters that select the next keys of each workload.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// The current long fork group, and how many of its keys have been claimed.
    pub(super) fork: (u64, u64),
    /// The number of accesses to each list slot. A slot switches to a new list after a fixed number of them.
    pub(super) appends: BTreeMap<u64, u64>,
    /// The number of inserts started.
    pub(super) inserts: u64,
}

impl TxnHistory {
    pub(super) fn count(&self, predicate: impl Fn(TxnOutcome) -> bool) -> u64 {
        self.txns.borrow().iter().filter(|txn| predicate(txn.reported)).count() as u64
    }

    /// Returns a number that is unique within the run.
    pub(super) fn next_value_id(&self) -> u64 {
        self.last_value_id.set(self.last_value_id.get() + 1);
        self.last_value_id.get()
    }
}
