//! Plain data that every other module uses: configuration, errors, records, metrics and a shard's context.

pub(crate) mod config;
pub(crate) mod context;
pub(crate) mod disk_usage;
pub(crate) mod error;
pub(crate) mod injected_bug;
pub(crate) mod load;
pub(crate) mod metrics;
pub(crate) mod operator;
pub(crate) mod ready;
pub(crate) mod records;
pub(crate) mod report;
pub(crate) mod resources;
pub(crate) mod tombstone;
