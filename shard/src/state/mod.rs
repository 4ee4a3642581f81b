//! The [`Shard`] handle, and the state that requests and background tasks share with the Raft loop.
//!
//! All of them run on one core, so the state needs no locks. Any await lets the others run: after it, a peer may have
//! split, moved or been replaced. Look it up again, or hold a `RangePlan`, which such a change makes void.

pub(crate) mod bulk_lane;
pub(crate) mod check_lists;
pub(crate) mod corrupt_files;
pub(crate) mod flow_control;
pub(crate) mod full_stores;
pub(crate) mod gc_queue;
pub(crate) mod inbox;
pub(crate) mod incoming_ranges;
pub(crate) mod input;
pub(crate) mod latches;
pub(crate) mod load_tracker;
pub(crate) mod peer_table;
pub(crate) mod plan_registry;
pub(crate) mod propose;
pub(crate) mod range_cache;
pub(crate) mod range_plan;
pub(crate) mod read_cache;
pub(crate) mod recent_reads;
pub(crate) mod region_watch;
pub(crate) mod row_cache;
pub(crate) mod row_table;
pub(crate) mod run_state;
pub(crate) mod shard;
pub(crate) mod stall_detector;
pub(crate) mod taps;
pub(crate) mod wakeups;
pub(crate) mod write;
pub(crate) mod write_times;

pub(crate) use check_lists::{Check, check_peers, check_peers_in_slices};
pub(crate) use corrupt_files::{CorruptFile, EngineRange};
pub(crate) use inbox::has_type;
pub(crate) use input::{
    Departure, EngineInput, EventReply, ImportId, Input, LifecycleInput, MergeInput, MigrationInput, PeerInput,
    Rebuild, StatsInput, UninitializedVote,
};
pub(crate) use latches::Latches;
pub(crate) use load_tracker::{HotRegion, RoundLoad, Sample};
pub(crate) use peer_table::{PeerTable, Peers, PeersMut};
pub(crate) use plan_registry::{Purpose, RangeChange, RunningChange};
pub(crate) use range_plan::{PlanSnapshot, RangePlan};
pub(crate) use read_cache::RegionRead;
pub(crate) use run_state::{Background, RunState};
pub(crate) use shard::{Environment, Shard, WRITE_PAUSE_MAX};
pub(crate) use wakeups::{keep_awake, request_wake, wake, wake_briefly};
pub(crate) use write::{split_into_entries, write_cost};
