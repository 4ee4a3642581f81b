//! The handlers of the `tikvpb.Tikv` and `deadlock.Deadlock` gRPC services. Each core runs its own [`TikvService`].
//!
//! Any core accepts a request, and the core of its region executes it:
//!
//! - `dispatch` receives unary RPCs and `BatchCommands`, and routes each request by its header, without decoding it.
//! - `request` decodes it, admits it under the memory quota, and gives it latches and snapshots.
//! - `raw`, `txn` or `split` executes it.
//! - `state` outlives it: admission control, memory locks, lock waiters, metrics. `types` encodes its response.
//! - `shared` is the little state that all cores have in common.
//!
//! `raft` receives Raft messages and snapshots from other stores. [`deadlock`] serves the deadlock detector,
//! [`backup`] backups, [`import`] bulk imports, and [`cdc`] change feeds, on which [`log_backup`] builds.
//! [`metering`] reports who uses the node, and [`mirror`] serves `basalt mirror`.

pub mod backup;
mod backup_file;
pub mod cdc;
mod config;
pub mod deadlock;
mod dispatch;
pub mod import;
pub mod log_backup;
pub mod metering;
pub mod mirror;
mod raft;
mod raw;
mod request;
mod shared;
mod split;
mod state;
mod txn;
mod types;

pub use config::{BackupConfig, CdcConfig, LogBackupConfig, MeteringConfig, ServiceConfig};
pub use dispatch::ServiceHandle;
pub use dispatch::forward::Forwarding;
pub use dispatch::router::serve_remote;
pub use shared::{BackgroundLimit, BackgroundLimits, Metering, OnlineDuration, OverloadGauge, ServiceResources};
pub use state::health::heartbeat_slow_score;
pub use state::{LockResolver, TikvService};
