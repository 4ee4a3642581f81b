//! The blocking pool: worker threads that run blocking jobs off the cores.
//!
//! Each core has a bounded queue per [`Lane`], and any worker serves any queue. Within a lane, cores are served
//! round-robin, and lanes get workers in proportion to their shares, so no core or class starves another. Scans and
//! background work may each occupy half of the workers, but together never all. No lock is shared by all cores.
//!
//! Cache misses have their own lane, which workers serve in batches (`read_batch`). A job that mostly sleeps takes no
//! worker (`waiters`).

mod client;
mod lane;
pub(crate) mod log_thread;
mod queues;
mod read_batch;
mod waiters;
mod workers;

pub(crate) use client::PoolClient;
pub(crate) use lane::{Lane, long_limits};
pub(crate) use workers::{Pool, PoolThreads};
