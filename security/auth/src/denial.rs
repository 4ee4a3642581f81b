//! Why a call is denied.

use crate::Roles;

/// The reason for a denial. It holds no key or value, so that it can be logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum Denial {
    /// Unlike the others, this one passes: the client should retry.
    #[error("the server has not loaded the policy from PD yet")]
    NoPolicy,
    #[error("the policy has no such user; add it with `basalt ctl auth user add`")]
    UnknownUser,
    #[error("the call has no authorization rule")]
    NoRule,
    #[error("the call needs the role {0}")]
    Role(Roles),
    #[error("the user has no read grant for all of the keys")]
    Read,
    #[error("the user has no readwrite grant for all of the keys")]
    Write,
    #[error("a column family other than the default one needs a grant for all keys")]
    ColumnFamily,
    #[error("the user's roles do not cover these keys of PD's etcd")]
    Etcd,
    /// This one holds in every mode, because the facts outlast the mode that only logs.
    #[error("only the role admin may change the cluster facts")]
    Facts,
    #[error("the user has no grant in the keyspace, or none that allows writes")]
    Keyspace,
    #[error("PD has not allocated the request's timestamp; take timestamps from PD, not from a clock")]
    Timestamp,
    #[error("the transaction is still running, and the user has no readwrite grant for its keys")]
    RunningTransaction,
    #[error("the request is malformed")]
    Malformed,
}

impl Denial {
    /// The values of the metrics' label `reason`.
    pub const KINDS: [&str; 6] = ["no_policy", "user", "role", "keys", "timestamp", "other"];

    /// Returns the index of this denial in [`Denial::KINDS`].
    pub fn kind(self) -> usize {
        match self {
            Denial::NoPolicy => 0,
            Denial::UnknownUser => 1,
            Denial::Role(_) | Denial::Facts => 2,
            Denial::Read
            | Denial::Write
            | Denial::ColumnFamily
            | Denial::Etcd
            | Denial::Keyspace
            | Denial::RunningTransaction => 3,
            Denial::Timestamp => 4,
            Denial::NoRule | Denial::Malformed => 5,
        }
    }

    /// Returns this denial unless `is_allowed`.
    pub fn unless(self, is_allowed: bool) -> Result<(), Denial> {
        if is_allowed { Ok(()) } else { Err(self) }
    }
}
