//! The node's part in MVCC GC: following the safe point, resolving the locks below it, and advancing it in clusters
//! without TiDB.

mod clearing;
pub(crate) mod lock_scan;
mod review;
pub(crate) mod safe_point;
pub(crate) mod switch;
pub(crate) mod worker;
