//! The placement driver (PD): timestamps, the region tree, ids, safe points and keyspaces. One port serves gRPC
//! (PD's services and the subset of etcd's API that stock clients use) and HTTP/1.1.
//!
//! ```text
//!   member                  routes a request: local, to the leader's handlers, or forwarded; runs the Raft loop
//!   grpc, http, console     the leader's request handlers; the console's files are in `pd/console/`
//!   leader                  the state of one term, and its background tasks
//!   pd_core                 pure: commands in, changes out
//!   storage                 one journal; responses wait until a quorum has written
//! ```
//!
//! The leader's state is rebuilt from the committed state in each term and dropped when the term ends. Uncommitted
//! changes therefore never survive a term, and region and store status is learned again from heartbeats.
//!
//! This crate never decodes a key, reads a clock except through the executor, or exposes a change that is not durable.

mod byte_size;
mod clock;
mod config;
mod console;
mod error;
mod grpc;
pub mod health;
mod http;
mod leader;
mod member;
mod metrics;
mod server;
mod signal;
mod slices;
pub mod storage;

pub use config::{ANNOUNCED_VERSION, PdConfig, ProcessConfig};
pub use error::{GroupError, PdError};
pub use http::inputs::{BUNDLE_SHAPE, RULE_SHAPE, WATERMARKS_SHAPE};
pub use leader::recovery::recovery_notice;
pub use member::metric_families;
pub use metrics::PdMetrics;
pub use server::{PdServer, check_group, run};
