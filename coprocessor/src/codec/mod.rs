//! TiDB's encodings of values, rows, index entries and results.

pub(crate) mod datum;
