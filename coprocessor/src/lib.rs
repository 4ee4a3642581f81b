//! TiDB's pushed-down computation: scans, filters, aggregates, statistics and checksums.
//!
//! The crate is pure. Its caller creates a [`Task`] for a request and runs it in steps over a read view.
//!
//! ```text
//!  ranges ─▶ visible pairs ─▶ batch ─▶ selection ─▶ aggregation ─▶ ... ─▶ chunks
//!            (mvcc)             ▲ columns are decoded on first use, for the rows that remain
//! ```
//!
//! | Module | Contents |
//! |---|---|
//! | [`types`] | MySQL's types, with their conversions and collations |
//! | [`mod@column`] | The values of one column for a batch of rows |
//! | `codec` | Datums, keys, rows, index values and chunks |
//! | `expr`, `functions` | Expression trees, and the tables of scalar functions |
//! | `executors`, `chain`, `lookup` | The executors, a list of them, and the step from index entries to their rows |
//! | `dag`, `page`, `parts` | A whole plan, the limits of its response, and the joining of a divided plan's results |
//! | `analyze`, `checksum` | The other two types of request |

mod analyze;
mod chain;
mod checksum;
mod codec;
pub mod column;
mod dag;
mod error;
mod executors;
mod expr;
mod functions;
mod handler;
mod interrupt;
mod lookup;
mod output;
mod page;
mod parts;
mod task;
pub mod types;

pub use codec::row::string_column;
pub use error::{Error, Result, code};
pub use functions::signatures;
pub use interrupt::{Interrupt, Observer};
pub use lookup::FoundRow;
pub use task::{ANALYZE, CHECKSUM, DAG, Task};
pub use types::context::{EvalContext, Flags};
