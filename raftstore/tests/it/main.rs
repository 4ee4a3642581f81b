//! The integration tests of `raftstore`, in one program so that they are linked once.

mod commands;
mod elections;
mod harness;
mod model;
mod scripts;
