//! Transactions and raw key-value semantics over a read view: pure, synchronous, without a clock.

mod cf;
mod chunks;
mod garbage;
mod modify;
pub mod raw;
pub mod txn;
mod view;

pub use cf::Cf;
pub use garbage::{GarbageForecast, GarbageSpan, Horizon};
pub use modify::Modify;
pub use view::{Cursor, ReadError, ReadView};
