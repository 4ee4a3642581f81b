//! Splits and assembles `tikvpb.Tikv/BatchCommands` messages without decoding the commands.
//!
//! A batch is `repeated Request requests = 1; repeated uint64 request_ids = 2`, where `Request` is a `oneof` of
//! messages. Responses have the same layout and field numbers.

use super::wire::{Fields, Value, delimited_len, put_prefix, varint};
use super::{ShallowError, tag};
use crate::kvrpcpb::HealthFeedback;
use crate::omitted::decoders::tikvpb_BatchCommandsRequest;
use bytes::Bytes;
use prost::encoding::{encode_varint, encoded_len_varint};
use std::borrow::Cow;

/// The maximum number of commands in a batch. Clients send up to 128 by default.
///
/// An empty command takes 3 bytes on the wire and 48 in memory, so without a limit one message could allocate
/// gigabytes.
pub const BATCH_COMMANDS_MAX: usize = 1 << 16;

/// A body of this size costs more to copy than to send as a part of its own.
const SHARED_BODY_BYTES_MIN: usize = 8 << 10;

const COMMANDS: u32 = 1;
const IDS: u32 = 2;
const TRANSPORT_LAYER_LOAD: u32 = 3;
const HEALTH_FEEDBACK: u32 = 4;

/// One request or response in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The client's request id, unique among those in flight on its stream.
    pub id: u64,
    /// The field number in `BatchCommandsRequest.Request.cmd` ([`tag`]), which the response shares. An unknown command
    /// has tag 0 and gets an empty response.
    pub tag: u32,
    /// The encoded message, e.g. a `kvrpcpb.RawGetRequest`. It shares the batch's memory.
    pub body: Bytes,
}

/// The fields of a `BatchCommandsResponse` that describe the store. Clients keep the latest values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreStatus {
    /// The utilization of the store's transport, in percent.
    pub transport_layer_load: u64,
    /// The store's id and slow score.
    pub health_feedback: HealthFeedback,
}

/// Splits a `BatchCommandsRequest` into commands that share its memory.
///
/// # Errors
/// [`ShallowError`] if the batch is malformed, the numbers of commands and ids differ, or either exceeds
/// [`BATCH_COMMANDS_MAX`].
pub fn batch_commands(request: &Bytes) -> Result<Vec<Command>, ShallowError> {
    split(request, |number| tikvpb_BatchCommandsRequest::OMITTED.skipped(number))
}

/// Splits a batch of either direction. `skipped` gets the numbers of its other fields.
fn split(request: &Bytes, skipped: impl Fn(u32)) -> Result<Vec<Command>, ShallowError> {
    let (count, ids) = count(request)?;
    if count > BATCH_COMMANDS_MAX || ids > BATCH_COMMANDS_MAX {
        return Err(ShallowError::TooMany);
    }
    if count != ids {
        return Err(ShallowError::IdsDoNotMatch { commands: count, ids });
    }
    let mut commands = Vec::with_capacity(count);
    let mut ids = Vec::with_capacity(count);
    for field in Fields::new(request) {
        match field? {
            (COMMANDS, value) => commands.push(command(request, value.message(COMMANDS)?)?),
            (IDS, value) => each_id(value, |id| ids.push(id))?,
            (number, _) => skipped(number),
        }
    }
    for (command, id) in commands.iter_mut().zip(ids) {
        command.id = id;
    }
    Ok(commands)
}

/// Splits a `BatchCommandsResponse`, for clients. Ignores the load and health fields.
pub fn batch_responses(response: &Bytes) -> Result<Vec<Command>, ShallowError> {
    split(response, |_| {})
}

/// Encodes a `BatchCommandsRequest`, for clients. Tag 0 becomes a request without a command.
pub fn encode_batch_request(commands: &[Command]) -> Bytes {
    join(commands, 0, |_| false).0.into()
}

