//! Commands to bytes.

use super::{Body, Header, WriteOp, field};
use bytes::Bytes;
use prost::Message;
use prost::encoding;
use proto::raft_cmdpb::{AdminRequest, CmdType, RaftCmdRequest};
use proto::shallow::wire::{bytes_len, delimited_len, put_bytes, put_prefix};

/// A write as it stands in an entry, to which others can be joined as long as it is in none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedWrite {
    /// The header, then the changes: by the rules of protobuf, more of them may follow.
    data: Vec<u8>,
    header_len: usize,
}

impl EncodedWrite {
    /// Encodes a write. Keys and values are copied once.
    pub fn new(header: &Header, ops: &[WriteOp<impl AsRef<[u8]>>]) -> EncodedWrite {
        let header = header.to_wire();
        let header_len = delimited_len(field::HEADER, header.encoded_len());
        let requests = ops.iter().map(|op| Request::of(op.borrowed()));
        let changes_len: usize = requests.clone().map(|request| delimited_len(field::REQUESTS, request.len())).sum();
        let mut data = Vec::with_capacity(header_len + changes_len);
        encoding::message::encode(field::HEADER, &header, &mut data);
        requests.for_each(|request| request.put(&mut data));
        EncodedWrite { data, header_len }
    }

    /// Puts the changes of `later` behind those of this write, if both have the same header.
    pub fn join(&mut self, later: &EncodedWrite) -> bool {
        let (header, changes) = later.data.split_at(later.header_len);
        let is_same = self.data[..self.header_len] == *header;
        if is_same {
            self.data.extend_from_slice(changes);
        }
        is_same
    }

    /// Its length in bytes.
    #[allow(clippy::len_without_is_empty, reason = "it has a header at least")]
    pub fn len(&self) -> usize {
        self.data.len()
    }
}

impl From<EncodedWrite> for Bytes {
    fn from(mut write: EncodedWrite) -> Bytes {
        // Entries are kept for a while, and counted by their length.
        write.data.shrink_to_fit();
        write.data.into()
    }
}

/// Encodes a write. Keys and values are copied once, into the answer.
pub fn encode_write(header: &Header, ops: &[WriteOp<impl AsRef<[u8]>>]) -> Bytes {
    EncodedWrite::new(header, ops).into()
}

/// Encodes a change of the region itself.
pub fn encode_admin(header: &Header, request: AdminRequest) -> Bytes {
    let command = RaftCmdRequest { header: Some(header.to_wire()), admin_request: Some(request), ..Default::default() };
    command.encode_to_vec().into()
}

/// A `raft_cmdpb.Request` that changes data.
struct Request<'a> {
    cmd_type: i32,
    /// The field of its body.
    kind: u32,
    body: Body<'a>,
}

impl<'a> Request<'a> {
    #[inline]
    fn of(op: WriteOp<&'a [u8]>) -> Request<'a> {
        let (cmd_type, kind, cf, key, value_or_end, notify_only) = match op {
            WriteOp::Put { cf, key, value } => (CmdType::Put, field::PUT, cf, key, value, false),
            WriteOp::Delete { cf, key } => (CmdType::Delete, field::DELETE, cf, key, &[][..], false),
            WriteOp::DeleteRange { cf, start, end, notify_only } => {
                (CmdType::DeleteRange, field::DELETE_RANGE, cf, start, end, notify_only)
            }
        };
        let body = Body { cf: cf.on_wire().as_bytes(), key, value_or_end, notify_only };
        Request { cmd_type: cmd_type as i32, kind, body }
    }

    #[inline]
    fn len(&self) -> usize {
        encoding::int32::encoded_len(field::CMD_TYPE, &self.cmd_type) + delimited_len(self.kind, self.body_len())
    }

    #[inline]
    fn body_len(&self) -> usize {
        let Body { cf, key, value_or_end, notify_only } = self.body;
        let flag = if notify_only { encoding::bool::encoded_len(field::NOTIFY_ONLY, &true) } else { 0 };
        bytes_len(field::CF, cf) + bytes_len(field::KEY, key) + bytes_len(field::VALUE_OR_END, value_or_end) + flag
    }

    /// Writes it as a field of its command.
    fn put(&self, out: &mut Vec<u8>) {
        put_prefix(field::REQUESTS, self.len(), out);
        encoding::int32::encode(field::CMD_TYPE, &self.cmd_type, out);
        put_prefix(self.kind, self.body_len(), out);
        put_bytes(field::CF, self.body.cf, out);
        put_bytes(field::KEY, self.body.key, out);
        put_bytes(field::VALUE_OR_END, self.body.value_or_end, out);
        if self.body.notify_only {
            encoding::bool::encode(field::NOTIFY_ONLY, &true, out);
        }
    }
}
