//! The payload of a Raft entry: a `raft_cmdpb.RaftCmdRequest`, encoded exactly as TiKV encodes it.
//!
//! Headers and admin commands use the generated messages. Writes are encoded directly from their keys and values, and
//! decoded as slices of the entry. Tests compare both directions with the generated messages.

mod decode;
mod encode;

pub use encode::{EncodedWrite, encode_admin, encode_ingest, encode_write};

use crate::eraftpb::ConfChangeV2;
use bytes::Bytes;
use proto::import_sstpb::SstMeta;
use proto::metapb::RegionEpoch;
use proto::raft_cmdpb::{AdminRequest, RaftRequestHeader};

/// Field numbers of `raft_cmdpb`.
mod field {
    // RaftCmdRequest
    pub(super) const HEADER: u32 = 1;
    pub(super) const REQUESTS: u32 = 2;
    pub(super) const ADMIN_REQUEST: u32 = 3;
    // Request
    pub(super) const CMD_TYPE: u32 = 1;
    pub(super) const PUT: u32 = 4;
    pub(super) const DELETE: u32 = 5;
    pub(super) const DELETE_RANGE: u32 = 8;
    pub(super) const INGEST_SST: u32 = 9;
    // PutRequest, DeleteRequest and DeleteRangeRequest; each has a prefix of these fields
    pub(super) const CF: u32 = 1;
    pub(super) const KEY: u32 = 2;
    pub(super) const VALUE_OR_END: u32 = 3;
    pub(super) const NOTIFY_ONLY: u32 = 4;
    // Basalt's extension of DeleteRangeRequest
    pub(super) const TS: u32 = 1000;
}

/// The fields of a `PutRequest`, `DeleteRequest` or `DeleteRangeRequest`.
#[derive(Default)]
struct Body<'a> {
    cf: &'a [u8],
    key: &'a [u8],
    value_or_end: &'a [u8],
    notify_only: bool,
    ts: u64,
}

/// A CF that a write may name. On the wire, `default` is the empty string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CfName {
    /// `default`: values, and raw keys.
    Default,
    /// `lock`: transaction locks.
    Lock,
    /// `write`: commit records.
    Write,
}

impl CfName {
    fn wire_name(self) -> &'static str {
        match self {
            CfName::Default => "",
            CfName::Lock => "lock",
            CfName::Write => "write",
        }
    }

    fn from_wire(name: &[u8]) -> Option<CfName> {
        match name {
            b"" | b"default" => Some(CfName::Default),
            b"lock" => Some(CfName::Lock),
            b"write" => Some(CfName::Write),
            _ => None,
        }
    }
}

/// One write operation. Keys are engine keys without the `z` prefix. `B` is an owned or borrowed byte string.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum WriteOp<B = Bytes> {
    /// Sets a key.
    Put { cf: CfName, key: B, value: B },
    /// Deletes a key.
    Delete { cf: CfName, key: B },
    /// Deletes all keys in `[start, end)`.
    DeleteRange {
        cf: CfName,
        start: B,
        end: B,
        /// Only notifies observers and deletes no data.
        notify_only: bool,
        /// The place in the order of commits, on the last operation of a request; otherwise 0.
        ts: u64,
    },
}

impl<B: AsRef<[u8]>> WriteOp<B> {
    /// Returns the same operation with borrowed bytes.
    pub fn borrowed(&self) -> WriteOp<&[u8]> {
        match self {
            WriteOp::Put { cf, key, value } => WriteOp::Put { cf: *cf, key: key.as_ref(), value: value.as_ref() },
            WriteOp::Delete { cf, key } => WriteOp::Delete { cf: *cf, key: key.as_ref() },
            WriteOp::DeleteRange { cf, start, end, notify_only, ts } => WriteOp::DeleteRange {
                cf: *cf,
                start: start.as_ref(),
                end: end.as_ref(),
                notify_only: *notify_only,
                ts: *ts,
            },
        }
    }
}

/// The bit of [`Header::flags`] that marks a command as part of a flashback.
pub const FLASHBACK: u64 = 8;

/// The peer and store that proposed a command, and the region state that the command was proposed for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Header {
    pub region_id: u64,
    pub peer_id: u64,
    pub store_id: u64,
    /// The region's epoch at proposal time.
    pub epoch: RegionEpoch,
    /// The term at proposal time; 0 matches any term.
    pub term: u64,
    /// `WriteBatchFlags`: ONE_PC 1, STALE_READ 2, TRANSFER_LEADER_PROPOSAL 4, FLASHBACK 8, PRE_FLUSH_BEFORE_MERGE 16.
    pub flags: u64,
}

/// A decoded entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Command<'a> {
    /// The empty entry that starts a leader's term.
    Empty,
    /// A batch of writes, applied atomically.
    Write(Write<'a>),
    /// An admin command.
    Admin(Box<Admin>),
    /// The ingestion of imported SST files, which every replica has already received.
    Ingest(Ingest),
}

/// The ingestion of imported SST files, which every replica has already received.
#[derive(Clone, Debug, PartialEq)]
pub struct Ingest {
    /// The proposer and epoch.
    pub header: Header,
    /// The files, in the order in which they are ingested. There is at least one.
    pub ssts: Vec<SstMeta>,
}

/// A batch of writes, applied atomically.
#[derive(Clone, Debug, PartialEq)]
pub struct Write<'a> {
    /// The proposer and epoch.
    pub header: Header,
    /// The operations, in order.
    pub ops: Vec<WriteOp<&'a [u8]>>,
}

/// An admin command, such as a split, merge or conf change.
#[derive(Clone, Debug, PartialEq)]
pub struct Admin {
    /// The proposer and epoch.
    pub header: Header,
    /// The request.
    pub request: AdminRequest,
    /// For a conf change entry, the change to pass to [`Input::ConfChanged`](crate::Input).
    pub conf_change: Option<ConfChangeV2>,
}

/// An entry that this release cannot apply. All replicas on the same release get the same error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid command.
    #[error("malformed command: {0}")]
    Malformed(&'static str),
    /// The command names a CF other than `default`, `lock` or `write`.
    #[error("unknown column family {0:?}")]
    UnknownCf(String),
    /// The command type is not supported.
    #[error("unsupported command of type {0}")]
    Unsupported(i32),
}

impl Header {
    fn to_wire(&self) -> RaftRequestHeader {
        RaftRequestHeader {
            region_id: self.region_id,
            peer: Some(proto::metapb::Peer { id: self.peer_id, store_id: self.store_id, ..Default::default() }),
            region_epoch: Some(self.epoch),
            term: self.term,
            flags: self.flags,
            ..Default::default()
        }
    }

    fn from_wire(header: RaftRequestHeader) -> Header {
        let peer = header.peer.unwrap_or_default();
        Header {
            region_id: header.region_id,
            peer_id: peer.id,
            store_id: peer.store_id,
            epoch: header.region_epoch.unwrap_or_default(),
            term: header.term,
            flags: header.flags,
        }
    }
}
