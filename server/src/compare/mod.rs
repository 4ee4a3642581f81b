//! The comparison of the replicas' stored data, and the rebuilding of a replica that differs.
//!
//! `patrol` decides which region is next. `comparer` calls the `service` of each replica's node, and records the result
//! in PD. `review` follows a recorded difference through splits, merges and conf changes. `verdicts` makes the
//! shards obey the records. `prefer` and `rebuild` carry out an administrator's decisions.

mod comparer;
mod patrol;
mod prefer;
mod rebuild;
mod review;
pub(crate) mod service;
pub(crate) mod verdicts;

pub use comparer::{CompareError, Compared, Comparer, differences_found};
pub(crate) use patrol::run;
pub use prefer::PreferError;
pub use rebuild::{RebuildError, Rebuilt};
