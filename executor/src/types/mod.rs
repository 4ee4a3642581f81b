//! Plain types that every layer of the crate uses.

pub(crate) mod budget;
mod buf;
mod config;
pub(crate) mod fault;
pub(crate) mod future;
pub(crate) mod log;
pub(crate) mod metrics;
pub(crate) mod spare;

pub use buf::{ALIGNMENT, AlignedBuf};
pub use config::{Class, CoresConfig, Io, IoChoice, IoKind, UnknownIo};
pub use fault::LogFault;
pub use future::LocalFuture;
pub use log::{FillRate, LogSync};
pub use metrics::CoreMetrics;
