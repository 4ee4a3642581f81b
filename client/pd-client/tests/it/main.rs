//! The tests of `pd-client` that need no PD.

mod facts;
mod mirror_record;
