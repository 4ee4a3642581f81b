//! The send queue of one Raft connection.
//!
//! A leader that probes a follower repeats its append after every heartbeat response. Heartbeats overtake entries, so a
//! slow link would queue a copy of a large entry per tick. The queue drops repeats while the first is in flight.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::Instant;
use proto::raft_serverpb::RaftMessage;
use proto::shallow::wire::{Fields, Value};
use raftstore::eraftpb::MessageType;

/// Maximum messages per batch.
const BATCH_MESSAGES: usize = 1024;
/// Appends of at least this size are deduplicated while in flight.
const TRACKED_BYTES_MIN: usize = 4 << 10;
/// Maximum time that an append counts as in flight after it was written. The receiver may have dropped it.
const IN_FLIGHT_MAX: Duration = Duration::from_secs(2);

/// Field numbers of `eraftpb.Message`.
const TYPE: u32 = 1;
const TERM: u32 = 4;
const INDEX: u32 = 6;

/// Reads an integer field of the encoded Raft message, whose fields are in ascending order. Returns 0 if it is absent.
fn field(message: &RaftMessage, number: u32) -> u64 {
    match Fields::new(&message.message).map_while(Result::ok).find(|(found, _)| *found >= number) {
        Some((found, Value::Varint(value))) if found == number => value,
        _ => 0,
    }
}

/// Returns whether a message is an append. Empty appends count: they would be rejected if they overtook earlier ones.
pub(crate) fn is_append(message: &RaftMessage) -> bool {
    field(message, TYPE) == MessageType::MsgAppend as u64
}

/// Returns the bytes of the region bounds in a message.
pub(super) fn bounds_bytes(message: &RaftMessage) -> usize {
    let of_target = message.merge_target.as_ref().map_or(0, |target| target.start_key.len() + target.end_key.len());
    message.start_key.len() + message.end_key.len() + of_target
}

/// Estimates a message's size in memory.
fn size(message: &RaftMessage) -> usize {
    message.message.len() + bounds_bytes(message) + 128
}

/// Returns the region and peer ids of a message's recipient.
pub(super) fn recipient(message: &RaftMessage) -> (u64, u64) {
    (message.region_id, message.to_peer.map_or(0, |peer| peer.id))
}

/// Returns an append's term and the index that precedes its entries.
fn position(message: &RaftMessage) -> (u64, u64) {
    (field(message, TERM), field(message, INDEX))
}

/// The last append for a peer, if it was large.
struct InFlight {
    position: (u64, u64),
    queued: Instant,
    /// The number of messages queued before it.
    sequence: u64,
    /// The estimated arrival time; `None` until it is written to the connection.
    until: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Queue {
    messages: VecDeque<RaftMessage>,
    /// Only the owning core changes it.
    bytes: Arc<AtomicUsize>,
    /// The number of messages dequeued so far.
    taken: u64,
    in_flight: BTreeMap<(u64, u64), InFlight>,
}

impl Queue {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn gauge(&self) -> Arc<AtomicUsize> {
        self.bytes.clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Adds a message, unless it repeats a large append that is in flight.
    pub(super) fn push(&mut self, message: RaftMessage, now: Instant) {
        let is_large = message.message.len() + bounds_bytes(&message) >= TRACKED_BYTES_MIN;
        if (is_large || !self.in_flight.is_empty()) && is_append(&message) {
            let (to, position) = (recipient(&message), position(&message));
            let repeats = |first: &InFlight| first.position == position && first.until.is_none_or(|until| now < until);
            if self.in_flight.get(&to).is_some_and(repeats) {
                return;
            }
            if is_large {
                let sequence = self.taken + self.messages.len() as u64;
                self.in_flight.insert(to, InFlight { position, queued: now, sequence, until: None });
            } else {
                self.in_flight.remove(&to);
            }
        }
        self.bytes.store(self.bytes() + size(&message), Ordering::Relaxed);
        self.messages.push_back(message);
    }

    /// Takes the oldest messages, until they reach `bytes_max`.
    pub(super) fn take(&mut self, bytes_max: usize) -> Vec<RaftMessage> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && batch.len() < BATCH_MESSAGES
            && let Some(message) = self.messages.pop_front()
        {
            bytes += size(&message);
            batch.push(message);
        }
        self.bytes.store(self.bytes() - bytes, Ordering::Relaxed);
        self.taken += batch.len() as u64;
        batch
    }

    /// Marks all dequeued messages as written. Socket buffers hide when they arrive, so a large append counts as in
    /// flight for as much longer as it has spent in the queue. On a link that keeps up, that time is close to zero.
    pub(super) fn written(&mut self, now: Instant) {
        self.in_flight.retain(|_, append| {
            if append.sequence < self.taken && append.until.is_none() {
                append.until = Some(now + now.since(append.queued).min(IN_FLIGHT_MAX));
            }
            append.until.is_none_or(|until| now < until)
        });
    }

    /// Resets the queue after the connection broke, and returns the queued messages.
    pub(super) fn clear(&mut self) -> VecDeque<RaftMessage> {
        self.bytes.store(0, Ordering::Relaxed);
        self.in_flight.clear();
        std::mem::take(&mut self.messages)
    }
}
