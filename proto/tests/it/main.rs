//! The integration tests of `proto`, in one program so that they are linked once.

mod fields;
mod rpc;
mod schema;
mod shallow;
