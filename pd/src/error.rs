//! Why a member fails to start or stops.

use crate::storage::JournalError;
use pd_client::{FactConflict, Inheritance};
use pd_core::raft::{NodeError, PersistentStateError};
use pd_core::state::LoadError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The reason a PD member fails to start or stops running.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum PdError {
    #[error("failed to open the data directory {path}")]
    DataDir { path: PathBuf, source: io::Error },
    #[error("failed to read or write the journal")]
    Journal(#[from] JournalError),
    #[error("the state in the journal is invalid")]
    State(#[from] LoadError),
    #[error("the Raft log in the journal is invalid")]
    PersistentState(#[from] PersistentStateError),
    #[error("the member's Raft state machine failed")]
    Node(#[from] NodeError),
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error("cannot join the group: {0}")]
    Join(proto::rpc::Status),
    #[error(transparent)]
    Conflict(#[from] FactConflict),
    /// [`PdServer::start`](crate::PdServer::start) handles this by starting again.
    #[error("the member must inherit the cluster facts")]
    Inherits(Box<Inheritance>),
    #[error("failed to inherit the cluster's security.authorization")]
    Authorization(#[source] net::TlsError),
    /// The member was removed while running.
    #[error("this member was removed from its group and has stopped serving")]
    Removed,
    #[error("failed to listen on {addr}")]
    Listen { addr: SocketAddr, source: io::Error },
    /// The advertised URL has an empty or unspecified host.
    #[error("clients cannot connect to {0}; set --advertise-url or --advertise-client-urls")]
    Advertise(String),
}

/// The reason a member cannot start in the configured group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum GroupError {
    #[error("the initial cluster has no member named {0}; check --name and --initial-cluster")]
    NotAMember(String),
    #[error("the initial cluster names {0} twice")]
    DuplicateName(String),
    /// There are too many initial members.
    #[error("the initial cluster may have at most {max} members, not {0}", max = pd_core::raft::MEMBERS_MAX)]
    Size(usize),
    #[error("this member was removed from its group; to rejoin, start it with an empty data directory and --join")]
    Removed,
    #[error(
        "this member has lost its data: its data directory is empty but the group is already bootstrapped; remove it from the group, then start it with --join"
    )]
    LostData,
    #[error("the data directory belongs to a group of {stored}, not of {given}")]
    OtherGroup { stored: String, given: String },
    #[error(
        "another member has replaced this member's group with --force-new-cluster; start this one with an empty data directory and --join"
    )]
    Superseded,
    #[error(
        "--force-new-cluster needs the data directory of a surviving member, but this one holds no cluster; without a survivor, use `basalt ctl recover-pd`"
    )]
    NothingToForce,
    #[error(
        "--force-new-cluster would split a working group: enough members are running for a quorum; remove the flag"
    )]
    HasQuorum,
    #[error(
        "--force-new-cluster is left from an earlier recovery, or names another group; remove it or, if this group has lost its quorum, pass --force-new-cluster={0}"
    )]
    ForceUnconfirmed(u64),
}
