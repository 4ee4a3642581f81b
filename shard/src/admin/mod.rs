//! Splits, merges, conf changes, flashbacks and `UnsafeDestroyRange`, and the PD operators and size scans behind them.

pub(crate) mod conf_change;
pub(crate) mod destroy_range;
pub(crate) mod flashback;
pub(crate) mod load_split;
mod load_split_keys;
pub(crate) mod merge;
pub(crate) mod merge_abort;
pub(crate) mod merge_commit;
pub(crate) mod operator;
pub(crate) mod region_size;
mod size_sample;
pub(crate) mod split;
pub(crate) mod split_check;
pub(crate) mod split_keys;

pub use destroy_range::{destroy_on_node, start_destroy_range};
pub use flashback::{finish_flashback, prepare_flashback, write_flashback};
pub use load_split::split_hot_regions;
pub use merge::rollback_merge;
pub use merge_abort::review_merge;
pub use merge_commit::merge_source_destroyed;
pub use operator::spawn_operator;
pub use split::{propose_split, split_at};
pub use split_check::split_keys_inside;
pub use split_keys::safe_bounds;
