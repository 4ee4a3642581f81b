//! The store client of `basalt ctl`, of backup and restore, and of the GC worker.
//!
//! Regions split, merge and change leaders at any time, so a client never trusts what it has looked up. An *attempt*
//! locates a region and sends one request. Its [`Failure`] says whether another attempt can help, and
//! [`Client::retry`] repeats it from the lookup on. Every request sent this way must be safe to repeat.

mod api_version;
mod failure;
mod feed;
mod lists;
mod locks;
mod page_limit;
mod retry;
mod routing;
pub mod runs;

pub use cdc::Extras;
pub use failure::{Attempt, Error, Failure, check};
pub use feed::{Change, ChangeFeed, DeletedRange, FeedOptions};
pub use locks::{Extent, LockPolicy, Resolution, describe_key_error};
pub use page_limit::PageLimit;
pub use retry::{Backoff, UNKNOWN_FAILURES_MAX, Walk};
pub use routing::{Client, Region, Timeouts, direct_context};
