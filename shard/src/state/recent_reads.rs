//! The newest write records that recent gets have seen.
//!
//! An optimistic transaction usually reads a key shortly before it writes it. The prewrite's conflict check then needs
//! no second seek. The row cache owns this table, and validates it like its rows.
//!
//! Like a row, a key must have a current value. Otherwise its range may be empty, and the SSTs of a Raft snapshot could
//! add records to it without any change of the engine's sequence number.

use base::hash;
use mvcc::txn::TimeStamp;

/// The number of keys. It need only cover the transactions in flight, and should fit into the CPU's cache.
const SLOTS: usize = 1024;

/// Longer keys are not recorded, which bounds the table to about 300 KiB.
const KEY_BYTES_MAX: usize = 256;

/// A direct-mapped table from an encoded key to the timestamp of its newest write record.
#[derive(Default)]
pub(crate) struct RecentReads {
    /// Empty until the first insertion.
    slots: Vec<Slot>,
}

#[derive(Clone, Default)]
struct Slot {
    key: Vec<u8>,
    /// The row cache's generation at the read, and the timestamp.
    newest: Option<(u64, TimeStamp)>,
}

impl RecentReads {
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(crate) fn insert(&mut self, generation: u64, key: &[u8], newest_ts: TimeStamp) {
        if key.len() > KEY_BYTES_MAX {
            return;
        }
        self.slots.resize_with(SLOTS, Slot::default);
        let slot = &mut self.slots[slot_of(key)];
        key.clone_into(&mut slot.key);
        slot.newest = Some((generation, newest_ts));
    }

    pub(crate) fn get(&self, generation: u64, key: &[u8]) -> Option<TimeStamp> {
        let slot = self.slots.get(slot_of(key))?;
        slot.newest.filter(|(read_in, _)| *read_in == generation && slot.key == key).map(|(_, ts)| ts)
    }

    /// Forgets `key`, or another key that has its slot.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Some(slot) = self.slots.get_mut(slot_of(key)) {
            slot.newest = None;
        }
    }
}

fn slot_of(key: &[u8]) -> usize {
    hash::fold_bytes(0, key) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_share_a_slot_are_not_confused() {
        let mut reads = RecentReads::default();
        let keys = (0..4 * SLOTS as u64).map(|number| (number.to_be_bytes(), TimeStamp(number)));
        keys.clone().for_each(|(key, ts)| reads.insert(1, &key, ts));
        let found: Vec<_> = keys.filter_map(|(key, ts)| Some((reads.get(1, &key)?, ts))).collect();
        assert!((SLOTS / 2..=SLOTS).contains(&found.len()), "{}", found.len());
        assert!(found.iter().all(|(found, inserted)| found == inserted));
    }
}
