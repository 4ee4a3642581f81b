pub(crate) mod context;
pub(crate) mod run;
pub(crate) mod watchdog;
