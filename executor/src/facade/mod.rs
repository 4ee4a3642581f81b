pub mod fs;
pub(crate) mod logfile;
pub mod net;
pub(crate) mod task;
pub(crate) mod time;
