//! Why a range or a whole request failed, and how a response reports it.

use engine::EngineError;
use mvcc::ReadError;
use proto::backup::error::Detail;
use proto::backup::{self as pb, ClusterIdError};
use proto::errorpb;
use proto::kvrpcpb::{KeyError, LockInfo};
use proto::rpc::Status;
use shard::RegionError;

use crate::types::errors::region_error;
use crate::types::response::CommandError;

#[derive(derive_more::Display)]
pub(super) enum BackupError {
    /// The client asks for the range again.
    #[display("{}", _0.message)]
    Region(Box<errorpb::Error>),
    /// The client resolves these locks, and asks for the range again.
    #[display("a key is locked")]
    Locked(Vec<LockInfo>),
    /// The request is meant for another cluster.
    #[display("the request is for cluster {}, but this store belongs to cluster {}", _0.request, _0.current)]
    WrongCluster(ClusterIdError),
    /// The request is invalid, or its data cannot be read or stored.
    Failed(String),
    /// A read hit a corrupt SST.
    Corrupt(String),
    /// The call has ended.
    Disconnected(Status),
}

impl BackupError {
    /// Returns whether the error concerns one range only, and the client can get that range by asking again.
    pub(super) fn is_retryable(&self) -> bool {
        matches!(self, BackupError::Region(_) | BackupError::Locked(_))
    }

    /// Returns the errors to send, each in a response of its own.
    pub(super) fn into_errors(self) -> Vec<pb::Error> {
        let msg = self.to_string();
        let locked = |lock| Some(Detail::KvError(KeyError { locked: Some(lock), ..Default::default() }));
        let details = match self {
            BackupError::Region(error) => vec![Some(Detail::RegionError(*error))],
            BackupError::Locked(locks) => locks.into_iter().map(locked).collect(),
            BackupError::WrongCluster(ids) => vec![Some(Detail::ClusterIdError(ids))],
            BackupError::Failed(_) | BackupError::Corrupt(_) | BackupError::Disconnected(_) => vec![None],
        };
        details.into_iter().map(|detail| pb::Error { msg: msg.clone(), detail }).collect()
    }
}

impl From<RegionError> for BackupError {
    fn from(error: RegionError) -> BackupError {
        BackupError::Region(Box::new(region_error(error)))
    }
}

impl From<CommandError> for BackupError {
    fn from(error: CommandError) -> BackupError {
        match error {
            CommandError::Region(error) => error.into(),
            CommandError::Relayed(error) => BackupError::Region(error),
            CommandError::Key(error) => match error.locked {
                Some(lock) => BackupError::Locked(vec![lock]),
                None => BackupError::Failed(format!("failed to check the locks: {error:?}")),
            },
            CommandError::Corrupt(message) => BackupError::Corrupt(message),
            CommandError::Request(message) | CommandError::Read(message) => BackupError::Failed(message),
        }
    }
}

impl From<ReadError> for BackupError {
    fn from(error: ReadError) -> BackupError {
        CommandError::from(error).into()
    }
}

impl From<EngineError> for BackupError {
    fn from(error: EngineError) -> BackupError {
        BackupError::Failed(format!("failed to build an SST: {error}"))
    }
}

impl From<external_storage::Error> for BackupError {
    fn from(error: external_storage::Error) -> BackupError {
        BackupError::Failed(error.to_string())
    }
}
