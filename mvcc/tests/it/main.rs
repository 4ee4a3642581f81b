//! Integration tests of `mvcc`, in one binary so that they are linked once.

mod backup;
mod inline_values;
mod range_scan;
mod raw_model;
mod raw_reads;
mod raw_support;
mod runs;
mod scan_cost;
mod shared_locks;
mod txn_codec;
mod txn_gc;
mod txn_model;
mod txn_reads;
mod txn_scripts;
mod txn_support;
