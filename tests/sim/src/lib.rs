//! The deterministic cluster simulator. It depends on all server crates, and no crate depends on it.
//!
//! [`sim`] runs whole clusters in one thread under seeded faults and checks histories. [`client`] imitates client-go on
//! the executor. Tests against real processes are in a separate crate, `tests/wire`.

pub mod client;
pub mod sim;
