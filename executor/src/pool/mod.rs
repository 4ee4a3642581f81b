//! Threads for work that blocks, apart from the cores.
//!
//! Each core has its own bounded queue for each [`Lane`], and any worker serves any queue. Cores take turns within a lane
//! and lanes get workers by their shares, so neither a busy core nor a busy class starves another. Scans and background
//! work may each occupy half of the workers, and together never all of them. No lock is shared by all cores.
//!
//! Cache misses have a lane of their own, which a worker serves in batches (`read_batch`).

mod client;
mod lane;
pub(crate) mod log_thread;
mod queues;
mod read_batch;
mod workers;

pub(crate) use client::PoolClient;
pub(crate) use lane::Lane;
pub(crate) use workers::{Pool, PoolThreads};
