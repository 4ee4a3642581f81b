//! Words that every crate shares: identifiers, time, seeded random numbers, shares of a bandwidth, and the byte encodings
//! of keys.
//!
//! Nothing in here does I/O, reads a clock or depends on another crate.

pub mod codec;
pub mod hash;
mod ids;
pub mod keys;
pub mod keyspace;
mod prng;
mod time;
mod token_bucket;

pub use ids::{ClusterId, CoreId, PeerId, RegionId, ShardId, StoreId};
pub use prng::Prng;
pub use time::{Instant, UnixTime};
pub use token_bucket::TokenBucket;
