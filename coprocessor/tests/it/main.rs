//! Tests of whole requests, through `Task`, in one binary so that they are linked once.

mod analyze;
mod bad_plans;
mod encodings;
mod executors;
mod signatures;
mod steps;
mod support;
