//! Decodes commands.

use super::{Admin, Body, CfName, Command, DecodeError, Header, Ingest, Write, WriteOp, field};
use crate::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType};
use bytes::Bytes;
use prost::Message;
use proto::import_sstpb::SstMeta;
use proto::raft_cmdpb::{AdminCmdType, AdminRequest, CmdType, IngestSstRequest};
use proto::shallow::ShallowError;
use proto::shallow::wire::Fields;
use raft_proto::ConfChangeI;

impl Command<'_> {
    /// Decodes an entry. Keys and values are slices of the entry's buffer.
    pub fn decode(entry: &Entry) -> Result<Command<'_>, DecodeError> {
        match EntryType::try_from(entry.entry_type) {
            Ok(EntryType::EntryNormal) if entry.data.is_empty() => Ok(Command::Empty),
            Ok(EntryType::EntryNormal) => command(&entry.data),
            Ok(EntryType::EntryConfChange) => conf_change(message::<ConfChange>(entry.data.clone())?.into_v2()),
            Ok(EntryType::EntryConfChangeV2) => conf_change(message(entry.data.clone())?),
            Err(_) => Err(DecodeError::Malformed("unknown entry type")),
        }
    }

    /// Returns the type of an admin command, or `None` for a write or conf change. Does not decode write operations.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`] if the entry is not valid protobuf.
    pub fn admin_type(entry: &Entry) -> Result<Option<AdminCmdType>, DecodeError> {
        if entry.entry_type != EntryType::EntryNormal as i32 {
            return Ok(None);
        }
        let mut admin: Option<AdminRequest> = None;
        for next in Fields::new(&entry.data) {
            if let (field::ADMIN_REQUEST, value) = next? {
                merge(&mut admin, value.message(field::ADMIN_REQUEST)?)?;
            }
        }
        Ok(admin.map(|request| request.cmd_type()))
    }

    /// Returns whether a valid entry is an ingestion. Reads no further than its first request.
    pub fn is_ingest(entry: &Entry) -> bool {
        first_request_type(entry) == Some(CmdType::IngestSst)
    }

    /// Returns whether a valid entry puts or deletes data. Reads no further than its first request.
    pub fn is_write(entry: &Entry) -> bool {
        matches!(first_request_type(entry), Some(CmdType::Put | CmdType::Delete | CmdType::DeleteRange))
    }
}

fn first_request_type(entry: &Entry) -> Option<CmdType> {
    if entry.entry_type != EntryType::EntryNormal as i32 {
        return None;
    }
    let (tag, request) = Fields::new(&entry.data).map_while(Result::ok).find(|(tag, _)| *tag == field::REQUESTS)?;
    CmdType::try_from(cmd_type(request.message(tag).ok()?).ok()?).ok()
}

const INGEST_SST: i32 = CmdType::IngestSst as i32;

const BAD_MESSAGE: DecodeError = DecodeError::Malformed("bad message");

impl From<ShallowError> for DecodeError {
    fn from(_: ShallowError) -> DecodeError {
        BAD_MESSAGE
    }
}

fn message<M: Message + Default>(bytes: Bytes) -> Result<M, DecodeError> {
    M::decode(bytes).map_err(|_| BAD_MESSAGE)
}

/// Merges one occurrence of a message field, which protobuf allows to occur several times.
fn merge<M: Message + Default>(message: &mut Option<M>, piece: &[u8]) -> Result<(), DecodeError> {
    message.get_or_insert_default().merge(piece).map_err(|_| BAD_MESSAGE)
}

/// Decodes the admin command that a conf change carries in its context.
fn conf_change(mut change: ConfChangeV2) -> Result<Command<'static>, DecodeError> {
    match command(&std::mem::take(&mut change.context))? {
        Command::Admin(mut admin) => {
            admin.conf_change = Some(change);
            Ok(Command::Admin(admin))
        }
        _ => Err(DecodeError::Malformed("conf change has no admin command")),
    }
}

