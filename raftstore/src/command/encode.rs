//! Encodes commands.

use super::{Body, Header, WriteOp, field};
use bytes::Bytes;
use prost::Message;
use prost::encoding;
use proto::import_sstpb::SstMeta;
use proto::raft_cmdpb::{self, AdminRequest, CmdType, IngestSstRequest, RaftCmdRequest};
use proto::shallow::wire::{bytes_len, delimited_len, put_bytes, put_prefix};

/// An encoded write command. More writes can be appended to it until it is proposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedWrite {
    /// The header, then the operations. Protobuf allows appending further operations.
    data: Vec<u8>,
    header_len: usize,
}

impl EncodedWrite {
    /// Encodes a write. Keys and values are copied once.
    pub fn new(header: &Header, ops: &[WriteOp<impl AsRef<[u8]>>]) -> EncodedWrite {
        let header = header.to_wire();
        let header_len = delimited_len(field::HEADER, header.encoded_len());
        let requests = ops.iter().map(|op| Request::new(op.borrowed()));
        let ops_len: usize = requests.clone().map(|request| delimited_len(field::REQUESTS, request.len())).sum();
        let mut data = Vec::with_capacity(header_len + ops_len);
        encoding::message::encode(field::HEADER, &header, &mut data);
        requests.for_each(|request| request.encode(&mut data));
        EncodedWrite { data, header_len }
    }

    /// Appends the operations of `later` if both writes have the same header. Returns whether it did.
    pub fn try_append(&mut self, later: &EncodedWrite) -> bool {
        let (header, ops) = later.data.split_at(later.header_len);
        let is_same = self.data[..self.header_len] == *header;
        if is_same {
            self.data.extend_from_slice(ops);
        }
        is_same
    }

    /// Returns the encoded length in bytes.
    #[allow(clippy::len_without_is_empty, reason = "never empty: it always has a header")]
    pub fn len(&self) -> usize {
        self.data.len()
    }
}

impl From<EncodedWrite> for Bytes {
    fn from(mut write: EncodedWrite) -> Bytes {
        // Entries stay cached and are accounted by length, so release the spare capacity.
        write.data.shrink_to_fit();
        write.data.into()
    }
}

/// Encodes a write. Keys and values are copied once.
pub fn encode_write(header: &Header, ops: &[WriteOp<impl AsRef<[u8]>>]) -> Bytes {
    EncodedWrite::new(header, ops).into()
}

/// Encodes an admin command.
pub fn encode_admin(header: &Header, request: AdminRequest) -> Bytes {
    let command = RaftCmdRequest { header: Some(header.to_wire()), admin_request: Some(request), ..Default::default() };
    command.encode_to_vec().into()
}

/// Encodes the ingestion of `ssts`, which must not be empty.
pub fn encode_ingest(header: &Header, ssts: &[SstMeta]) -> Bytes {
    let request = |sst: &SstMeta| raft_cmdpb::Request {
        cmd_type: CmdType::IngestSst as i32,
        ingest_sst: Some(IngestSstRequest { sst: Some(sst.clone()) }),
        ..Default::default()
    };
    let requests = ssts.iter().map(request).collect();
    RaftCmdRequest { header: Some(header.to_wire()), requests, ..Default::default() }.encode_to_vec().into()
}

/// A `raft_cmdpb.Request` that changes data.
struct Request<'a> {
    cmd_type: i32,
    /// The field number of `body`.
    body_tag: u32,
    body: Body<'a>,
}

impl<'a> Request<'a> {
    #[inline]
    fn new(op: WriteOp<&'a [u8]>) -> Request<'a> {
        let (cmd_type, body_tag, cf, key, value_or_end, notify_only, ts) = match op {
            WriteOp::Put { cf, key, value } => (CmdType::Put, field::PUT, cf, key, value, false, 0),
            WriteOp::Delete { cf, key } => (CmdType::Delete, field::DELETE, cf, key, &[][..], false, 0),
            WriteOp::DeleteRange { cf, start, end, notify_only, ts } => {
                (CmdType::DeleteRange, field::DELETE_RANGE, cf, start, end, notify_only, ts)
            }
        };
        let body = Body { cf: cf.wire_name().as_bytes(), key, value_or_end, notify_only, ts };
        Request { cmd_type: cmd_type as i32, body_tag, body }
    }

    #[inline]
    fn len(&self) -> usize {
        encoding::int32::encoded_len(field::CMD_TYPE, &self.cmd_type) + delimited_len(self.body_tag, self.body_len())
    }

    #[inline]
    fn body_len(&self) -> usize {
        let Body { cf, key, value_or_end, notify_only, ts } = self.body;
        let flag = if notify_only { encoding::bool::encoded_len(field::NOTIFY_ONLY, &true) } else { 0 };
        let stamp = if ts != 0 { encoding::uint64::encoded_len(field::TS, &ts) } else { 0 };
        bytes_len(field::CF, cf)
            + bytes_len(field::KEY, key)
            + bytes_len(field::VALUE_OR_END, value_or_end)
            + flag
            + stamp
    }

    /// Encodes the request as a field of `RaftCmdRequest`.
    fn encode(&self, out: &mut Vec<u8>) {
        put_prefix(field::REQUESTS, self.len(), out);
        encoding::int32::encode(field::CMD_TYPE, &self.cmd_type, out);
        put_prefix(self.body_tag, self.body_len(), out);
        put_bytes(field::CF, self.body.cf, out);
        put_bytes(field::KEY, self.body.key, out);
        put_bytes(field::VALUE_OR_END, self.body.value_or_end, out);
        if self.body.notify_only {
            encoding::bool::encode(field::NOTIFY_ONLY, &true, out);
        }
        if self.body.ts != 0 {
            encoding::uint64::encode(field::TS, &self.body.ts, out);
        }
    }
}
