//! Passes the keys of sampled reads to their shard, which chooses the split keys of hot regions from them.
//!
//! The shard marks a few reads of a hot region per second. All other reads pay for one branch.

use base::RegionId;
use shard::RegionRead;

use crate::request::Request;

impl Request {
    /// Samples a key, encoded like region bounds. A scan is sampled by the key at which it starts, because its limit
    /// usually stops it long before the end of its range.
    pub(crate) fn sample_key<K: AsRef<[u8]>>(&self, read: &RegionRead, key: impl FnOnce() -> K) {
        if read.is_sampled {
            self.sample(read, key().as_ref(), None);
        }
    }

    /// Samples the encoded range `[start, end)`. An empty `end` means unbounded.
    pub(crate) fn sample_range(&self, read: &RegionRead, start: &[u8], end: &[u8]) {
        if read.is_sampled {
            self.sample(read, start, Some(end));
        }
    }

    #[cold]
    fn sample(&self, read: &RegionRead, start: &[u8], end: Option<&[u8]>) {
        let region = RegionId(read.region.id);
        if let Ok(shard) = self.service.host.local(region) {
            shard.sample_read(region, start, end);
        }
    }
}
