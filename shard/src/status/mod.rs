//! Descriptions of a shard for PD, for core 0 and for the status page.

mod catch_up;
pub(crate) mod describe;
mod tikv_metrics;

pub use catch_up::{CatchUp, LEADER_SILENCE, check_catch_up};
pub use describe::{
    closed_regions, corrupt_files, describe, engine_stats, follower_sizes, hard_state, is_log_corrupt, peer_of,
    regions_to_report, report_of, take_load, write_pressure,
};
pub use tikv_metrics::TIKV_METRICS;
