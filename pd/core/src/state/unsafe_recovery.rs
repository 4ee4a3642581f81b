//! The stores that unsafe recovery has removed, and the outcome of the last recovery.

use super::State;
use crate::kv::Op;
use bytes::Bytes;

impl State {
    /// Turns a failed store into a tombstone. Its id stays refused even after the tombstone is deleted.
    pub fn remove_failed_store(&mut self, id: u64) {
        // This fails only if the store is a tombstone already, or was one.
        let _ = self.remove_store(id, true);
        self.tombstone_store(id);
        self.commit(vec![Op::put(self.keys.failed_store(id), "true")]);
    }

    /// Returns whether an unsafe recovery has removed the store.
    pub fn is_failed_store(&self, id: u64) -> bool {
        self.space.get(&self.keys.failed_store(id)).is_some()
    }

    /// Returns the last entry of the last recovery's progress list, as JSON.
    pub fn recovery_outcome(&self) -> Option<&Bytes> {
        self.space.value(&self.keys.recovery_outcome())
    }

    /// Persists the last entry of a recovery's progress list.
    pub fn put_recovery_outcome(&mut self, json: Vec<u8>) {
        self.commit(vec![Op::put(self.keys.recovery_outcome(), json)]);
    }
}
