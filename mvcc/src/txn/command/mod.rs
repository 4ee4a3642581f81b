//! The transaction commands of `tikvpb.Tikv`, as functions from a view and a request to a [`Plan`](super::Plan). The
//! caller must hold the latches of the keys from before it takes the view until the plan is applied.

mod check_secondary_locks;
mod check_txn_status;
mod commit;
mod delete_range;
mod enums;
mod flashback;
mod flush;
mod heart_beat;
mod mvcc_info;
mod outcomes;
mod pessimistic_lock;
mod pessimistic_rollback;
mod prewrite;
mod resolve_lock;
mod rollback;

pub use check_secondary_locks::check_secondary_locks;
pub use check_txn_status::{check_txn_status, check_txn_status_read_ts};
pub use commit::{commit, commit_checked};
pub use delete_range::delete_range;
pub use flashback::Flashback;
pub use flush::{buffer_get, flush, flush_read_ts};
pub use heart_beat::heart_beat;
pub use mvcc_info::{StartTsSearch, mvcc_by_key};
pub use outcomes::{Outcomes, check_is_primary, check_outcomes};
pub use pessimistic_lock::{pessimistic_lock, pessimistic_lock_read_ts};
pub use pessimistic_rollback::pessimistic_rollback;
pub use prewrite::{Prewritten, Progress, blind_writes, prewrite, prewrite_read_ts};
pub use resolve_lock::{Decisions, decisions, resolve_keys, resolve_scanned};
pub use rollback::{batch_rollback, cleanup};
