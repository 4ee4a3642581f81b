//! Queries about region boundaries at keyspace bounds.

use super::Directory;

impl Directory {
    /// Returns whether a region starts at `key`.
    pub fn is_region_start(&self, key: &[u8]) -> bool {
        self.by_key(key).is_some_and(|region| region.meta.start_key == key)
    }

    /// Returns whether the regions are split at all bounds of the default keyspace, which marks an API V2 cluster.
    pub fn has_keyspace_bounds(&self) -> bool {
        base::keyspace::bounds(0).iter().all(|key| self.is_region_start(key))
    }
}
