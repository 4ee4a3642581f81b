//! Types that all crates share: identifiers, time, seeded random numbers, a token bucket, key encodings, metrics and
//! the redaction of logs.
//!
//! This crate does no I/O, reads no clock and has no dependencies.

mod cancellation;
pub mod codec;
pub mod hash;
mod ids;
pub mod keys;
pub mod keyspace;
pub mod metrics;
mod prng;
pub mod rare;
pub mod redact;
mod time;
mod timestamp;
mod token_bucket;

pub use cancellation::{CancelOnDrop, Cancellation};
pub use ids::{ClusterId, CoreId, PeerId, RegionId, ShardId, StoreId};
pub use prng::Prng;
pub use time::{Instant, UnixTime};
pub use timestamp::{LOGICAL_BITS, TimeStamp};
pub use token_bucket::TokenBucket;
