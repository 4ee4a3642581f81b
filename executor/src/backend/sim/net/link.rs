//! Links: each direction between two nodes has its delays, and may be blocked or limited in bandwidth.
//!
//! A link with a bandwidth transmits the segments of all its connections through one queue. As with TCP's congestion
//! control, each connection keeps only a short backlog in it, so a bulk transfer barely delays other connections.

use super::{EndKey, Net};
use crate::backend::sim::config::{Link, nanos};
use crate::backend::sim::timer::Event;
use crate::backend::sim::world::{TraceKind, World};
use std::num::NonZeroU64;

/// The state of one direction between two nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LinkState {
    /// Overrides the configured link.
    link: Option<Link>,
    blocked: bool,
    /// Bytes per second; `None` is unlimited.
    bandwidth: Option<NonZeroU64>,
    /// When the last queued segment has been transmitted.
    busy_until: u64,
}

/// On a link with a bandwidth, a connection's window is the bytes per second divided by this, and at least one packet.
const WINDOWS_PER_SECOND: u64 = 50;
const PACKET_BYTES: u64 = 1460;

/// The maximum delay of a retransmission after a partition heals, in addition to the link's latency.
const RETRANSMIT_NS: u64 = 200_000_000;

impl Net {
    fn link_state(&self, from: usize, to: usize) -> LinkState {
        self.links.get(from).and_then(|row| row.get(to)).copied().unwrap_or_default()
    }

    fn link_state_mut(&mut self, from: usize, to: usize) -> &mut LinkState {
        let rows = self.links.len().max(from + 1);
        self.links.resize_with(rows, Vec::new);
        let row = &mut self.links[from];
        row.resize(row.len().max(to + 1), LinkState::default());
        &mut row[to]
    }

    /// Returns the maximum number of bytes that the bandwidth lets one connection have in flight.
    pub(super) fn congestion_window(&self, from: usize, to: usize) -> usize {
        let window = |rate: NonZeroU64| (rate.get() / WINDOWS_PER_SECOND).max(PACKET_BYTES) as usize;
        self.link_state(from, to).bandwidth.map_or(usize::MAX, window)
    }

    /// Queues `len` bytes for transmission, and returns when the last of them leaves.
    pub(super) fn transmit(&mut self, from: usize, to: usize, now: u64, len: usize) -> u64 {
        let Some(rate) = self.link_state(from, to).bandwidth else { return now };
        let state = self.link_state_mut(from, to);
        state.busy_until = state.busy_until.max(now) + len as u64 * 1_000_000_000 / rate;
        state.busy_until
    }

    pub(super) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.link_state(from, to).blocked
    }

    /// Returns whether either direction is blocked, so that `from` receives no acknowledgements from `to`.
    pub(super) fn is_partitioned(&self, from: usize, to: usize) -> bool {
        self.is_blocked(from, to) || self.is_blocked(to, from)
    }
}

impl World {
    pub(in crate::backend::sim) fn set_link(&self, from: usize, to: usize, link: Option<Link>) {
        self.record(TraceKind::Link, (from as u64) << 16 | to as u64);
        self.net.borrow_mut().link_state_mut(from, to).link = link;
    }

    pub(in crate::backend::sim) fn set_bandwidth(&self, from: usize, to: usize, bandwidth: Option<NonZeroU64>) {
        self.record(TraceKind::Link, 3 << 32 | (from as u64) << 16 | to as u64);
        self.net.borrow_mut().link_state_mut(from, to).bandwidth = bandwidth;
    }

    /// Blocks one direction. Its segments wait until [`World::unblock`] or until their sender times out.
    pub(in crate::backend::sim) fn block(&self, from: usize, to: usize) {
        self.record(TraceKind::Link, 1 << 32 | (from as u64) << 16 | to as u64);
        let mut net = self.net.borrow_mut();
        net.link_state_mut(from, to).blocked = true;
        for end in senders_between(&net, from, to) {
            if net.conn(end).is_some_and(|conn| conn.has_unsent(end.side)) {
                self.arm_retransmit_timer(&mut net, end);
            }
        }
    }

    /// Unblocks one direction. Held segments arrive after a retransmission.
    pub(in crate::backend::sim) fn unblock(&self, from: usize, to: usize) {
        self.record(TraceKind::Link, 2 << 32 | (from as u64) << 16 | to as u64);
        let mut net = self.net.borrow_mut();
        if !net.is_blocked(from, to) {
            return;
        }
        net.link_state_mut(from, to).blocked = false;
        for end in senders_between(&net, from, to) {
            self.resume_sender(&mut net, end);
        }
    }

    fn resume_sender(&self, net: &mut Net, end: EndKey) {
        let Some((from, to)) = net.route(end) else { return };
        let (partitioned, blocked) = (net.is_partitioned(from, to), net.is_blocked(from, to));
        let retransmit_delay = self.rngs.net.borrow_mut().below(RETRANSMIT_NS);
        let after = retransmit_delay + self.latency(net, from, to);
        let Some(conn) = net.conn(end) else { return };
        if !partitioned {
            conn.cancel_retransmit_timer(end.side);
        }
        if !blocked && conn.release_held(end.side) {
            self.after(after, Event::Arrive(end));
        }
    }

    pub(super) fn link(&self, net: &Net, from: usize, to: usize) -> Link {
        if from == to {
            return self.config.loopback;
        }
        net.link_state(from, to).link.unwrap_or(self.config.link)
    }

    /// Samples the latency of a segment, in nanoseconds.
    pub(super) fn latency(&self, net: &Net, from: usize, to: usize) -> u64 {
        self.link(net, from, to).sample(&mut self.rngs.net.borrow_mut())
    }

    /// Starts the retransmission timer of a sender whose segments are not acknowledged, unless it is already running.
    pub(super) fn arm_retransmit_timer(&self, net: &mut Net, end: EndKey) {
        if let Some(generation) = net.conn(end).and_then(|conn| conn.start_retransmit_timer(end.side)) {
            self.after(nanos(self.config.retransmit_timeout), Event::RetransmitTimeout(end, generation));
        }
    }
}

/// Returns both ends of every connection between nodes `a` and `b`, in slot order.
fn senders_between(net: &Net, a: usize, b: usize) -> Vec<EndKey> {
    let mut ends = Vec::new();
    for (slot, entry) in (0..).zip(&net.slots) {
        let Some(conn) = &entry.conn else { continue };
        let [first, second] = [conn.ends[0].node, conn.ends[1].node];
        if (first, second) == (a, b) || (first, second) == (b, a) {
            let generation = entry.generation;
            ends.extend([0, 1].map(|side| EndKey { slot, generation, side }));
        }
    }
    ends
}
