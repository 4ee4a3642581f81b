//! The tests of `pd-client` that need no PD.

mod mirror_record;
