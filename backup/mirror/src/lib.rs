//! The client side of `basalt mirror`, which keeps a second cluster current and switches between the two.
//!
//! ```text
//!   commands/   start, switch, promote, rewind, stop, verify: short steps over the records in the two PDs
//!               copy: raw keys of API V1, without a mirror
//!   run/        the process that follows the primary, copies, reconciles, and publishes the frontier
//!   rows/       reading and writing rows, on Basalt and on TiKV
//!   pd_state/   keyspaces, safe points, TiDB's rules and resource groups
//!   tidb        the keys and values in which TiDB keeps its DDL jobs
//!   side/       one cluster: its record, its regions, its GC
//!   pair        what two records mean together
//! ```
//!
//! No command has local state, and each may die at any await. docs/internals/mirror.md has the design.
//!
//! The commands return boxed futures. An `async fn` would be compiled in its caller's crate, and the command line is built
//! with less optimization.

mod commands;
mod error;
mod keys;
mod options;
mod pair;
mod pd_state;
mod roles;
mod rows;
mod run;
mod side;
mod tidb;

pub use commands::{
    Comparison, Copied, CopyMode, Difference, Lost, Promotion, RawDifference, RawMismatch, Saver, SwitchOptions,
    Switched, VerifyOptions, copy, export, fence_former, promote, rewind, start, stop, switch, verify,
};
pub use error::{Error, Result};
pub use options::Options;
pub use pair::{Pair, State};
pub use roles::Rewound;
pub use run::run;
pub use side::Side;

/// A running command.
pub type Command<'a, T> = futures_util::future::LocalBoxFuture<'a, Result<T>>;
