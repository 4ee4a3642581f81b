//! An in-memory region that runs commands and applies their plans.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::command::Progress;
use mvcc::txn::{Lock, LockScan, MemoryLocks, PessimisticLocks, Plan, Reader, TimeStamp, TxnError, to_modifies};
use mvcc::{Modify, ReadError};

use crate::raw_support::View;

/// A region without bounds, and its leader's in-memory state.
#[derive(Default)]
pub struct Region {
    cfs: [Rc<BTreeMap<Bytes, Bytes>>; 4],
    pub lock_table: MemoryLocks,
    /// The bytes available for in-memory pessimistic locks. With 0, all locks are stored.
    pub memory_quota: usize,
    pub pessimistic_locks: PessimisticLocks,
    /// Whether the last command met a stored lock.
    met_stored_lock: Cell<bool>,
    /// The timestamp that the TSO must reach before the last command is applied.
    pub overwritten_commit_ts: Cell<TimeStamp>,
}

impl Region {
    /// Creates a region that keeps up to `memory_quota` bytes of pessimistic locks in memory.
    pub fn with_memory_quota(memory_quota: usize) -> Region {
        Region { memory_quota, ..Region::default() }
    }

    pub fn view(&self) -> View {
        View::of_all(&self.cfs)
    }

    /// Runs a command without applying it. With `prng` it first tries a view with random cache misses.
    pub fn run<T>(
        &self,
        prng: Option<&mut Prng>,
        work: impl Fn(&Reader<'_, View>) -> Result<T, TxnError>,
    ) -> Result<T, TxnError> {
        let progress = Progress::default();
        if let Some(prng) = prng {
            let cold = self.view().cold(prng.fork(), 8);
            match self.run_over(&cold, &progress, &work) {
                Err(TxnError::Read(ReadError::NotCached)) => {}
                result => return result,
            }
        }
        self.run_over(&self.view(), &progress, work)
    }

    fn run_over<T>(
        &self,
        view: &View,
        progress: &Progress,
        work: impl Fn(&Reader<'_, View>) -> Result<T, TxnError>,
    ) -> Result<T, TxnError> {
        let in_memory = self.pessimistic_locks.get_all(&self.pessimistic_locks.first_keys(usize::MAX));
        let reader = Reader::new(view).with_pessimistic_locks(&in_memory).with_progress(progress);
        let result = work(&reader);
        self.met_stored_lock.set(reader.met_stored_lock());
        self.overwritten_commit_ts.set(reader.overwritten_commit_ts());
        result
    }

    /// Returns the lock of an encoded key, from memory or the lock CF.
    pub fn lock(&self, encoded: &[u8]) -> Option<Lock> {
        self.run_over(&self.view(), &Progress::default(), |reader| Ok(reader.lock(encoded)?)).expect("readable")
    }

    /// Applies the plan of the last command, as a leader would.
    pub fn apply(&mut self, plan: &Plan) {
        let memory_quota = self.memory_quota.saturating_sub(self.pessimistic_locks.bytes());
        if self.met_stored_lock.get()
            || self.memory_quota == 0
            || !self.pessimistic_locks.try_apply(&plan.changes, memory_quota)
        {
            let replaced = self.pessimistic_locks.replaced_by(&plan.changes);
            self.change(&plan.changes);
            self.pessimistic_locks.remove_all(&replaced);
        }
        self.lock_table.remove(plan.in_memory.iter().map(|(key, _)| key));
    }

    /// Returns a copy of the region with all locks stored.
    pub fn stored(&self) -> Region {
        let (cfs, lock_table, pessimistic_locks) =
            (self.cfs(), self.lock_table.clone(), self.pessimistic_locks.clone());
        let mut region = Region { cfs, lock_table, pessimistic_locks, ..Region::default() };
        region.store_all();
        region
    }

    /// Stores the locks that are in memory, as a leader does before its region changes.
    pub fn store_all(&mut self) {
        let pessimistic_locks = std::mem::take(&mut self.pessimistic_locks);
        self.change(&to_modifies(&pessimistic_locks.get_all(&pessimistic_locks.first_keys(usize::MAX))));
    }

    pub fn change(&mut self, changes: &[Modify]) {
        for change in changes {
            let entries = Rc::make_mut(&mut self.cfs[change.cf().index()]);
            match change {
                Modify::Put { key, value, .. } => drop(entries.insert(key.clone(), value.clone())),
                Modify::Delete { key, .. } => drop(entries.remove(key)),
                Modify::DeleteRange { start, end, .. } => {
                    entries.retain(|key, _| !base::keys::contains(start, end, key));
                }
            }
        }
    }

    /// Returns all stored data, for comparisons.
    pub fn cfs(&self) -> [Rc<BTreeMap<Bytes, Bytes>>; 4] {
        self.cfs.clone()
    }

    /// Runs a lock scan in small steps.
    pub fn scan_locks(&self, mut scan: LockScan) -> Vec<(Bytes, Lock)> {
        scan.include_pessimistic_locks(&self.pessimistic_locks).expect("valid keys");
        while scan.step(&self.view(), 2).expect("readable") == Step::More {}
        scan.into_locks()
    }
}
