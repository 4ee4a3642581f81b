pub(crate) mod log_thread;
pub(crate) mod workers;
