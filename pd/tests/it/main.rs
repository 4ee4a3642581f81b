//! The integration tests of `pd`, in one binary so that they are linked once.

mod api;
mod common;
mod members;
mod simulated;
