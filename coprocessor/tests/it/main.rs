//! Tests of whole requests, through `Task`, in one binary so that they are linked once.

mod analyze;
mod bad_plans;
mod encodings;
mod executors;
mod gb18030;
mod integer_sums;
mod later_plans;
mod lookups;
mod signatures;
mod steps;
mod support;
