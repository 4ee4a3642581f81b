//! Maps errors to the response header types that PD's clients expect.

use super::LeaderState;
use pd_core::state::{BootstrapError, ClusterError, KeyspaceError};
use proto::pdpb::{ErrorType, ResponseHeader};

/// An error that is reported in a response header.
pub(super) trait HeaderError: std::fmt::Display {
    fn kind(&self) -> ErrorType;
}

impl HeaderError for ClusterError {
    fn kind(&self) -> ErrorType {
        match self {
            ClusterError::NotBootstrapped => ErrorType::NotBootstrapped,
            ClusterError::Tombstone => ErrorType::StoreTombstone,
            ClusterError::InvalidValue(_) => ErrorType::InvalidValue,
            ClusterError::StoreNotFound(_) | ClusterError::Refused(_) => ErrorType::Unknown,
        }
    }
}

impl HeaderError for BootstrapError {
    fn kind(&self) -> ErrorType {
        match self {
            BootstrapError::AlreadyBootstrapped => ErrorType::AlreadyBootstrapped,
            BootstrapError::Invalid(_) => ErrorType::Unknown,
        }
    }
}

impl HeaderError for KeyspaceError {
    fn kind(&self) -> ErrorType {
        match self {
            KeyspaceError::NotFound => ErrorType::EntryNotFound,
            KeyspaceError::Exists => ErrorType::DuplicatedEntry,
            _ => ErrorType::Unknown,
        }
    }
}

impl LeaderState {
    /// Returns a header that carries `error`.
    pub(super) fn header_of(&self, error: &impl HeaderError) -> Option<ResponseHeader> {
        self.error(error.kind(), error)
    }

    /// Splits a result into a header and a value. The value is the default on error.
    pub(super) fn split_result<T: Default>(&self, result: Result<T, impl HeaderError>) -> (Option<ResponseHeader>, T) {
        match result {
            Ok(value) => (self.header(), value),
            Err(error) => (self.header_of(&error), T::default()),
        }
    }
}
