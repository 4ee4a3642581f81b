//! The errors of the PD client.

use proto::pdpb::ErrorType;
use proto::rpc::Status;

/// Why a call to PD failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum PdClientError {
    /// PD rejected the request. A retry does not help.
    #[error("PD rejected the request with {kind:?}: {message}")]
    Refused { kind: ErrorType, message: String },
    #[error("failed to call PD: {0}")]
    Call(#[from] Status),
    #[error("found no PD leader among {}", .0.join(", "))]
    NoLeader(Vec<String>),
    #[error(
        "PD at {address} belongs to cluster {theirs}, not to {ours}; check the PD endpoints or, if PD has lost its data, run `basalt ctl recover-pd`"
    )]
    OtherCluster { address: String, theirs: u64, ours: u64 },
    #[error("too many callers are waiting for timestamps")]
    Busy,
}
