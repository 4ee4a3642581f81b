//! A region's data as maps, which commands run over and change.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::{Lock, LockScan, MemoryLocks, PessimisticLocks, Plan, Reader, TimeStamp, TxnError, to_store};
use mvcc::{Modify, ReadError};

use crate::raw_support::View;

/// One region of everything, and what its leader remembers.
#[derive(Default)]
pub struct Region {
    families: [Rc<BTreeMap<Bytes, Bytes>>; 4],
    pub memory: MemoryLocks,
    /// Bytes of pessimistic locks that are not stored; 0: all are.
    pub room: usize,
    /// Those that are not.
    pub unstored: PessimisticLocks,
    /// Of the last command.
    met_stored_lock: Cell<bool>,
    /// Of the last command: what must be given out before it is carried out.
    pub unseen: Cell<TimeStamp>,
}

impl Region {
    /// One whose pessimistic locks stay in memory, as far as there is room.
    pub fn with_room(room: usize) -> Region {
        Region { room, ..Region::default() }
    }

    pub fn view(&self) -> View {
        View::of_all(&self.families)
    }

    /// Runs a command that only reads, first on views that miss the cache now and then, as a leader would.
    pub fn run<T>(
        &self,
        prng: Option<&mut Prng>,
        work: impl Fn(&Reader<'_, View>) -> Result<T, TxnError>,
    ) -> Result<T, TxnError> {
        if let Some(prng) = prng {
            let cold = self.view().cold(prng.fork(), 8);
            match self.run_over(&cold, &work) {
                Err(TxnError::Read(ReadError::NotCached)) => {}
                answered => return answered,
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

    /// The lock of an encoded key, wherever it is.
    pub fn lock(&self, encoded: &[u8]) -> Option<Lock> {
        self.run_over(&self.view(), |reader| Ok(reader.lock(encoded)?)).expect("readable")
    }

    /// Carries out what the last command planned, as a leader would.
    pub fn apply(&mut self, plan: &Plan) {
        let room = self.room.saturating_sub(self.unstored.bytes());
        if self.met_stored_lock.get() || self.room == 0 || !self.unstored.take(&plan.changes, room) {
            let replaced = self.unstored.replaced_by(&plan.changes);
            self.change(&plan.changes);
            self.unstored.forget(&replaced);
        }
        self.memory.remove(plan.in_memory.iter().map(|(key, _)| key));
    }

    /// The same region with all locks stored.
    pub fn stored(&self) -> Region {
        let (families, memory, unstored) = (self.families(), self.memory.clone(), self.unstored.clone());
        let mut region = Region { families, memory, unstored, ..Region::default() };
        region.store_all();
        region
    }

    /// Stores the locks that are in memory, as a leader does before its region changes.
    pub fn store_all(&mut self) {
        let unstored = std::mem::take(&mut self.unstored);
        self.change(&to_store(&unstored.of(&unstored.first(usize::MAX))));
    }

    pub fn change(&mut self, changes: &[Modify]) {
        for change in changes {
            let family = Rc::make_mut(&mut self.families[change.cf().index()]);
            match change {
                Modify::Put { key, value, .. } => drop(family.insert(key.clone(), value.clone())),
                Modify::Delete { key, .. } => drop(family.remove(key)),
                Modify::DeleteRange { start, end, .. } => {
                    family.retain(|key, _| !base::keys::contains(start, end, key));
                }
            }
        }
    }

    /// Everything that is stored, for comparisons.
    pub fn families(&self) -> [Rc<BTreeMap<Bytes, Bytes>>; 4] {
        self.families.clone()
    }

    /// All that a search finds, in pieces.
    pub fn find(&self, mut scan: LockScan) -> Vec<(Bytes, Lock)> {
        scan.look_beside(&self.unstored).expect("they have keys");
        while scan.step(&self.view(), 2).expect("readable") == Step::More {}
        scan.into_locks()
    }
}