fn command(bytes: &[u8]) -> Result<Command<'_>, DecodeError> {
    let (mut header, mut ops, mut admin) = (None, Vec::new(), None);
    let (mut requests, mut ssts) = (0, Vec::new());
    for next in Fields::new(bytes) {
        match next? {
            (tag @ field::HEADER, value) => merge(&mut header, value.message(tag)?)?,
            (tag @ field::REQUESTS, value) => {
                let request = value.message(tag)?;
                requests += 1;
                match cmd_type(request)? {
                    INGEST_SST => ssts.push(sst(request)?),
                    cmd_type => ops.extend(write_op(request, cmd_type)?),
                }
            }
            (tag @ field::ADMIN_REQUEST, value) => merge(&mut admin, value.message(tag)?)?,
            _ => {}
        }
    }
    let header = Header::from_wire(header.ok_or(DecodeError::Malformed("no header"))?);
    match admin {
        None if !ssts.is_empty() && ssts.len() == requests => Ok(Command::Ingest(Ingest { header, ssts })),
        _ if !ssts.is_empty() => Err(DecodeError::Malformed("both an ingestion and another command")),
        Some(_) if !ops.is_empty() => Err(DecodeError::Malformed("both writes and an admin command")),
        Some(request) => Ok(Command::Admin(Box::new(Admin { header, request, conf_change: None }))),
        None => Ok(Command::Write(Write { header, ops })),
    }
}

/// Returns the type of a `raft_cmdpb.Request`.
fn cmd_type(request: &[u8]) -> Result<i32, DecodeError> {
    let mut cmd_type = 0;
    for next in Fields::new(request) {
        if let (field::CMD_TYPE, value) = next? {
            cmd_type = value.varint(field::CMD_TYPE)? as i32;
        }
    }
    Ok(cmd_type)
}

/// Decodes a `raft_cmdpb.Request` that ingests a file.
fn sst(request: &[u8]) -> Result<SstMeta, DecodeError> {
    let mut body: Option<IngestSstRequest> = None;
    for next in Fields::new(request) {
        if let (tag @ field::INGEST_SST, value) = next? {
            merge(&mut body, value.message(tag)?)?;
        }
    }
    body.and_then(|body| body.sst).ok_or(DecodeError::Malformed("request has no body"))
}

/// Decodes any other `raft_cmdpb.Request`. Returns `None` for a read that was proposed through the log.
fn write_op(request: &[u8], cmd_type: i32) -> Result<Option<WriteOp<&[u8]>>, DecodeError> {
    let body_tag = match CmdType::try_from(cmd_type) {
        Ok(CmdType::Put) => field::PUT,
        Ok(CmdType::Delete) => field::DELETE,
        Ok(CmdType::DeleteRange) => field::DELETE_RANGE,
        Ok(CmdType::Get | CmdType::Snap | CmdType::ReadIndex) => return Ok(None),
        _ => return Err(DecodeError::Unsupported(cmd_type)),
    };
    let Body { cf, key, value_or_end, notify_only, ts } = body(request, body_tag)?;
    let cf = CfName::from_wire(cf).ok_or_else(|| DecodeError::UnknownCf(String::from_utf8_lossy(cf).into()))?;
    Ok(Some(match body_tag {
        field::PUT => WriteOp::Put { cf, key, value: value_or_end },
        field::DELETE => WriteOp::Delete { cf, key },
        _ => WriteOp::DeleteRange { cf, start: key, end: value_or_end, notify_only, ts },
    }))
}

/// Decodes the message in field `body_tag` of a request.
fn body(request: &[u8], body_tag: u32) -> Result<Body<'_>, DecodeError> {
    let mut found = None;
    for next in Fields::new(request) {
        let (tag, piece) = next?;
        if tag != body_tag {
            continue;
        }
        let body: &mut Body<'_> = found.get_or_insert_default();
        for next in Fields::new(piece.message(tag)?) {
            match next? {
                (tag @ field::CF, value) => body.cf = value.message(tag)?,
                (tag @ field::KEY, value) => body.key = value.message(tag)?,
                (tag @ field::VALUE_OR_END, value) if body_tag != field::DELETE => {
                    body.value_or_end = value.message(tag)?
                }
                (tag @ field::NOTIFY_ONLY, value) if body_tag == field::DELETE_RANGE => {
                    body.notify_only = value.varint(tag)? != 0;
                }
                (tag @ field::TS, value) if body_tag == field::DELETE_RANGE => body.ts = value.varint(tag).unwrap_or(0),
                _ => {}
            }
        }
    }
    found.ok_or(DecodeError::Malformed("request has no body"))
}
