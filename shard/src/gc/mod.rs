//! Garbage collection of old versions. A sweep is one scan of a region that deletes its garbage.

pub(crate) mod due;
mod estimate;
mod patrol;
mod range_deletes;
pub(crate) mod safe_point;
mod sweep;
pub(crate) mod worker;

pub use due::record_scan;
pub use safe_point::{raise_safe_point, safe_point, set_cleared_points};
