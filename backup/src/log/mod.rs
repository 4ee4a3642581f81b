//! The commands of a native log backup. The nodes do the rest. See docs/internals/log-backup.md.
//!
//! `files` opens a log, `flushes` finds the files of a period, and `read` reads them. `window` decides which moments a
//! backup and a log can restore, for `verify` and for a restore.

mod files;
mod flushes;
mod read;
mod task;
mod truncate;
mod verify;
mod window;

pub use backup_log::{Gap, Index, RangeDelete};
pub use files::{Log, gap_range};
pub(crate) use read::{Query, Sink};
pub(crate) use task::{await_checkpoint, record_backup};
pub use task::{start, status, stop, update};
pub use verify::{Coverage, verify};
pub(crate) use window::Window;
