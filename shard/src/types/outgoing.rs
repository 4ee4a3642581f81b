//! Raft messages on their way to another store, and the *frames* that carry them.
//!
//! A frame is one `tikvpb.BatchRaftMessage`, which every release reads. A message is encoded once, except for its
//! entries, which it shares with the peer's entry cache. The frame copies small entries and shares large ones.

use base::{PeerId, RegionId};
use bytes::Bytes;
use prost::Message as _;
use proto::raft_serverpb::RaftMessage;
use proto::shallow::wire::{Fields, Value, delimited_len, put_prefix};
use raftstore::eraftpb::{Entry, Message, MessageType};

/// The field of `BatchRaftMessage` with its messages.
const FRAME_MESSAGES: u32 = 1;
/// The field of `RaftMessage` with the encoded `eraftpb.Message`.
const PAYLOAD: u32 = 4;
/// Field numbers of `eraftpb.Message`.
const TYPE: u32 = 1;
const TERM: u32 = 4;
const INDEX: u32 = 6;
const ENTRIES: u32 = 7;
/// The field of `eraftpb.Entry` with its data.
const DATA: u32 = 4;

/// Enough for an append without its entries, and for a heartbeat with its reports.
const USUAL_BYTES: usize = 192;
/// Data of this size costs more to copy than to send as a part of its own.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// Received messages. They are boxed, because each has 600 bytes and passes through several queues.
pub type RaftMessages = Vec<Box<RaftMessage>>;

/// One `RaftMessage` to send.
#[derive(Clone, Debug)]
pub struct Outgoing {
    region: RegionId,
    peer: PeerId,
    /// For an append, its term and the index that precedes its entries.
    append: Option<(u64, u64)>,
    bounds_bytes: usize,
    /// The fields of the envelope and then, from `payload_start`, those of its payload other than `entries`.
    fields: Vec<u8>,
    payload_start: usize,
    entries: Vec<Entry>,
    payload_bytes: usize,
}

impl Outgoing {
    /// Puts `payload` into an `envelope` that has none.
    pub(crate) fn new(envelope: &RaftMessage, mut payload: Message) -> Outgoing {
        let mut outgoing = Outgoing::without_payload(envelope);
        outgoing.append = (payload.msg_type() == MessageType::MsgAppend).then_some((payload.term, payload.index));
        outgoing.entries = std::mem::take(&mut payload.entries);
        payload.encode_raw(&mut outgoing.fields);
        let entry_bytes: usize = outgoing.entries.iter().map(|entry| delimited_len(ENTRIES, entry.encoded_len())).sum();
        outgoing.payload_bytes = outgoing.fields.len() - outgoing.payload_start + entry_bytes;
        outgoing
    }

    fn without_payload(envelope: &RaftMessage) -> Outgoing {
        assert!(envelope.message.is_empty(), "a message has one payload");
        let of_target = envelope.merge_target.as_ref().map_or(0, |it| it.start_key.len() + it.end_key.len());
        let mut fields = Vec::with_capacity(USUAL_BYTES);
        envelope.encode_raw(&mut fields);
        Outgoing {
            region: RegionId(envelope.region_id),
            peer: PeerId(envelope.to_peer.map_or(0, |peer| peer.id)),
            append: None,
            bounds_bytes: envelope.start_key.len() + envelope.end_key.len() + of_target,
            payload_start: fields.len(),
            fields,
            entries: Vec::new(),
            payload_bytes: 0,
        }
    }

    pub(crate) fn recipient(&self) -> (RegionId, PeerId) {
        (self.region, self.peer)
    }

    /// For an append, with or without entries, returns its term and the index that precedes its entries.
    pub(crate) fn append_position(&self) -> Option<(u64, u64)> {
        self.append
    }

    /// Returns the bytes of the region bounds in the envelope.
    pub(crate) fn bounds_bytes(&self) -> usize {
        self.bounds_bytes
    }

    /// Returns the size of the encoded `eraftpb.Message`.
    pub(crate) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Returns the bytes that the message adds to a frame.
    pub(crate) fn frame_bytes(&self) -> usize {
        delimited_len(FRAME_MESSAGES, self.encoded_bytes())
    }

