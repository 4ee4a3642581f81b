//! The generator's clients: sans-I/O protocols, the connection that drives them, and a TiKV client.

pub(crate) mod connection;
mod deframe;
mod frames;
pub(crate) mod http2;
pub(crate) mod redis;
pub(crate) mod tikv;
