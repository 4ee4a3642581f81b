//! Plain data that every other module uses: configuration, errors, records, metrics and a shard's context.

pub(crate) mod background_limit;
pub(crate) mod cdc_config;
pub(crate) mod compare_config;
pub(crate) mod config;
pub(crate) mod context;
pub(crate) mod destroyed_ranges;
pub(crate) mod disk_usage;
pub(crate) mod error;
mod follower_limits;
pub(crate) mod gc_backlog;
pub(crate) mod injected_bug;
pub(crate) mod key_limit;
pub(crate) mod key_ranges;
pub(crate) mod links;
pub(crate) mod liveness;
pub(crate) mod load;
pub(crate) mod log_backup;
pub(crate) mod log_budget;
pub(crate) mod log_latency;
pub(crate) mod metrics;
pub(crate) mod operator;
pub(crate) mod overload;
pub(crate) mod peer_registry;
pub(crate) mod promises;
pub(crate) mod range_deletes;
pub(crate) mod range_index;
pub(crate) mod ready;
pub(crate) mod records;
pub(crate) mod removed_stores;
pub(crate) mod report;
pub(crate) mod resources;
pub(crate) mod tombstone;
pub(crate) mod version_gate;

pub(crate) use config::{ApiMode, MaintenanceConfig, MessageFaults, PessimisticConfig, ShardConfig};
pub(crate) use context::{EventHandler, ShardContext, ShardEvent, Transport};
pub(crate) use disk_usage::DiskUsage;
pub(crate) use error::{
    CoordinatorError, MigrationError, RegionError, ShardFailure, TaskError, busy, engine_failed, flashback_error,
    log_failed,
};
pub(crate) use injected_bug::InjectedBug;
pub(crate) use key_ranges::KeyRanges;
pub(crate) use links::{Links, RemoteShard, Session};
pub(crate) use load::{ActiveRegions, CoreLoad, Load, LoadCounter, LoadSplitConfig, PeerLoad};
pub(crate) use log_latency::LogWrites;
pub(crate) use metrics::{ShardMetrics, add};
pub(crate) use operator::{Operator, SplitOperator};
pub(crate) use peer_registry::{PeerRegistry, Presence};
pub(crate) use promises::{Promise, PromiseRecord};
pub(crate) use range_index::RangeIndex;
pub(crate) use ready::{CommittedEntries, Fetch, ReadyBatch, Unlogged};
pub(crate) use records::{
    AHEAD_OF_LOG_KEY, ApplyHashRecord, ApplyingRecord, MergeRecord, PeerExtra, PeerRecord, RemovalRecord,
    SHARD_STATE_KEY, ShardState, SplitRecord, TAIL_BYTES_MAX, apply_state, decode_entries, hard_state_from_record,
    log_entry, peer_extra_key, put_event, region_of,
};
pub(crate) use removed_stores::RemovedStores;
pub(crate) use report::{PeerView, RegionDescription, RegionHash, RegionReport, ResolvedTimestamps, ShardDescription};
pub(crate) use resources::NodeResources;
pub(crate) use tombstone::{Tombstone, Tombstones, merge_tombstones, merged_away};
