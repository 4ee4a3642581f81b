//! The data keys that a segment file needs.
//!
//! After corruption, recovery may read obsolete blocks too. A key is therefore held until its last block has been
//! overwritten, or the file has been deleted.

use encryption::KeyHold;

use super::runs::BlockAddr;

/// For each key and each segment that the file has stored, the address of the last block.
#[derive(Default)]
pub(crate) struct FileKeys(Vec<(KeyHold, BlockAddr)>);

impl FileKeys {
    /// Adds a block that is in the file, or is about to be written to it.
    pub(crate) fn add(&mut self, key: KeyHold, at: BlockAddr) {
        match self.0.iter_mut().rfind(|(known, last)| known.id() == key.id() && last.segment == at.segment) {
            Some((_, last)) => last.unit = last.unit.max(at.unit),
            None => self.0.push((key, at)),
        }
    }

    /// Forgets the blocks that `segment`, which is durable below `end_unit`, has overwritten.
    pub(crate) fn on_written(&mut self, segment: u64, end_unit: u32) {
        self.0.retain(|(_, last)| last.segment == segment || last.unit >= end_unit);
    }

    /// Releases all keys, once the deletion of the file is durable.
    pub(crate) fn on_deleted(mut self) {
        self.0.clear();
    }
}

/// The file outlives a log that is closed, or has failed.
impl Drop for FileKeys {
    fn drop(&mut self) {
        self.0.iter().for_each(|(key, _)| key.keep());
    }
}
