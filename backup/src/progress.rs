//! How a running command reports to its user.

/// What a stage counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Unit {
    Bytes,
    Regions,
    Flushes,
}

/// Receives the progress of a backup, a restore or a verification.
pub trait Progress {
    /// Ends the previous stage, and starts one of about `total` units.
    fn start(&self, stage: &'static str, total: u64, unit: Unit);

    /// Counts finished units of the current stage.
    fn advance(&self, units: u64);

    /// Reports something that the user should know, but that does not stop the command.
    fn note(&self, message: &str);
}
