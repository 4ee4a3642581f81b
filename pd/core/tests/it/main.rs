//! The model and script tests of `pd-core`, in one binary so that they are linked once.

mod gc_model;
mod keyspace_removal;
mod load_model;
mod raft_model;
mod range_records;
mod schedule_model;
mod scripts;
mod standby_tso;
