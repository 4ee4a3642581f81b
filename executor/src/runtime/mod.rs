//! Core start-up, shutdown and state. The facade uses `context`, `registry` and `watchdog`; `run` uses the facade.

pub(crate) mod context;
pub(crate) mod registry;
pub(crate) mod run;
pub(crate) mod watchdog;
