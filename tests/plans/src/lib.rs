//! Coprocessor plans, table rows and an in-memory store, for tests. The encoders share no code with the coprocessor.

mod plan;
mod store;
mod table;

pub use plan::*;
pub use store::Store;
pub use table::*;
