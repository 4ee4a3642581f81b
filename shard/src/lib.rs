//! Shards and the cores that host them. A shard is one RocksDB instance, one Raft log and the peers in them.
//!
//! [`open`] recovers a shard, and [`Opened::start`] starts its Raft loop. [`Shard`] is the handle for reads and
//! proposals. Other operations are functions over that handle, in the public modules.
//!
//! ARCHITECTURE.md lists the modules in the order in which they may import each other.

/// Implements `From` for each variant of `$outer` that wraps a nested enum.
macro_rules! from_nested {
    ($outer:ident: $($variant:ident($inner:ty)),+) => {$(
        impl From<$inner> for $outer {
            fn from(inner: $inner) -> $outer {
                $outer::$variant(inner)
            }
        }
    )+};
}

pub mod admin;
mod apply;
mod beacon;
pub mod consistency;
mod context;
mod driver;
pub mod gc;
pub mod import;
pub mod lifecycle;
pub mod locks;
pub mod maintenance;
pub mod migration;
mod peer;
pub mod raft;
pub mod read;
mod router;
mod shared;
pub mod snapshot;
pub mod staging;
mod state;
pub mod status;
mod types;
pub mod unsafe_recovery;

pub use admin::split::SplitError;
pub use consistency::inspect::{StoredPair, StoredPeer, live_data, stored_data, stored_peers};
pub use context::{EventHandler, ShardContext, ShardEvent, Transport};
pub use driver::events::core_environment;
pub use driver::log_repair::{CorruptRegion, CorruptionReport, PeerSet, RepairContext, inspect_corruption};
pub use driver::offline::replay_offline;
pub use driver::raft_loop::close;
pub use driver::recovery::{Opened, open, open_or_rebuild};
pub use driver::replay::OpenError;
pub use driver::retire::retire_shard;
pub use driver::settings::change_settings;
pub use lifecycle::lost_log::admit_for_uninitialized;
pub use lifecycle::uninitialized::UninitializedPeers;
pub use peer::checks::{RegionStatus, check_store};
pub use peer::messages::merged_response;
pub use peer::proposal::{Retry, WriteResponse};
pub use peer::report::hex;
pub use peer::stats::Measured;
pub use router::control::{
    Control, CoordinatorMessage, CoreCall, GapStep, MigrationMessage, MigrationReply, ShardMessage, SnapshotMessage,
    SnapshotReply, TxnMessage,
};
pub use router::core::{CoreHost, NodeShared, Overloaded, core_of, push_raft};
pub use router::message::{
    CoreMessage, RemoteRequest, RemoteResponse, Reply, ReplyReceiver, RequestTimes, Route, reply,
};
pub use router::raft_client::{CLUSTER_ID_KEY, Lookup, RaftClient, TO_STORE_ID_KEY};
pub use router::region_map::{Claim, MigrationTicket, Placement, RegionMap, SnapshotRefusal};
pub use router::relay::{ConnectionOwners, Relay};
pub use router::write_permits::{WritePermit, WritePermits};
pub use shared::destroyed_ranges::{DestroyedRange, DestroyedRanges};
pub use shared::disk_usage::{DiskGauge, DiskUsage};
pub use shared::gap_switch::GapSwitch;
pub use shared::log_loss::LogLoss;
pub use shared::mirror_gate::{Access, Hole, MirrorGate, MirrorView, ReadRefusal, WriteIntent};
pub use shared::region_directory::{RegionDirectory, RegionRanges};
pub use shared::removed_stores::RemovedStores;
pub use shared::resources::{NodeResources, StorageGauge};
pub use shared::version_gate::VersionGate;
pub use state::input::UninitializedVote;
pub use state::latches::{LATCHES_PER_SLICE, LatchGuard, LatchSet, Latches};
pub use state::plan_registry::RangeChange;
pub use state::propose::{WriteOptions, fits_one_entry, is_large_write, start_write};
pub use state::range_plan::RangePlan;
pub use state::read_cache::RegionRead;
pub use state::row_cache::{KeyKind, Row};
pub use state::shard::{Environment, Shard};
pub use state::taps::AppliedWrite;
pub use state::write::PendingWrite;
pub use types::compare_config::CompareConfig;
pub use types::config::{
    ApiMode, GcConfig, MaintenanceConfig, MessageFaults, PendingLimits, PessimisticConfig, RoundConfig, ShardConfig,
    SnapshotConfig, TestConfig,
};
pub use types::error::{CoordinatorError, MigrationError, RegionError, ShardFailure, TaskError};
pub use types::injected_bug::InjectedBug;
pub use types::key_limit::KeyLimit;
pub use types::load::{CoreLoad, Load, LoadSplitConfig, PeerLoad};
pub use types::metrics::ShardMetrics;
pub use types::operator::{Operator, SplitOperator};
pub use types::origin::Origin;
pub use types::outgoing::{Outgoing, RaftMessages, decode_frame};
pub use types::range_cache_config::RangeCacheConfig;
pub use types::range_deletes::range_deletes_after;
pub use types::records::{
    ApplyHashRecord, ApplyingRecord, HorizonPart, MergeRecord, PeerExtra, PeerRecord, RemovalRecord, SHARD_STATE_KEY,
    ShardState, SplitRecord,
};
pub use types::report::{PeerView, RegionDescription, RegionReport, ResolvedTimestamps, ShardDescription};
pub use types::tombstone::{Merged, Tombstone, Tombstones, merge_tombstones};
