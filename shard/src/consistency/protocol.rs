//! The gRPC service through which replicas are compared and rebuilt. Releases up to 0.2.0 respond with UNIMPLEMENTED.
//!
//! ```text
//!  Open on all ─┬─ equal indexes ───────────────────────┬▶ Hash on all, until done ─▶ Close on all
//!               └▶ Barrier on the leader ─▶ Open on all ┘
//! ```
//!
//! All methods are unary, take a [`ReplicaRequest`] and return a [`ReplicaResponse`]. A change of the hash function or
//! of its exclusions needs a new service name, because nodes of different releases must not compare their hashes.

use proto::{kvrpcpb, metapb};

use crate::types::KeyRanges;

/// The name of the service.
pub const SERVICE: &str = "basalt.Replica";

/// A method of [`SERVICE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Starts a session, and pins the data of an idle peer. With an index, waits for the session's barrier instead.
    Open,
    /// Has the leader propose an entry at which all peers pin their data.
    Barrier,
    /// Hashes the pinned data for about a second.
    Hash,
    /// Ends a session.
    Close,
    /// Replaces the peer's data with a Raft snapshot from one of the sources.
    Rebuild,
    /// Has the node read the verdicts from PD now. Releases up to 0.3.0 lack it.
    Reload,
}

impl Method {
    /// Returns the method with this name.
    pub fn named(name: &str) -> Option<Method> {
        let all = [Method::Open, Method::Barrier, Method::Hash, Method::Close, Method::Rebuild, Method::Reload];
        all.into_iter().find(|method| method.path().rsplit('/').next() == Some(name))
    }

    /// Returns the gRPC path.
    pub fn path(self) -> &'static str {
        match self {
            Method::Open => "/basalt.Replica/Open",
            Method::Barrier => "/basalt.Replica/Barrier",
            Method::Hash => "/basalt.Replica/Hash",
            Method::Close => "/basalt.Replica/Close",
            Method::Rebuild => "/basalt.Replica/Rebuild",
            Method::Reload => "/basalt.Replica/Reload",
        }
    }
}

/// A request to one replica.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplicaRequest {
    /// The cluster of the addressed store.
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    /// The addressed store.
    #[prost(uint64, tag = "2")]
    pub store_id: u64,
    /// The region. The peer must have the same epoch.
    #[prost(message, required, tag = "3")]
    pub region: metapb::Region,
    /// A random number that identifies the comparison.
    #[prost(fixed64, tag = "4")]
    pub session: u64,
    /// The applied index at which the data is compared; 0 in the first `Open`.
    #[prost(uint64, tag = "5")]
    pub index: u64,
    /// `Open`: pause the compaction filter. Otherwise intact replicas can differ if the safe point advances far.
    #[prost(bool, tag = "6")]
    pub is_exact: bool,
    /// `Hash`: ignore the node's rate limit, because an administrator waits.
    #[prost(bool, tag = "7")]
    pub is_urgent: bool,
    /// `Hash`: the union of the removals of all replicas, which the hash excludes.
    #[prost(message, required, tag = "8")]
    pub removals: Removals,
    /// `Rebuild`: the ids of the peers with good data.
    #[prost(uint64, repeated, tag = "9")]
    pub sources: Vec<u64>,
}

/// A replica's response. Each method sets only its own fields.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplicaResponse {
    /// `Open`: the applied index of the pinned data, or 0. `Barrier`: the entry's index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// `Open`: the peer is the leader.
    #[prost(bool, tag = "2")]
    pub is_leader: bool,
    /// `Open`: what the pinned data may lack.
    #[prost(message, required, tag = "3")]
    pub removals: Removals,
    /// `Hash`: the result, once all data is read.
    #[prost(fixed64, optional, tag = "4")]
    pub hash: Option<u64>,
    /// `Hash`: the number of hashed entries.
    #[prost(uint64, tag = "5")]
    pub keys: u64,
    /// `Hash`: how long the caller must wait for the node's rate limit.
    #[prost(uint64, tag = "6")]
    pub pause_ms: u64,
}

/// The data that a replica may remove without Raft.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Removals {
    /// The garbage at this safe point.
    #[prost(uint64, tag = "1")]
    pub safe_point: u64,
    /// The raw values that expire by this Unix time, in seconds.
    #[prost(uint64, tag = "2")]
    pub expiry: u64,
    /// The encoded ranges of recent `UnsafeDestroyRange` requests.
    #[prost(message, repeated, tag = "3")]
    pub destroyed: Vec<kvrpcpb::KeyRange>,
}

impl Removals {
    /// Adds the removals of another replica.
    pub fn join(&mut self, other: Removals) {
        self.safe_point = self.safe_point.max(other.safe_point);
        self.expiry = self.expiry.max(other.expiry);
        self.destroyed.extend(other.destroyed);
        self.destroyed.sort_unstable_by(|a, b| (&a.start_key, &a.end_key).cmp(&(&b.start_key, &b.end_key)));
        self.destroyed.dedup();
    }

    /// Returns whether all of `ranges` count as destroyed.
    pub fn covers(&self, ranges: &[kvrpcpb::KeyRange]) -> bool {
        let destroyed = self.destroyed_keys();
        ranges.iter().all(|range| destroyed.covers(&range.start_key, &range.end_key))
    }

    pub(super) fn destroyed_keys(&self) -> KeyRanges {
        self.destroyed.iter().map(|range| (range.start_key.clone(), range.end_key.clone())).collect()
    }
}
