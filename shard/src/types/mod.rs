//! Plain data that every other module uses: configuration, errors, records and metrics.

pub(crate) mod compare_config;
pub(crate) mod config;
pub(crate) mod error;
pub(crate) mod follower_limits;
pub(crate) mod injected_bug;
pub(crate) mod key_limit;
pub(crate) mod load;
pub(crate) mod metrics;
pub(crate) mod operator;
pub(crate) mod origin;
pub(crate) mod outgoing;
pub(crate) mod range_cache_config;
pub(crate) mod range_deletes;
pub(crate) mod range_index;
pub(crate) mod ready;
pub(crate) mod records;
pub(crate) mod report;
pub(crate) mod tombstone;

pub(crate) use config::{
    ApiMode, MaintenanceConfig, MessageFaults, PendingLimits, PessimisticConfig, RoundConfig, ShardConfig,
};
pub(crate) use error::{
    CoordinatorError, MigrationError, RegionError, ShardFailure, TaskError, busy, engine_failed, flashback_error,
    log_failed,
};
pub(crate) use injected_bug::InjectedBug;
pub(crate) use load::{ActiveRegions, CoreLoad, Load, LoadCounter, LoadSplitConfig, PeerLoad};
pub(crate) use metrics::{ShardMetrics, add};
pub(crate) use operator::{Operator, SplitOperator};
pub(crate) use origin::Origin;
pub(crate) use outgoing::{Outgoing, encode_frame, is_append};
pub(crate) use range_cache_config::RangeCacheConfig;
pub(crate) use range_index::RangeIndex;
pub(crate) use ready::{CommittedEntries, Fetch, ReadyBatch, Unlogged, Unwritten};
pub(crate) use records::{
    AHEAD_OF_LOG_KEY, ApplyHashRecord, ApplyingRecord, MergeRecord, PeerExtra, PeerRecord, RemovalRecord,
    SHARD_STATE_KEY, ShardState, SplitRecord, TAIL_BYTES_MAX, apply_state, copy_key, decode_entries,
    hard_state_from_record, peer_extra_key, put_event, region_of,
};
pub(crate) use report::{PeerView, RegionDescription, RegionReport, ResolvedTimestamps, ShardDescription};
pub(crate) use tombstone::{Tombstone, Tombstones, merge_tombstones, merged_away};
