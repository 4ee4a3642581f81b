//! Transactions and raw key-value semantics over a read view: pure, synchronous, without a clock.

mod cf;
mod gc_metadata;
mod modify;
mod pair_arena;
pub mod raw;
pub mod txn;
mod view;

pub use cf::Cf;
pub use gc_metadata::{GarbageForecast, GarbageSpan, Horizon};
pub use modify::Modify;
pub use view::{Cursor, ReadError, ReadView};
