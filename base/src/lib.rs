//! Types that all crates share: identifiers, time, seeded random numbers, a token bucket, memory quotas, key encodings, key
//! ranges, metrics and the redaction of logs.
//!
//! This crate does no I/O, reads no clock and depends only on `bytes`.

mod cancellation;
pub mod codec;
pub mod hash;
mod ids;
mod key_range;
mod key_set;
pub mod keys;
pub mod keyspace;
pub mod metrics;
mod prng;
pub mod quota;
pub mod rare;
pub mod redact;
mod time;
mod timestamp;
mod token_bucket;
mod user_key;

pub use cancellation::{CancelOnDrop, Cancellation};
pub use ids::{ClusterId, CoreId, PeerId, RegionId, ShardId, StoreId};
pub use key_range::KeyRange;
pub use key_set::KeySet;
pub use prng::Prng;
pub use time::{Instant, UnixTime};
pub use timestamp::{LOGICAL_BITS, TimeStamp};
pub use token_bucket::TokenBucket;
pub use user_key::first_key_from;
