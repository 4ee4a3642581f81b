//! The handlers of the `tikvpb.Tikv` and `deadlock.Deadlock` gRPC services. Each core runs its own [`TikvService`].
//!
//! A request passes through these modules in order:
//!
//! - `tikv` receives unary RPCs, and `batch` the `BatchCommands` stream. `forward` proxies calls for other stores.
//! - `router` sends the request to the core of the region in its `header`.
//! - `admission` rejects it if that core is overloaded. `health` reports the overload to clients and PD.
//! - `request` decodes it, admits it under the `memory_quota`, and takes snapshots for it.
//! - `raw`, `txn` or `split` executes it, reading through `point_read` and `scan` and latching through `latch_wait`.
//! - `response`, `errors` and `undetermined` encode its failures. `tracker`, `stage` and `metrics` record its cost,
//!   and `request_stats` reports it to PD's console.
//!
//! `raft` receives Raft messages and snapshots from other stores. [`deadlock`] serves the deadlock detector,
//! [`backup`] backups, and [`import`] bulk imports.

mod admission;
pub mod backup;
mod backup_file;
mod batch;
mod command;
pub mod deadlock;
mod errors;
mod forward;
mod header;
mod health;
pub mod import;
mod latch_wait;
mod memory_quota;
mod metrics;
mod point_read;
mod raft;
mod raw;
mod request;
mod request_stats;
mod response;
mod router;
mod sampling;
mod scan;
mod split;
mod stage;
mod tikv;
mod time_zone;
mod tracker;
mod txn;
mod undetermined;

pub use forward::Forwarding;
pub use health::heartbeat_slow_score;
pub use router::serve_remote;
pub use tikv::{ServiceHandle, TikvService};
