//! The tests that run in the simulator, in one binary so that they are compiled and linked once.

mod backups;
mod comparison;
mod force_lock;
mod health;
mod import_quorum;
mod many_cores;
mod mirror;
mod mixed;
mod odd_replicas;
mod pd_cancellation;
mod pd_heartbeats;
mod repair;
mod simulator;
mod stale_peers;
mod startup;
mod throttling;