    fn encoded_bytes(&self) -> usize {
        self.payload_start + delimited_len(PAYLOAD, self.payload_bytes)
    }

    /// Returns the message as its recipient decodes it. Only for tests and injected faults.
    pub fn decoded(&self) -> RaftMessage {
        let frame = Bytes::from(encode_frame(std::slice::from_ref(self)).concat());
        *decode_frame(&frame).ok().and_then(|mut messages| messages.pop()).expect("the frame has this message")
    }
}

impl From<RaftMessage> for Outgoing {
    fn from(mut envelope: RaftMessage) -> Outgoing {
        let payload = std::mem::take(&mut envelope.message);
        let mut outgoing = Outgoing::without_payload(&envelope);
        outgoing.append = is_append(&payload).then(|| (number(&payload, TERM), number(&payload, INDEX)));
        outgoing.fields.extend_from_slice(&payload);
        outgoing.payload_bytes = payload.len();
        outgoing
    }
}

/// Returns whether an encoded `eraftpb.Message` is an append.
pub(crate) fn is_append(payload: &[u8]) -> bool {
    number(payload, TYPE) == MessageType::MsgAppend as u64
}

/// Reads one of the first integer fields of an encoded `eraftpb.Message`, which are in ascending order.
fn number(payload: &[u8], field: u32) -> u64 {
    match Fields::new(payload).map_while(Result::ok).find(|(found, _)| *found >= field) {
        Some((found, Value::Varint(value))) if found == field => value,
        _ => 0,
    }
}

/// Encodes a frame as consecutive parts.
pub(crate) fn encode_frame(messages: &[Outgoing]) -> Vec<Bytes> {
    let is_shared = |entry: &Entry| entry.data.len() >= SHARED_BYTES_MIN;
    let shared_entries = messages.iter().flat_map(|message| &message.entries).filter(|entry| is_shared(entry));
    let shared_bytes: usize = shared_entries.map(|entry| entry.data.len()).sum();
    let mut copied = Vec::with_capacity(messages.iter().map(Outgoing::frame_bytes).sum::<usize>() - shared_bytes);
    let mut shared = Vec::new();
    for message in messages {
        let (envelope, payload) = message.fields.split_at(message.payload_start);
        put_prefix(FRAME_MESSAGES, message.encoded_bytes(), &mut copied);
        copied.extend_from_slice(envelope);
        put_prefix(PAYLOAD, message.payload_bytes, &mut copied);
        copied.extend_from_slice(payload);
        for entry in &message.entries {
            put_prefix(ENTRIES, entry.encoded_len(), &mut copied);
            if is_shared(entry) {
                Entry { data: Bytes::new(), ..entry.clone() }.encode_raw(&mut copied);
                put_prefix(DATA, entry.data.len(), &mut copied);
                shared.push((copied.len(), entry.data.clone()));
            } else {
                entry.encode_raw(&mut copied);
            }
        }
    }
    let (mut rest, mut start) = (Bytes::from(copied), 0);
    let mut parts = Vec::with_capacity(2 * shared.len() + 1);
    for (offset, data) in shared {
        parts.extend([rest.split_to(offset - start), data]);
        start = offset;
    }
    parts.extend(Some(rest).filter(|rest| !rest.is_empty()));
    parts
}

/// A frame of this size has a buffer of its own.
const LARGE_FRAME_BYTES: usize = 64 << 10;
/// A message is copied if it would keep this many times its size alive, until its entries are applied.
const PINNED_FACTOR_MAX: usize = 16;

