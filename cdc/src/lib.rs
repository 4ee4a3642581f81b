//! Turns a region's stored versions and applied writes into the rows of a change feed. Pure, like `mvcc`.
//!
//! An [`IncrementalScan`] reads what a snapshot has above a checkpoint, and a [`Capture`] follows the writes after that
//! snapshot. Both work in bounded steps, on views that may wait for the disk. See docs/internals/cdc.md.

mod capture;
mod locks;
mod rows;
mod scan;

pub use capture::{Capture, last_puts};
pub use rows::{Rows, Selection};
pub use scan::IncrementalScan;
