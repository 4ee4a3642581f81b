//! RawKV over a read view: encodings, resumable reads, checksums and GC.
//!
//! Raw keys are not transactional. Each has one value, with an optional TTL. A cluster uses one of three formats, fixed
//! at its first start: see [`RawMode`].

mod checksum;
mod codec;
mod gc;
mod read;

pub use crate::step::Step;
pub use checksum::Checksum;
pub use codec::{RawMode, RawValue, ValueError};
pub use gc::RawSweep;
pub use read::{RawRange, RawReader, ScanOptions, ScanState, batch_ranges, get};
