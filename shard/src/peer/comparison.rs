//! A peer's part in the running comparisons of its region. `consistency::session` drives it.

use base::Instant;
use engine::{EngineSnapshot, FilterPauseGuard};

use crate::peer::data_hash::DataHasher;

/// One comparison. A snapshot or a migration replaces the peer's state, and so ends its sessions.
pub(crate) struct CompareSession {
    pub(crate) id: u64,
    /// When the session ends unless it is used again.
    pub(crate) expires: Instant,
    /// Compaction filters ignore engine snapshots, so an exact comparison pauses them.
    pub(crate) _filter_pause: Option<FilterPauseGuard>,
    /// The applied index of the pinned data; 0 if there is none yet.
    pub(crate) index: u64,
    /// The pinned data, until the hasher takes it.
    pub(crate) snapshot: Option<EngineSnapshot>,
    /// Absent while it runs on the blocking pool.
    pub(crate) hasher: Option<Box<DataHasher>>,
}
