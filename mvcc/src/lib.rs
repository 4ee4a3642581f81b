//! Transactions and raw key-value semantics over a read view: pure, synchronous, without a clock.
//!
//! A command never writes. It reads a [`ReadView`] and returns a plan of [`Modify`] changes, which the caller
//! replicates. It can therefore be run again: if the view reports [`ReadError::NotCached`], the caller repeats the
//! command where it may wait for the disk. [`txn`] is Percolator: a lock CF, a write CF of commit records, and long
//! values in the default CF.

pub mod backup;
mod cf;
mod encoded_pairs;
mod gc_metadata;
pub mod kinds;
mod modify;
pub mod raw;
pub mod run_loader;
pub mod runs;
mod step;
pub mod txn;
mod view;

pub use cf::Cf;
pub use encoded_pairs::EncodedPairs;
pub use gc_metadata::{GarbageForecast, GarbageSpan, Horizon};
pub use modify::Modify;
pub use step::Cursors;
pub use view::{Cursor, ReadError, ReadView};
