//! The state machine: turns committed entries into engine writes. The Raft loop and recovery share it.
//!
//! The result may depend only on the entry and the peer's metadata, never on a clock or on stored data. All replicas
//! and every replay then produce the same writes, and refuse the same entries.

pub(crate) mod admin;
pub(crate) mod entry;
pub(crate) mod import;
pub(crate) mod injected;
pub(crate) mod load;
pub(crate) mod prepared;

pub(crate) use admin::{
    apply_conf_change, apply_flashback, apply_merge, apply_merge_state, committed_merge, merged_region, removes_self,
};
pub(crate) use entry::{Outcome, apply_entry, apply_split, check_changes, is_split_or_merge, to_cf};
pub(crate) use import::{apply_import, check_import, committed_import};
pub(crate) use injected::{apply_unchecked, maybe_tampered};
pub(crate) use load::{RaftCfContents, load, load_copy_stamp};
pub(crate) use prepared::PreparedWrite;
