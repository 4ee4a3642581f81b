//! The unpacked parts of a log backup that a node has in memory. One part may hold the changes of many regions.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Parts by an id that covers their place and their keys.
#[derive(Debug, Default)]
pub(crate) struct Parts {
    slots: BTreeMap<Bytes, Slot>,
    uses: u64,
}

#[derive(Debug)]
struct Slot {
    /// `None` while its first user downloads it.
    contents: Option<Bytes>,
    bytes: u64,
    users: usize,
    last_use: u64,
}

impl Parts {
    /// Adds a user to a part, and returns the contents unless that user must download them. `None` means to wait. A part
    /// that exceeds `bytes_max` is admitted alone.
    pub(crate) fn acquire(&mut self, id: &Bytes, bytes: u64, bytes_max: u64) -> Option<Option<Bytes>> {
        if let Some(slot) = self.slots.get_mut(id) {
            let contents = slot.contents.clone()?;
            slot.users += 1;
            return Some(Some(contents));
        }
        while !self.slots.is_empty() && self.slots.values().map(|slot| slot.bytes).sum::<u64>() + bytes > bytes_max {
            let idle = self.slots.iter().filter(|(_, slot)| slot.users == 0);
            let oldest = idle.min_by_key(|(_, slot)| slot.last_use)?.0.clone();
            self.slots.remove(&oldest);
        }
        self.slots.insert(id.clone(), Slot { contents: None, bytes, users: 1, last_use: 0 });
        Some(None)
    }

    pub(crate) fn fill(&mut self, id: &Bytes, contents: Bytes) {
        if let Some(slot) = self.slots.get_mut(id) {
            (slot.bytes, slot.contents) = (contents.len() as u64, Some(contents));
        }
    }

    pub(crate) fn release(&mut self, id: &Bytes) {
        let Some(slot) = self.slots.get_mut(id) else { return };
        self.uses += 1;
        (slot.users, slot.last_use) = (slot.users - 1, self.uses);
        if slot.contents.is_none() {
            self.slots.remove(id);
        }
    }

    /// Counts the uses that have ended.
    pub(crate) fn uses(&self) -> u64 {
        self.uses
    }

    /// Removes the parts that have been idle since that count was `uses`, and returns them.
    pub(crate) fn evict(&mut self, uses: u64) -> Vec<Bytes> {
        let idle = self.slots.extract_if(.., |_, slot| slot.users == 0 && slot.last_use <= uses);
        idle.filter_map(|(_, slot)| slot.contents).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_downloaded_once_and_gives_way_only_when_idle() {
        let (mut parts, [a, b, contents]) = (Parts::default(), ["a", "b", "123456"].map(Bytes::from));
        assert_eq!([parts.acquire(&a, 99, 10), parts.acquire(&a, 99, 10)], [Some(None), None]);
        parts.release(&a);
        assert_eq!(parts.acquire(&a, 6, 10), Some(None), "a failed download is repeated");
        parts.fill(&a, contents.clone());
        parts.release(&a);
        let uses = parts.uses();
        assert_eq!([parts.acquire(&a, 6, 10), parts.acquire(&b, 6, 10)], [Some(Some(contents)), None]);
        parts.release(&a);
        assert!(parts.evict(uses).is_empty());
        assert_eq!([parts.acquire(&b, 6, 10), parts.acquire(&a, 6, 10)], [Some(None), None]);
    }
}
