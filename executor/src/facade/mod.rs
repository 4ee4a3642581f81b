//! The functions and types that other crates call. Only this layer chooses among the backends.

pub(crate) mod blocking;
pub(crate) mod current;
pub(crate) mod dns;
pub mod fs;
pub(crate) mod launch;
pub(crate) mod logfile;
pub mod net;
pub(crate) mod page_cache;
pub(crate) mod pool_drop;
pub(crate) mod shutdown;
pub(crate) mod task;
pub(crate) mod time;
