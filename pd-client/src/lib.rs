//! The node's way to the placement driver: which member leads, calls that are repeated where that is safe, batched
//! timestamps, and the stream of region heartbeats.
//!
//! One client serves a core and stays on it; clones share everything. Every call here may be repeated: what a lost
//! answer leaves behind is an unused id at worst.

mod client;
mod error;
mod etcd;
mod heartbeat;
mod members;
mod rpc;
mod tso;

pub use client::PdClient;
pub use error::PdClientError;
pub use heartbeat::PdEvent;
pub use members::PdOptions;
pub use rpc::StoreStart;
