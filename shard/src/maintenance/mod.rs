//! Background work on the engine: polling its statistics, size checks, compactions, the scrub and SST repairs.

pub(crate) mod compaction;
pub(crate) mod encryption;
pub(crate) mod engine_monitor;
pub(crate) mod gaps;
mod lock_index;
mod manual;
mod rebuild;
pub(crate) mod recompression;
pub(crate) mod repair;
pub(crate) mod scrub;

pub use manual::{CompactError, Compacted, compact};
pub use rebuild::rebuild;
pub use repair::start_repair;
