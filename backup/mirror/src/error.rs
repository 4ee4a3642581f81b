//! Why a command fails.

/// The result of a step.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a command has failed. Every command may be repeated after any of these.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to a cluster has failed.
    #[error("cluster {pd}: {cause}")]
    Cluster {
        /// The addresses of its PD.
        pd: String,
        /// What has failed.
        cause: String,
    },
    /// The command does not apply to these clusters as they are. The text names the remedy.
    #[error("{0}")]
    Refused(String),
    /// Another process has changed a record first.
    #[error("another mirror command has changed a role meanwhile; see `basalt mirror status`")]
    Superseded,
}
