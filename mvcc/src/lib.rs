//! Transactions and raw key-value semantics over a read view: pure, synchronous, without a clock.

pub mod backup;
mod cf;
mod encoded_pairs;
mod gc_metadata;
mod modify;
pub mod raw;
mod step;
pub mod txn;
mod view;

pub use cf::Cf;
pub use encoded_pairs::EncodedPairs;
pub use gc_metadata::{GarbageForecast, GarbageSpan, Horizon};
pub use modify::Modify;
pub use step::Cursors;
pub use view::{Cursor, ReadError, ReadView};
