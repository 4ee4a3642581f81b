//! The integration tests of `engine`, in one binary so that they are compiled and linked once.

mod differential;
mod rocks;
mod sim;
