//! The tests that run in the simulator, in one binary so that they are compiled and linked once.

mod backups;
mod comparison;
mod pd_heartbeats;
mod simulator;
