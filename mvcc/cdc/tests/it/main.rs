//! The model tests of `cdc`, in one binary so that they are linked once.

mod history;
mod rewind;
mod scan;
mod visible;
