//! TiDB's pushed-down computation: scans, filters, aggregates, statistics and checksums.
//!
//! The crate is pure. The caller reads the visible key-value pairs of a request's ranges and pushes them, in batches,
//! into a task, which builds the response.
//!
//! - [`types`]: MySQL's types, with their conversions and collations.
//! - [`mod@column`]: the values of one column for a batch of rows.
//! - `expr` and `functions`: expression trees, and the tables of scalar functions.

mod codec;
pub mod column;
mod context;
mod error;
mod expr;
mod functions;
pub mod types;

pub use context::{EvalContext, Flags};
pub use error::{Error, Result, code};
pub use functions::signatures;
