//! How the generator speaks: protocols that do no I/O by themselves, the pump that carries their bytes, and a client of
//! clusters that speak TiKV's protocol.

pub(crate) mod connection;
mod deframe;
mod frames;
pub(crate) mod http2;
pub(crate) mod redis;
pub(crate) mod tikv;
