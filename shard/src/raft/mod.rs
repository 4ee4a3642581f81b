//! Raft for the peers of a shard: messages, effects, log writes, flushes and leadership.

pub(crate) mod campaign;
mod delayed_apply;
pub(crate) mod effects;
pub(crate) mod entry_cache;
pub(crate) mod flush;
pub(crate) mod hibernation;
pub(crate) mod log_stall;
pub(crate) mod log_writer;
mod prefault;
pub(crate) mod sst_bounds;
pub(crate) mod step;
pub(crate) mod transfer_leader;

pub use entry_cache::{entry_cache_bytes, trim_entry_cache};
pub use log_stall::watch_log;
pub use transfer_leader::{
    evict_leaders, evict_leaders_for_pd, evict_leaders_for_space, evict_leaders_for_speed, transfer_leader,
};

pub(crate) use campaign::{activate_peer, retry_campaign};
pub(crate) use delayed_apply::ends_delay;
pub(crate) use effects::{collect_effects, notify_persisted, send_persisted_messages, start_fetches, step_fetched};
pub(crate) use flush::{AfterFlush, Flusher, final_flush, retry_on_no_space};
pub(crate) use hibernation::{queue_recovered, step_wake, tick_awake};
pub(crate) use log_stall::{observe_stalled, resign_leaders};
pub(crate) use log_writer::LogWriter;
pub(crate) use step::{step_propose, step_raft, tick_peer};
pub(crate) use transfer_leader::{step_down_source, step_reclaim, step_transfer};
