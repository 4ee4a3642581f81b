//! Turns a region's stored versions and applied writes into the rows of a change feed. Pure, like `mvcc`.
//!
//! An [`IncrementalScan`] reads what a snapshot has above a checkpoint, and a [`Capture`] follows the writes after that
//! snapshot. Both work in bounded steps, on views that may wait for the disk. See docs/internals/cdc.md.
//!
//! A mirror also reads the rows at one timestamp with a [`VisibleScan`], and takes writes back with a [`Rewind`].

mod capture;
mod locks;
mod lookups;
mod range_delete;
mod rewind;
mod rows;
mod scan;
mod visible;

pub use capture::{Capture, last_puts};
pub use range_delete::RangeDelete;
pub use rewind::Rewind;
pub use rows::{Extras, Rows, Selection};
pub use scan::{FindNewer, IncrementalScan};
pub use visible::{Page, Replacement, VisibleScan};
