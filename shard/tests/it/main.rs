//! The integration tests of `shard`, in one binary so that they are compiled and linked once.

mod engine_corruption;
mod single_node;