/// Decodes the messages of a frame, each in the place where it stays until it is stepped.
///
/// # Errors
/// If the frame or one of its messages is malformed.
pub fn decode_frame(frame: &Bytes) -> Result<RaftMessages, proto::rpc::Status> {
    let malformed = |error: &dyn std::fmt::Display| proto::rpc::Status::internal(format!("Raft messages: {error}"));
    let mut messages = Vec::new();
    for field in Fields::new(frame) {
        let (FRAME_MESSAGES, value) = field.map_err(|error| malformed(&error))? else { continue };
        let encoded = value.message(FRAME_MESSAGES).map_err(|error| malformed(&error))?;
        let pins_frame = frame.len() >= LARGE_FRAME_BYTES.max(PINNED_FACTOR_MAX * encoded.len());
        let encoded = if pins_frame { Bytes::copy_from_slice(encoded) } else { frame.slice_ref(encoded) };
        let mut message = Box::<RaftMessage>::default();
        message.merge(encoded).map_err(|error| malformed(&error))?;
        messages.push(message);
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use base::Prng;
    use proto::metapb::{Peer, RegionEpoch};
    use proto::tikvpb::BatchRaftMessage;

    use super::*;

    fn arbitrary(prng: &mut Prng) -> (RaftMessage, Message) {
        let mut bytes = |sizes: &[usize]| {
            let size = sizes[prng.below(sizes.len() as u64) as usize];
            Bytes::from(vec![prng.below(256) as u8; size])
        };
        let sizes = [0, 1, 200, SHARED_BYTES_MIN - 1, SHARED_BYTES_MIN, 100_000];
        let (start_key, extra_ctx, count) = (bytes(&[0, 600]), bytes(&[0, 9]), bytes(&[0, 1, 3]).len() as u64);
        let entry = |index| Entry { index, term: 7, data: bytes(&sizes), context: bytes(&[0, 2]), ..Entry::default() };
        let entries = (0..count).map(entry).collect();
        let (msg_type, term, index) = (prng.below(10) as i32, prng.below(3) << 40, prng.below(300));
        let payload = Message { msg_type, term, index, entries, commit: index, ..Message::default() };
        let to_peer = Some(Peer { id: prng.below(300), store_id: 2, ..Peer::default() });
        let region_epoch = Some(RegionEpoch { conf_ver: 1, version: prng.below(2) });
        (RaftMessage { region_id: 9, to_peer, region_epoch, start_key, extra_ctx, ..Default::default() }, payload)
    }

    #[test]
    fn a_small_message_does_not_keep_a_large_frame() {
        let message = |bytes| RaftMessage { message: vec![7; bytes].into(), ..Default::default() };
        let frame = proto::rpc::encode(&BatchRaftMessage { msgs: vec![message(10), message(200_000)] });
        let decoded = decode_frame(&frame).expect("a frame");
        let is_shared = decoded.iter().map(|message| frame.as_ptr_range().contains(&message.message.as_ptr()));
        assert_eq!(is_shared.collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn a_frame_is_the_batch_that_released_nodes_decode() {
        let mut prng = Prng::new(1);
        for _ in 0..300 {
            let sent: Vec<_> = (0..=prng.below(4)).map(|_| arbitrary(&mut prng)).collect();
            let mut messages = Vec::new();
            for (envelope, payload) in &sent {
                let encoded = Outgoing::from(RaftMessage { message: proto::rpc::encode(payload), ..envelope.clone() });
                let direct = Outgoing::new(envelope, payload.clone());
                let facts = |it: &Outgoing| (it.recipient(), it.append, it.bounds_bytes, it.frame_bytes());
                assert_eq!(facts(&direct), facts(&encoded));
                messages.push(if prng.one_in(4) { encoded } else { direct });
            }
            let frame = Bytes::from(encode_frame(&messages).concat());
            assert_eq!(frame.len(), messages.iter().map(Outgoing::frame_bytes).sum::<usize>());
            let batch = BatchRaftMessage::decode(frame.clone()).expect("a batch").msgs;
            assert!(decode_frame(&frame).expect("a frame").iter().map(Box::as_ref).eq(&batch));
            let split = |mut envelope: RaftMessage| {
                let payload = Message::decode(std::mem::take(&mut envelope.message)).expect("a payload");
                (envelope, payload)
            };
            assert!(batch.into_iter().map(split).eq(sent));
            assert!(decode_frame(&frame.slice(..frame.len() - 1)).is_err());
        }
    }

    #[test]
    fn large_data_is_not_copied() {
        let data = Bytes::from(vec![1; SHARED_BYTES_MIN]);
        let payload = Message { entries: vec![Entry { data: data.clone(), ..Entry::default() }], ..Message::default() };
        let parts = encode_frame(&[Outgoing::new(&RaftMessage::default(), payload)]);
        assert_eq!(parts.iter().map(|part| part.as_ptr() == data.as_ptr()).collect::<Vec<_>>(), [false, true]);
    }
}
