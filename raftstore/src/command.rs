//! What stands in a raft entry: `raft_cmdpb.RaftCmdRequest`, byte for byte as TiKV writes it.
//!
//! Headers and admin commands go through the generated messages. Changes of data do not: they are written from the keys and values
//! that there are, and read as borrowed slices of the entry. The tests hold both ways against the generated messages.

mod decode;
mod encode;

pub use encode::{EncodedWrite, encode_admin, encode_write};

use crate::eraftpb::{ConfChangeV2, Entry};
use bytes::Bytes;
use proto::metapb::RegionEpoch;
use proto::raft_cmdpb::{AdminCmdType, AdminRequest, RaftRequestHeader};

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
    // PutRequest, DeleteRequest and DeleteRangeRequest, as far as each goes
    pub(super) const CF: u32 = 1;
    pub(super) const KEY: u32 = 2;
    pub(super) const VALUE_OR_END: u32 = 3;
    pub(super) const NOTIFY_ONLY: u32 = 4;
}

/// The fields of a `PutRequest`, `DeleteRequest` or `DeleteRangeRequest`.
#[derive(Default)]
struct Body<'a> {
    cf: &'a [u8],
    key: &'a [u8],
    value_or_end: &'a [u8],
    notify_only: bool,
}

/// A column family that data commands may name. On the wire, `default` is the empty name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CfName {
    /// `default`: values, and raw keys.
    Default,
    /// `lock`: locks of transactions.
    Lock,
    /// `write`: commit records.
    Write,
}

impl CfName {
    fn on_wire(self) -> &'static str {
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

/// One change of data. Keys are engine keys without their `z`. `B`: bytes, owned or borrowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp<B = Bytes> {
    /// Set a key.
    Put {
        /// Family.
        cf: CfName,
        /// Key.
        key: B,
        /// Value.
        value: B,
    },
    /// Remove a key.
    Delete {
        /// Family.
        cf: CfName,
        /// Key.
        key: B,
    },
    /// Remove all keys in `[start, end)`.
    DeleteRange {
        /// Family.
        cf: CfName,
        /// First key, inclusive.
        start: B,
        /// Last key, exclusive.
        end: B,
        /// Only tell observers; touch no data.
        notify_only: bool,
    },
}

impl<B: AsRef<[u8]>> WriteOp<B> {
    /// The same change with borrowed bytes.
    pub fn borrowed(&self) -> WriteOp<&[u8]> {
        match self {
            WriteOp::Put { cf, key, value } => WriteOp::Put { cf: *cf, key: key.as_ref(), value: value.as_ref() },
            WriteOp::Delete { cf, key } => WriteOp::Delete { cf: *cf, key: key.as_ref() },
            WriteOp::DeleteRange { cf, start, end, notify_only } => {
                WriteOp::DeleteRange { cf: *cf, start: start.as_ref(), end: end.as_ref(), notify_only: *notify_only }
            }
        }
    }
}

/// Of [`Header::flags`]: the command belongs to a flashback.
pub const FLASHBACK: u64 = 8;

/// Who proposed a command, and which state of the region it was made for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The region.
    pub region_id: u64,
    /// The proposing peer.
    pub peer_id: u64,
    /// Its store.
    pub store_id: u64,
    /// The region's epoch when the command was made.
    pub epoch: RegionEpoch,
    /// The term in which it was made; 0 for any.
    pub term: u64,
    /// `WriteBatchFlags`: ONE_PC 1, STALE_READ 2, TRANSFER_LEADER_PROPOSAL 4, FLASHBACK 8, PRE_FLUSH_BEFORE_MERGE 16.
    pub flags: u64,
}

/// A decoded entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Command<'a> {
    /// The entry by which a leader begins its term.
    Empty,
    /// Changes of data, to be applied together.
    Write(Write<'a>),
    /// A change of the region itself.
    Admin(Box<Admin>),
}

/// Changes of data, to be applied together.
#[derive(Clone, Debug, PartialEq)]
pub struct Write<'a> {
    /// Who made it and for which epoch.
    pub header: Header,
    /// The changes, in order.
    pub ops: Vec<WriteOp<&'a [u8]>>,
}

/// A change of the region itself.
#[derive(Clone, Debug, PartialEq)]
pub struct Admin {
    /// Who made it and for which epoch.
    pub header: Header,
    /// What to do.
    pub request: AdminRequest,
    /// For an entry that changes the membership: what raft must do with it ([`Input::ConfChanged`](crate::Input)).
    pub conf_change: Option<ConfChangeV2>,
}

/// An entry that this release cannot apply. Every replica that runs it comes to the same answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not what the protocol says.
    #[error("malformed command: {0}")]
    Malformed(&'static str),
    /// The family is none of those that data lives in.
    #[error("unknown column family {0:?}")]
    UnknownCf(String),
    /// The command is of a kind that is not carried out here.
    #[error("unsupported command of type {0}")]
    Unsupported(i32),
}

impl Command<'_> {
    /// Decodes an entry. Keys and values are slices of the entry's buffer.
    ///
    /// # Errors
    /// [`DecodeError`] if the entry is not a command that this release can apply.
    pub fn decode(entry: &Entry) -> Result<Command<'_>, DecodeError> {
        decode::entry(entry)
    }

    /// The type of an admin command, without a look at changes of data; `None` for those, and for what changes the members.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`] if the entry is no message.
    pub fn admin_type(entry: &Entry) -> Result<Option<AdminCmdType>, DecodeError> {
        decode::admin_type(entry)
    }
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
