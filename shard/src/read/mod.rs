//! Reads that need a lease, a read index or a safe timestamp, and the reads that fill caches.

pub(crate) mod cache_sizes;
pub(crate) mod cached_runs;
pub(crate) mod hibernating;
pub(crate) mod read_index;
mod record_bound;
pub(crate) mod replica;
pub(crate) mod safe_ts;
mod tap;
mod time;

pub use cached_runs::{attach_runs, record_run_usage};
pub use hibernating::{
    HibernatingLeader, Leaders, ScannedLock, awake_leaders, hibernating_leader, is_awake, leaders, set_lock_free,
};
pub use read_index::{confirm_leadership, lacks_lease, lease_end, wait_for_lease, wait_for_lease_at};
pub use record_bound::record_bound;
pub use replica::{read_applied, remote_leader, replica_read};
pub use safe_ts::{
    min_safe_ts, resolved_timestamps, safe_ts, set_resolved_ts, set_safe_ts, try_set_resolved_ts, version_if_following,
};
pub use tap::{Tap, TapStatus};
pub use time::{ClockOffset, ClusterTime, RecentVotes, TimeBounds, cluster_time, store_clocks};
