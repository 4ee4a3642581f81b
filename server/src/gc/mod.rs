//! The node's part in MVCC GC: following the safe point, and advancing it in clusters without TiDB.

pub(crate) mod safe_point;
pub(crate) mod switch;
pub(crate) mod worker;
