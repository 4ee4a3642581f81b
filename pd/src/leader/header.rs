//! Maps errors to the response header types that PD's clients expect.

use pd_core::state::{BootstrapError, ClusterError, KeyspaceError};
use proto::pdpb::ErrorType;

/// An error that is reported in a response header.
pub(crate) trait HeaderError: std::fmt::Display {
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
