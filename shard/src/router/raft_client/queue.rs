//! The send queue of one Raft connection.
//!
//! A leader that probes a follower repeats its append after every heartbeat response. Heartbeats overtake entries, so a
//! slow link would queue a copy of a large entry per tick. The queue drops repeats while the first is in flight.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::{Instant, PeerId, RegionId};

use crate::types::Outgoing;

/// Maximum messages per frame.
const FRAME_MESSAGES_MAX: usize = 1024;
/// Appends of at least this size are deduplicated while in flight.
const TRACKED_BYTES_MIN: usize = 4 << 10;
/// Maximum time that an append counts as in flight after it was written. The receiver may have dropped it.
const IN_FLIGHT_MAX: Duration = Duration::from_secs(2);

/// Estimates a message's size in memory.
fn size(message: &Outgoing) -> usize {
    message.frame_bytes() + size_of::<Outgoing>()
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
    messages: VecDeque<Outgoing>,
    /// Only the owning core changes it.
    bytes: Arc<AtomicUsize>,
    /// The number of messages dequeued so far.
    taken: u64,
    in_flight: BTreeMap<(RegionId, PeerId), InFlight>,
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
    pub(super) fn push(&mut self, message: Outgoing, now: Instant) {
        let is_large = message.payload_bytes() + message.bounds_bytes() >= TRACKED_BYTES_MIN;
        if let Some(position) = message.append_position().filter(|_| is_large || !self.in_flight.is_empty()) {
            let to = message.recipient();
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

    /// Takes the oldest messages, until their frame reaches `bytes_max`.
    pub(super) fn take(&mut self, bytes_max: usize) -> Vec<Outgoing> {
        let mut bytes = 0;
        let fits = |message: &&Outgoing| {
            let has_space = bytes < bytes_max;
            bytes += message.frame_bytes();
            has_space
        };
        let count = self.messages.iter().take(FRAME_MESSAGES_MAX).take_while(fits).count();
        let messages: Vec<Outgoing> = self.messages.drain(..count).collect();
        self.bytes.store(self.bytes() - messages.iter().map(size).sum::<usize>(), Ordering::Relaxed);
        self.taken += count as u64;
        messages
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
    pub(super) fn clear(&mut self) -> VecDeque<Outgoing> {
        self.bytes.store(0, Ordering::Relaxed);
        self.in_flight.clear();
        std::mem::take(&mut self.messages)
    }
}
