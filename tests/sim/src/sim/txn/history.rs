//! All transactions of a run, and what its clients share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use checkers::txn::{Fate, Txn};

/// All transactions of a run.
#[derive(Default)]
pub(super) struct TxnHistory {
    pub(super) txns: RefCell<Vec<Txn>>,
    /// The number of the next value.
    pub(super) values: Cell<u64>,
    /// When the transaction of each client began that is on its way.
    pub(super) open: RefCell<BTreeMap<u64, u64>>,
    /// Times that the safe point rose.
    pub(super) collections: Cell<u64>,
    /// Up to where garbage was collected when that was last asked for.
    pub(super) safe_point: Cell<u64>,
    /// Keys of which one group is written and read at a time.
    pub(super) groups: RefCell<Groups>,
}

/// How far groups of keys have been used up.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// The group of keys that are written once each, and how many of them somebody has begun to write.
    pub(super) fork: (u64, u64),
    /// Appends that somebody has begun, by list.
    pub(super) appends: BTreeMap<u64, u64>,
    /// Inserts that somebody has begun.
    pub(super) inserts: u64,
}

impl TxnHistory {
    /// What it was told to by clients.
    pub(super) fn count(&self, fate: impl Fn(Fate) -> bool) -> u64 {
        self.txns.borrow().iter().filter(|txn| fate(txn.told)).count() as u64
    }

    /// A number that no other value of the run has.
    pub(super) fn number(&self) -> u64 {
        self.values.set(self.values.get() + 1);
        self.values.get()
    }
}