/// Encodes a `BatchCommandsResponse` as consecutive parts. Tag 0 becomes a response without a command.
///
/// Cost: each small body is copied once. A large one is a part of its own.
pub fn encode_batch_response(responses: &[Command], status: Option<&StoreStatus>) -> Vec<Bytes> {
    let mut status_fields = Vec::new();
    if let Some(status) = status {
        prost::encoding::uint64::encode(TRANSPORT_LAYER_LOAD, &status.transport_layer_load, &mut status_fields);
        prost::encoding::message::encode(HEALTH_FEEDBACK, &status.health_feedback, &mut status_fields);
    }
    let (mut copied, shared) = join(responses, status_fields.len(), |body| body.len() >= SHARED_BODY_BYTES_MIN);
    copied.extend_from_slice(&status_fields);
    let (mut rest, mut start) = (Bytes::from(copied), 0);
    let mut parts = Vec::with_capacity(2 * shared.len() + 1);
    for (offset, body) in shared {
        parts.extend([rest.split_to(offset - start), body]);
        start = offset;
    }
    parts.push(rest);
    parts
}

/// Counts the commands and ids, so that an oversized batch is rejected before any allocation.
fn count(batch: &[u8]) -> Result<(usize, usize), ShallowError> {
    let (mut commands, mut ids) = (0, 0);
    for field in Fields::new(batch) {
        match field? {
            (COMMANDS, _) => commands += 1,
            (IDS, value) => each_id(value, |_| ids += 1)?,
            _ => {}
        }
    }
    Ok((commands, ids))
}

/// Calls `take` for each id. Ids are packed, or unpacked from old encoders.
fn each_id(value: Value<'_>, mut take: impl FnMut(u64)) -> Result<(), ShallowError> {
    let Value::Bytes(mut packed) = value else {
        take(value.varint(IDS)?);
        return Ok(());
    };
    while !packed.is_empty() {
        take(varint(&mut packed)?);
    }
    Ok(())
}

/// Parses one `Request`. The last command wins. Its repeated occurrences are merged by concatenating their bytes.
fn command(batch: &Bytes, encoded: &[u8]) -> Result<Command, ShallowError> {
    let (mut command, mut body) = (0, Cow::Borrowed(&[][..]));
    for field in Fields::new(encoded) {
        let (field, value) = field?;
        if tag::name(field).is_none() {
            continue;
        }
        let more = value.message(field)?;
        if field == command {
            body.to_mut().extend_from_slice(more);
        } else {
            (command, body) = (field, Cow::Borrowed(more));
        }
    }
    let body = match body {
        Cow::Borrowed(body) => batch.slice_ref(body),
        Cow::Owned(merged) => Bytes::from(merged),
    };
    Ok(Command { id: 0, tag: command, body })
}

/// Encodes the commands and ids of a request or response batch, and reserves `extra` more bytes. A body that
/// `is_shared` is not copied, but returned with the offset at which it belongs.
fn join(commands: &[Command], extra: usize, is_shared: impl Fn(&Bytes) -> bool) -> (Vec<u8>, Vec<(usize, Bytes)>) {
    let ids_len: usize = commands.iter().map(|command| encoded_len_varint(command.id)).sum();
    let ids_field = if commands.is_empty() { 0 } else { delimited_len(IDS, ids_len) };
    let copied_len = |command: &Command| {
        let shared_len = if command.tag != 0 && is_shared(&command.body) { command.body.len() } else { 0 };
        delimited_len(COMMANDS, command_len(command)) - shared_len
    };
    let mut out = Vec::with_capacity(commands.iter().map(copied_len).sum::<usize>() + ids_field + extra);
    let mut shared = Vec::new();
    for command in commands {
        put_prefix(COMMANDS, command_len(command), &mut out);
        if command.tag != 0 {
            put_prefix(command.tag, command.body.len(), &mut out);
            if is_shared(&command.body) {
                shared.push((out.len(), command.body.clone()));
            } else {
                out.extend_from_slice(&command.body);
            }
        }
    }
    if !commands.is_empty() {
        put_prefix(IDS, ids_len, &mut out);
        for command in commands {
            encode_varint(command.id, &mut out);
        }
    }
    (out, shared)
}

fn command_len(command: &Command) -> usize {
    if command.tag == 0 { 0 } else { delimited_len(command.tag, command.body.len()) }
}
