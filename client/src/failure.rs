//! Classifies failures by whether a retry can help.

use std::time::Duration;

use pd_client::PdClientError;
use proto::errorpb;
use proto::rpc::{Code, Status};

/// Why an action has failed for good.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum Error {
    #[error("failed to {action}: {cause}")]
    Refused { action: &'static str, cause: String },
    #[error("failed to {action}: no progress for {}s: {cause}", .waited.as_secs())]
    Stalled { action: &'static str, waited: Duration, cause: String },
}

/// The outcome of one attempt.
pub type Attempt<T> = Result<T, Failure>;

/// Why an attempt failed, by whether another one can help.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// The cluster is changing, busy or partly down.
    Transient(String),
    /// The response has only a text, such as that of a storage error.
    Unknown(String),
    /// The request is invalid or not allowed.
    Permanent(String),
}

impl Failure {
    /// Names the store in the cause.
    pub fn at(mut self, store: u64) -> Failure {
        let (Failure::Transient(cause) | Failure::Unknown(cause) | Failure::Permanent(cause)) = &mut self;
        *cause = format!("store {store} failed: {cause}");
        self
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        match status.code {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted => {
                Failure::Transient(status.to_string())
            }
            Code::Unimplemented => Failure::Permanent(format!("{status}; upgrade the server")),
            Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
                Failure::Permanent(status.to_string())
            }
            _ => Failure::Unknown(status.to_string()),
        }
    }
}

impl From<errorpb::Error> for Failure {
    fn from(mut error: errorpb::Error) -> Failure {
        let message = std::mem::take(&mut error.message);
        if message.starts_with("permission denied") {
            return Failure::Permanent(message);
        }
        let is_unknown = error == errorpb::Error::default() || error.disk_full.is_some();
        if is_unknown { Failure::Unknown(message) } else { Failure::Transient(message) }
    }
}

impl From<PdClientError> for Failure {
    fn from(error: PdClientError) -> Failure {
        match error {
            PdClientError::Call(status) => status.into(),
            PdClientError::NoLeader(_)
            | PdClientError::Busy
            | PdClientError::Refused { kind: proto::pdpb::ErrorType::NotBootstrapped, .. } => {
                Failure::Transient(error.to_string())
            }
            _ => Failure::Permanent(error.to_string()),
        }
    }
}

/// Fails if a response has a region error.
pub fn check(error: Option<errorpb::Error>) -> Attempt<()> {
    error.map_or(Ok(()), |error| Err(error.into()))
}
