//! The errors of the PD client.

use proto::pdpb::ErrorType;
use proto::rpc::Status;

/// Why a call to the placement driver failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PdClientError {
    /// The placement driver refuses; repeating does not help.
    #[error("the placement driver answers {kind:?}: {message}")]
    Refused {
        /// What kind of refusal.
        kind: ErrorType,
        /// Its text.
        message: String,
    },
    /// The call did not get through.
    #[error("the placement driver cannot be asked: {0}")]
    Call(#[from] Status),
    /// No member that leads could be found.
    #[error("no placement driver leads among {}", .0.join(", "))]
    NoLeader(Vec<String>),
    /// The members are of another cluster than the one that this client belongs to.
    #[error("the placement driver at {address} belongs to cluster {theirs}, not to {ours}")]
    OtherCluster {
        /// Who answered.
        address: String,
        /// Its cluster.
        theirs: u64,
        /// Ours.
        ours: u64,
    },
    /// Too many callers wait for timestamps.
    #[error("too many callers wait for timestamps")]
    Busy,
}
