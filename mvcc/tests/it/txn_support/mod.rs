//! An in-memory region that runs commands and applies their plans.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::{Lock, LockScan, MemoryLocks, PessimisticLocks, Plan, Reader, TimeStamp, TxnError, to_store};
use mvcc::{Modify, ReadError};

use crate::raw_support::View;

/// A region without bounds, and its leader's in-memory state.
#[derive(Default)]
pub struct Region {
    //RENAME families cfs
    families: [Rc<BTreeMap<Bytes, Bytes>>; 4],
    //RENAME memory lock_table
    pub memory: MemoryLocks,
    /// The bytes available for in-memory pessimistic locks. With 0, all locks are stored.
    //RENAME room memory_quota
    pub room: usize,
    //RENAME unstored pessimistic_locks
    pub unstored: PessimisticLocks,
    /// Whether the last command met a stored lock.
    met_stored_lock: Cell<bool>,
    /// The timestamp that the TSO must reach before the last command is applied.
    //RENAME unseen unseen_commit_ts
    pub unseen: Cell<TimeStamp>,
}

impl Region {
    /// Creates a region that keeps up to `memory_quota` bytes of pessimistic locks in memory.
    //RENAME with_room with_memory_quota
    pub fn with_room(memory_quota: usize) -> Region {
        Region { room: memory_quota, ..Region::default() }
    }

    pub fn view(&self) -> View {
        View::of_all(&self.families)
    }

    /// Runs a command without applying it. With `prng` it first tries a view with random cache misses.
    pub fn run<T>(
        &self,
        prng: Option<&mut Prng>,
        work: impl Fn(&Reader<'_, View>) -> Result<T, TxnError>,
    ) -> Result<T, TxnError> {
        if let Some(prng) = prng {
            let cold = self.view().cold(prng.fork(), 8);
            match self.run_over(&cold, &work) {
                Err(TxnError::Read(ReadError::NotCached)) => {}
                result => return result,
            }
        }
        self.run_over(&self.view(), work)
    }

    fn run_over<T>(&self, view: &View, work: impl Fn(&Reader<'_, View>) -> Result<T, TxnError>) -> Result<T, TxnError> {
        let in_memory = self.unstored.of(&self.unstored.first(usize::MAX));
        let reader = Reader::new(view).beside(&in_memory);
        let result = work(&reader);
        self.met_stored_lock.set(reader.met_stored_lock());
        self.unseen.set(reader.unseen());
        result
    }

    /// Returns the lock of an encoded key, from memory or the lock CF.
    pub fn lock(&self, encoded: &[u8]) -> Option<Lock> {
        self.run_over(&self.view(), |reader| Ok(reader.lock(encoded)?)).expect("readable")
    }

    /// Applies the plan of the last command, as a leader would.
    pub fn apply(&mut self, plan: &Plan) {
        let memory_quota = self.room.saturating_sub(self.unstored.bytes());
        if self.met_stored_lock.get() || self.room == 0 || !self.unstored.take(&plan.changes, memory_quota) {
            let replaced = self.unstored.replaced_by(&plan.changes);
            self.change(&plan.changes);
            self.unstored.forget(&replaced);
        }
        self.memory.remove(plan.in_memory.iter().map(|(key, _)| key));
    }

    /// Returns a copy of the region with all locks stored.
    pub fn stored(&self) -> Region {
        let (cfs, lock_table, pessimistic_locks) = (self.families(), self.memory.clone(), self.unstored.clone());
        let mut region = Region { families: cfs, memory: lock_table, unstored: pessimistic_locks, ..Region::default() };
        region.store_all();
        region
    }

    /// Stores the locks that are in memory, as a leader does before its region changes.
    pub fn store_all(&mut self) {
        let pessimistic_locks = std::mem::take(&mut self.unstored);
        self.change(&to_store(&pessimistic_locks.of(&pessimistic_locks.first(usize::MAX))));
    }

    pub fn change(&mut self, changes: &[Modify]) {
        for change in changes {
            let entries = Rc::make_mut(&mut self.families[change.cf().index()]);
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
    //RENAME families cfs
    pub fn families(&self) -> [Rc<BTreeMap<Bytes, Bytes>>; 4] {
        self.families.clone()
    }

    /// Runs a lock scan in small steps.
    //RENAME find scan_locks
    pub fn find(&self, mut scan: LockScan) -> Vec<(Bytes, Lock)> {
        scan.look_beside(&self.unstored).expect("valid keys");
        while scan.step(&self.view(), 2).expect("readable") == Step::More {}
        scan.into_locks()
    }
}
