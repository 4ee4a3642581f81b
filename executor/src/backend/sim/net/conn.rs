//! One connection: two ends, and a pipe in each direction.
//!
//! A pipe keeps all written but unread bytes in one ring buffer. The first `arrived` bytes are readable, and the
//! segments record when the rest arrive. A blocked link holds the pipe at its first segment. `traffic` moves the bytes.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::task::Waker;

pub(super) struct Conn {
    pub(super) ends: [End; 2],
    /// `pipes[side]` carries the bytes that `ends[side]` writes.
    pub(super) pipes: [Pipe; 2],
}

pub(super) struct End {
    pub(super) node: usize,
    pub(super) address: SocketAddr,
    /// Whether a stream, a backlog or a handoff holds this end.
    pub(super) open: bool,
    pub(super) error: Option<ErrorKind>,
}

#[derive(Default)]
pub(super) struct Pipe {
    pub(super) ring: VecDeque<u8>,
    /// The number of readable bytes at the start of `ring`.
    pub(super) arrived: usize,
    pub(super) segments: VecDeque<Segment>,
    /// The arrival time of the newest segment. Later segments cannot overtake it.
    pub(super) last_at: u64,
    /// Whether an `Arrive` event is scheduled.
    pub(super) armed: bool,
    /// Whether the first segment waits for a blocked link to be unblocked.
    pub(super) held: bool,
    /// Whether the writing end has been shut down or closed.
    pub(super) closed: bool,
    pub(super) eof_arrived: bool,
    /// Whether the sender's retransmission timer is running. `timer_generation` invalidates older timers.
    pub(super) retransmitting: bool,
    pub(super) timer_generation: u32,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

pub(super) struct Segment {
    /// The world time of the arrival, in nanoseconds.
    at: u64,
    len: usize,
    /// Whether the segment carries EOF.
    is_last: bool,
}

impl End {
    pub(super) fn new(node: usize, address: SocketAddr) -> End {
        End { node, address, open: true, error: None }
    }

    /// Returns whether this end was closed or has failed.
    pub(super) fn is_gone(&self) -> bool {
        !self.open || self.error.is_some()
    }
}

impl Conn {
    pub(super) fn new(ends: [End; 2]) -> Conn {
        Conn { ends, pipes: Default::default() }
    }

    pub(super) fn end(&mut self, side: u8) -> &mut End {
        &mut self.ends[usize::from(side)]
    }

    pub(super) fn pipe(&mut self, side: u8) -> &mut Pipe {
        &mut self.pipes[usize::from(side)]
    }

    /// Returns whether segments that `side` wrote have yet to arrive.
    pub(super) fn has_unsent(&mut self, side: u8) -> bool {
        !self.pipe(side).segments.is_empty()
    }

    /// Starts the retransmission timer of `side` and returns its generation. Returns `None` if the timer is already
    /// running, or if the end is closed and has no segment in flight.
    pub(super) fn start_retransmit_timer(&mut self, side: u8) -> Option<u32> {
        let gone = !self.end(side).open && !self.has_unsent(side);
        let pipe = self.pipe(side);
        if gone || std::mem::replace(&mut pipe.retransmitting, true) {
            return None;
        }
        Some(pipe.timer_generation)
    }

    /// Cancels the retransmission timer of `side`, once both directions are unblocked.
    pub(super) fn cancel_retransmit_timer(&mut self, side: u8) {
        let pipe = self.pipe(side);
        pipe.retransmitting = false;
        pipe.timer_generation = pipe.timer_generation.wrapping_add(1);
    }

    /// Called when the link is unblocked. Returns whether the caller must schedule an `Arrive` event for `side`,
    /// because the link held its segments back or its peer vanished during the partition.
    pub(super) fn release_held(&mut self, side: u8) -> bool {
        let peer_gone = self.end(1 - side).is_gone();
        let pipe = self.pipe(side);
        let held = std::mem::take(&mut pipe.held) || (peer_gone && !pipe.ring.is_empty());
        held && !std::mem::replace(&mut pipe.armed, true)
    }

    /// Fails `side` with `error` and drops the segments in flight in both directions. Returns the wakers to wake.
    pub(super) fn fail(&mut self, side: u8, error: ErrorKind) -> [Option<Waker>; 2] {
        self.end(side).error.get_or_insert(error);
        let outgoing = self.pipe(side);
        outgoing.drop_segments(0);
        let writer = outgoing.writer.take();
        let incoming = self.pipe(1 - side);
        incoming.drop_segments(0);
        [writer, incoming.reader.take()]
    }
}

impl Pipe {
    pub(super) fn push(&mut self, at: u64, len: usize, is_last: bool) {
        self.last_at = self.last_at.max(at);
        let at = self.last_at;
        self.segments.push_back(Segment { at, len, is_last });
    }

    /// Drops the segments in flight except the first `keep`.
    pub(super) fn drop_segments(&mut self, keep: usize) {
        for segment in self.segments.drain(keep..) {
            self.ring.truncate(self.ring.len() - segment.len);
        }
    }

    /// Returns the time for which to schedule an `Arrive` event, unless one is already scheduled.
    pub(super) fn arm(&mut self) -> Option<u64> {
        if self.armed || self.held {
            return None;
        }
        let at = self.segments.front()?.at;
        self.armed = true;
        Some(at)
    }

    /// Makes the segments that are due at `now` readable, and returns their total length.
    pub(super) fn arrive(&mut self, now: u64) -> usize {
        let before = self.arrived;
        while let Some(segment) = self.segments.pop_front_if(|segment| segment.at <= now) {
            self.arrived += segment.len;
            self.eof_arrived |= segment.is_last;
        }
        self.arrived - before
    }
}
