pub(crate) mod buf;
pub(crate) mod config;
pub(crate) mod fault;
pub(crate) mod metrics;
