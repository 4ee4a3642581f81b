//! The integration tests of `pd`, in one binary so that they are linked once.

mod api;
mod common;
mod gc_model;
mod load_model;
mod members;
mod raft_model;
mod schedule_model;
mod scripts;
mod simulated;
