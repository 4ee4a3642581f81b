//! The errors of the PD client.

use proto::pdpb::ErrorType;
use proto::rpc::Status;

/// Why a call to PD failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PdClientError {
    /// PD rejected the request. A retry does not help.
    #[error("PD rejected the request with {kind:?}: {message}")]
    Refused {
        /// The error type in the response header.
        kind: ErrorType,
        /// The error message in the response header.
        message: String,
    },
    /// The RPC failed.
    #[error("failed to call PD: {0}")]
    Call(#[from] Status),
    /// No leader was found at these addresses.
    #[error("found no PD leader among {}", .0.join(", "))]
    NoLeader(Vec<String>),
    /// The members belong to a different cluster than this client.
    #[error("PD at {address} belongs to cluster {theirs}, not to {ours}; check the PD endpoints")]
    OtherCluster {
        /// The address of the member that responded.
        address: String,
        /// The member's cluster id.
        theirs: u64,
        /// This client's cluster id.
        ours: u64,
    },
    /// Too many callers are waiting for timestamps.
    #[error("too many callers are waiting for timestamps")]
    Busy,
}
