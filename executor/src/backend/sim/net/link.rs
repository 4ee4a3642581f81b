//! Links: each direction between two nodes has its delays, and may be blocked or limited in bandwidth.
//!
//! A link with a bandwidth transmits the segments of all its connections in one queue. Each connection keeps only a short
//! backlog there, as TCP's congestion control does, so a bulk transfer delays other connections only a little.

use super::{EndKey, Net};
use crate::backend::sim::config::{Link, nanos};
use crate::backend::sim::timer::Event;
use crate::backend::sim::world::{Note, World};
use std::num::NonZeroU64;

/// One direction between two nodes, where it is not as configured.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Wire {
    link: Option<Link>,
    blocked: bool,
    /// Bytes per second; `None` is unlimited.
    bandwidth: Option<NonZeroU64>,
    /// When the last queued segment has been transmitted.
    busy_until: u64,
}

/// A connection's window on a link with a bandwidth holds this fraction of a second's bytes, and at least one packet.
const WINDOWS_PER_SECOND: u64 = 50;
const PACKET_BYTES: u64 = 1460;

/// Longest wait of a retransmission, beyond the link's own delay, after a blockade ended.
const RETRANSMIT_NS: u64 = 200_000_000;

impl Net {
    fn wire(&self, from: usize, to: usize) -> Wire {
        self.wires.get(from).and_then(|row| row.get(to)).copied().unwrap_or_default()
    }

    fn wire_mut(&mut self, from: usize, to: usize) -> &mut Wire {
        let rows = self.wires.len().max(from + 1);
        self.wires.resize_with(rows, Vec::new);
        let row = &mut self.wires[from];
        row.resize(row.len().max(to + 1), Wire::default());
        &mut row[to]
    }

    /// The most bytes that the bandwidth lets one connection have in flight.
    pub(super) fn congestion_window(&self, from: usize, to: usize) -> usize {
        let window = |rate: NonZeroU64| (rate.get() / WINDOWS_PER_SECOND).max(PACKET_BYTES) as usize;
        self.wire(from, to).bandwidth.map_or(usize::MAX, window)
    }

    /// Queues `len` bytes for transmission, and returns when the last of them leaves.
    pub(super) fn transmit(&mut self, from: usize, to: usize, now: u64, len: usize) -> u64 {
        let Some(rate) = self.wire(from, to).bandwidth else { return now };
        let wire = self.wire_mut(from, to);
        wire.busy_until = wire.busy_until.max(now) + len as u64 * 1_000_000_000 / rate;
        wire.busy_until
    }

    pub(super) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.wire(from, to).blocked
    }

    /// True if a sender at `from` hears nothing from `to`: its segments or their acknowledgements are lost.
    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.is_blocked(from, to) || self.is_blocked(to, from)
    }
}

impl World {
    pub(in crate::backend::sim) fn set_link(&self, from: usize, to: usize, link: Option<Link>) {
        self.note(Note::Link, (from as u64) << 16 | to as u64);
        let mut net = self.net.borrow_mut();
        net.wire_mut(from, to).link = link;
    }

    pub(in crate::backend::sim) fn set_bandwidth(&self, from: usize, to: usize, bandwidth: Option<NonZeroU64>) {
        self.note(Note::Link, 3 << 32 | (from as u64) << 16 | to as u64);
        self.net.borrow_mut().wire_mut(from, to).bandwidth = bandwidth;
    }

    /// Blocks one direction: what is under way or sent later waits for [`World::unblock`], or for its sender to give up.
    pub(in crate::backend::sim) fn block(&self, from: usize, to: usize) {
        self.note(Note::Link, 1 << 32 | (from as u64) << 16 | to as u64);
        let mut net = self.net.borrow_mut();
        net.wire_mut(from, to).blocked = true;
        for end in senders_between(&net, from, to) {
            if net.conn(end).is_some_and(|conn| conn.has_unsent(end.side)) {
                self.expect_way(&mut net, end);
            }
        }
    }

    /// Opens one direction again. Held segments arrive after a retransmission.
    pub(in crate::backend::sim) fn unblock(&self, from: usize, to: usize) {
        self.note(Note::Link, 2 << 32 | (from as u64) << 16 | to as u64);
        let mut net = self.net.borrow_mut();
        if !net.is_blocked(from, to) {
            return;
        }
        net.wire_mut(from, to).blocked = false;
        for end in senders_between(&net, from, to) {
            self.way_may_be_open(&mut net, end);
        }
    }

    fn way_may_be_open(&self, net: &mut Net, end: EndKey) {
        let Some((from, to)) = net.conn(end).map(|conn| conn.way(end.side)) else {
            return;
        };
        let (cut, blocked) = (net.is_cut(from, to), net.is_blocked(from, to));
        let again = self.chance.net.borrow_mut().below(RETRANSMIT_NS);
        let after = again + self.latency(net, from, to);
        let Some(conn) = net.conn(end) else { return };
        if !cut {
            conn.way_is_open(end.side);
        }
        if !blocked && conn.release_held(end.side) {
            self.after(after, Event::Arrive(end));
        }
    }

    pub(super) fn link(&self, net: &Net, from: usize, to: usize) -> Link {
        if from == to {
            return self.config.loopback;
        }
        net.wire(from, to).link.unwrap_or(self.config.link)
    }

    /// Draws how long a segment takes, in nanoseconds.
    pub(super) fn latency(&self, net: &Net, from: usize, to: usize) -> u64 {
        self.link(net, from, to).draw(&mut self.chance.net.borrow_mut())
    }

    /// Starts the clock of a sender whose segments do not get through, unless it runs.
    pub(super) fn expect_way(&self, net: &mut Net, end: EndKey) {
        if let Some(blockade) = net.conn(end).and_then(|conn| conn.begin_stuck(end.side)) {
            self.after(nanos(self.config.retransmit_timeout), Event::Stuck(end, blockade));
        }
    }
}

/// Ends at either node whose other end is at the other, in order.
fn senders_between(net: &Net, a: usize, b: usize) -> Vec<EndKey> {
    let mut ends = Vec::new();
    for (slot, place) in (0..).zip(&net.places) {
        let Some(conn) = &place.conn else { continue };
        let [first, second] = [conn.ends[0].node, conn.ends[1].node];
        if (first, second) == (a, b) || (first, second) == (b, a) {
            let generation = place.generation;
            ends.extend([0, 1].map(|side| EndKey { slot, generation, side }));
        }
    }
    ends
}
