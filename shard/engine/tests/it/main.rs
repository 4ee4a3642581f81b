//! The integration tests of `engine`, in one binary so that they are compiled and linked once.

mod differential;
mod encrypted;
mod filters;
mod flush;
mod link;
mod lock_index;
mod memtable;
mod page_cache;
mod properties;
mod recompress;
mod rocks;
mod shared_snapshot;
mod sim;
mod sst_stream;
