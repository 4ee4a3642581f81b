//! The integration tests of `encryption`, in one binary so that they are compiled and linked once.

mod files;
mod key_files;
