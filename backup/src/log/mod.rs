//! The commands of a native log backup. The nodes do the rest. See docs/internals/log-backup.md.

mod files;
mod task;

pub use backup_log::{Gap, Index};
pub use files::{Log, gap_range};
pub(crate) use task::await_checkpoint;
pub use task::{start, status, stop};
