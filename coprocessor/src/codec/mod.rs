//! TiDB's encodings of values, rows, index entries and results.

pub(crate) mod chunk;
pub(crate) mod datum;
pub(crate) mod index;
pub(crate) mod key;
pub(crate) mod row;
