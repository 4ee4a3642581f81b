//! The integration tests of `shard`, in one binary so that they are compiled and linked once.

mod engine_corruption;
mod engine_differential;
mod engine_rocks;
mod engine_twin;
mod log_crash;
mod log_damage;
mod log_files;
mod log_malformed;
mod log_model;
mod log_size;
mod log_support;
mod shard_lives;
mod spread_scripts;
