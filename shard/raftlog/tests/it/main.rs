//! The integration tests of `raftlog`, in one binary so that they are compiled and linked once.

mod corruption;
mod crash;
mod encrypted;
mod files;
mod malformed;
mod model;
mod size;
mod support;
