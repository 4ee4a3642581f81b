//! The client side of backup, restore and verification. The stores write and read the data files. This crate directs
//! them, and keeps the metadata in br's format.
//!
//! ```text
//!   create/    reserves the place, asks the stores for ranges until none is left, writes `backupmeta`
//!   restore/   checks the target, splits it, has each piece downloaded and ingested, compares checksums
//!   log/       starts and stops a log backup; reads, verifies and truncates its files
//!   verify     compares the files with `backupmeta`
//!   cluster/   PD and the stores: contents, GC, mutual exclusion
//!   manifest   `backupmeta`
//!   pairs      the files of raw keys outside the default CF, which the command writes and reads itself
//!   archive    the files of a backup, and their encryption
//!   scope      which keys of which kind
//! ```
//!
//! A *piece* is a key range with the files that hold its data: none, one, or one for each column family.
//!
//! The commands that read many rows return boxed futures. An `async fn` would be compiled in its caller's crate, and the
//! command line is built with less optimization.

mod archive;
mod cluster;
mod create;
mod error;
pub mod log;
mod manifest;
mod moment;
mod pairs;
mod progress;
mod range;
mod restore;
mod scope;
mod verify;

pub use archive::Archive;
pub use cluster::Cluster;
pub use create::{BackupOptions, back_up};
pub use error::{Cause, Damage, Error, Obstacle, Result};
pub use manifest::Summary;
pub use moment::Moment;
pub use progress::{Progress, Unit};
pub use restore::{ExistingKeys, KeyspaceMatch, PointInTime, RestoreOptions, RestoreSummary, find_restore, restore};
pub use scope::{Mode, Selection};
pub use verify::verify;
