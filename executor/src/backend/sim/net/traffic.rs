//! Data transfer on connections: reads, writes, segment arrival, EOF and resets.
//!
//! As in a kernel, bytes that arrive at a closed end trigger a reset.

use super::conn::Conn;
use super::{EndKey, Net};
use crate::backend::sim::promise::set_waker;
use crate::backend::sim::timer::Event;
use crate::backend::sim::world::{TraceKind, World};
use std::io::{self, ErrorKind, IoSlice};
use std::task::{Context, Poll, Waker};
use tokio::io::ReadBuf;

fn wake(wakers: impl IntoIterator<Item = Option<Waker>>) {
    wakers.into_iter().flatten().for_each(Waker::wake);
}

impl World {
    /// Writes as many bytes as fit into the window, or randomly fewer.
    pub(super) fn write(&self, end: EndKey, cx: &Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut net = self.net.borrow_mut();
        let (from, to) = net.route(end).ok_or(ErrorKind::NotConnected)?;
        let window = self.config.window_bytes.min(net.congestion_window(from, to));
        let conn = net.conn(end).expect("it was found above");
        if let Some(error) = conn.end(end.side).error {
            return Poll::Ready(Err(error.into()));
        }
        let pipe = conn.pipe(end.side);
        if pipe.closed {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        let wanted = parts.iter().map(|part| part.len()).sum::<usize>();
        let space = window.saturating_sub(pipe.ring.len());
        let len = self.maybe_shorten(wanted.min(space));
        if wanted == 0 {
            return Poll::Ready(Ok(0));
        }
        if len == 0 {
            let old = set_waker(&mut pipe.writer, cx);
            if net.is_partitioned(from, to) {
                self.arm_retransmit_timer(&mut net, end);
            }
            drop(net);
            drop(old);
            return Poll::Pending;
        }
        self.record(TraceKind::Send, end.trace_id() << 24 | len as u64 & 0xFF_FFFF);
        let mut left = len;
        for part in parts {
            let take = part.len().min(left);
            pipe.ring.extend(&part[..take]);
            self.record_bytes(&part[..take]);
            left -= take;
        }
        self.send(&mut net, end, len, false);
        Poll::Ready(Ok(len))
    }

    /// Sends a segment. With `is_last`, it carries EOF.
    fn send(&self, net: &mut Net, end: EndKey, len: usize, is_last: bool) {
        let Some((from, to)) = net.route(end) else { return };
        let at = net.transmit(from, to, self.now(), len) + self.latency(net, from, to);
        let rate = self.link(net, from, to).reset_rate;
        let resets = rate > 0.0 && self.rngs.net.borrow_mut().unit() < rate;
        if let Some(conn) = net.conn(end) {
            conn.pipe(end.side).push(at, len, is_last);
            self.arm(conn, end);
        }
        if resets {
            let mut timers = self.timers.borrow_mut();
            timers.add(at, Event::Reset(end));
            timers.add(at, Event::Reset(end.other()));
        }
        if net.is_partitioned(from, to) {
            self.arm_retransmit_timer(net, end);
        }
    }

    fn arm(&self, conn: &mut Conn, end: EndKey) {
        if let Some(at) = conn.pipe(end.side).arm() {
            self.timers.borrow_mut().add(at, Event::Arrive(end));
        }
    }

    /// Returns `len`, or occasionally less to simulate a short read or write.
    fn maybe_shorten(&self, len: usize) -> usize {
        let mut prng = self.rngs.net.borrow_mut();
        if len > 1 && prng.one_in(self.config.short_io_one_in) { prng.range(1, len as u64) as usize } else { len }
    }

    /// Reads the bytes that have arrived, or randomly fewer.
    pub(super) fn read(&self, end: EndKey, cx: &Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut net = self.net.borrow_mut();
        let conn = net.conn(end).ok_or(ErrorKind::NotConnected)?;
        let error = conn.end(end.side).error;
        let pipe = conn.pipe(1 - end.side);
        let len = self.maybe_shorten(pipe.arrived.min(buf.remaining()));
        if len == 0 {
            return match error {
                _ if buf.remaining() == 0 => Poll::Ready(Ok(())),
                Some(error) => Poll::Ready(Err(error.into())),
                None if pipe.eof_arrived => Poll::Ready(Ok(())),
                None => {
                    let old = set_waker(&mut pipe.reader, cx);
                    drop(net);
                    drop(old);
                    Poll::Pending
                }
            };
        }
        let (first, second) = pipe.ring.as_slices();
        let take = first.len().min(len);
        buf.put_slice(&first[..take]);
        buf.put_slice(&second[..len - take]);
        pipe.ring.drain(..len);
        pipe.arrived -= len;
        let writer = pipe.writer.take();
        drop(net);
        self.record(TraceKind::Receive, end.trace_id() << 24 | len as u64 & 0xFF_FFFF);
        wake([writer]);
        Poll::Ready(Ok(()))
    }

    /// Sends EOF. Later writes fail.
    pub(super) fn shutdown_write(&self, end: EndKey) -> io::Result<()> {
        let mut net = self.net.borrow_mut();
        let conn = net.conn(end).ok_or(ErrorKind::NotConnected)?;
        if let Some(error) = conn.end(end.side).error {
            return Err(error.into());
        }
        if !std::mem::replace(&mut conn.pipe(end.side).closed, true) {
            self.record(TraceKind::Close, end.trace_id());
            self.send(&mut net, end, 0, true);
        }
        Ok(())
    }

    /// Closes an end. The peer gets a reset if unread bytes remain, and EOF otherwise.
    pub(super) fn close(&self, end: EndKey) {
        let mut net = self.net.borrow_mut();
        let Some(conn) = net.conn(end).filter(|conn| conn.ends[usize::from(end.side)].open) else {
            return;
        };
        conn.end(end.side).open = false;
        let unread = conn.pipe(1 - end.side).arrived > 0;
        let failed = conn.end(end.side).error.is_some();
        let closed = std::mem::replace(&mut conn.pipe(end.side).closed, true);
        let wakers = [conn.pipe(end.side).writer.take(), conn.pipe(1 - end.side).reader.take()];
        self.record(TraceKind::Close, 1 << 40 | end.trace_id());
        if unread && !failed {
            self.send_reset(&mut net, end);
        } else if !closed && !failed {
            self.send(&mut net, end, 0, true);
        }
        net.release(end);
        drop(net);
        drop(wakers);
    }

    /// Sends a reset to the peer of `end`, after the segments that `end` has sent.
    fn send_reset(&self, net: &mut Net, end: EndKey) {
        let Some((from, to)) = net.route(end) else { return };
        let at = self.now() + self.latency(net, from, to);
        if let Some(conn) = net.conn(end) {
            let at = at.max(conn.pipe(end.side).last_at);
            self.timers.borrow_mut().add(at, Event::Reset(end.other()));
        }
    }

    /// Delivers the due segments that `end` sent, unless the link is blocked or the peer is gone.
    pub(in crate::backend::sim) fn deliver_segments(&self, end: EndKey) {
        let mut net = self.net.borrow_mut();
        let Some((from, to)) = net.route(end) else { return };
        let blocked = net.is_blocked(from, to);
        let Some(conn) = net.conn(end) else { return };
        conn.pipe(end.side).armed = false;
        if blocked {
            conn.pipe(end.side).held = true;
            return;
        }
        if conn.end(1 - end.side).is_gone() {
            conn.pipe(end.side).drop_segments(0);
            self.send_reset(&mut net, end.other());
            return;
        }
        let len = conn.pipe(end.side).arrive(self.now());
        self.record(TraceKind::Arrive, end.trace_id() << 24 | len as u64 & 0xFF_FFFF);
        self.arm(conn, end);
        let reader = conn.pipe(end.side).reader.take();
        drop(net);
        wake([reader]);
    }

    /// Delivers a reset to `end`, unless the link is blocked.
    pub(in crate::backend::sim) fn deliver_reset(&self, end: EndKey) {
        let mut net = self.net.borrow_mut();
        let Some((from, to)) = net.route(end.other()) else { return };
        if net.is_blocked(from, to) {
            return;
        }
        self.record(TraceKind::Reset, end.trace_id());
        let Some(conn) = net.conn(end) else { return };
        conn.pipe(1 - end.side).arrive(self.now()); // due segments precede the reset
        let wakers = conn.fail(end.side, ErrorKind::ConnectionReset);
        drop(net);
        wake(wakers);
    }

    /// Aborts the connection at `end` if this retransmission timer is still current. The reset may not reach the peer.
    pub(in crate::backend::sim) fn on_retransmit_timeout(&self, end: EndKey, generation: u32) {
        let mut net = self.net.borrow_mut();
        let Some(conn) = net.conn(end) else { return };
        let pipe = conn.pipe(end.side);
        if !pipe.retransmitting || pipe.timer_generation != generation {
            return;
        }
        self.record(TraceKind::Reset, 1 << 40 | end.trace_id());
        let wakers = conn.fail(end.side, ErrorKind::TimedOut);
        self.send_reset(&mut net, end);
        drop(net);
        wake(wakers);
    }

    /// Resets all connections of a dead node and removes its listeners. A random prefix of its segments still arrives.
    pub(in crate::backend::sim) fn abort_sockets(&self, node: usize) {
        let mut net = self.net.borrow_mut();
        let mut wakers = Vec::new();
        for (end, _) in net.open_ends().into_iter().filter(|(_, at)| *at == node) {
            let Some(conn) = net.conn(end) else { continue };
            conn.end(end.side).open = false;
            let pipe = conn.pipe(end.side);
            let in_flight = pipe.segments.len() as u64;
            pipe.drop_segments(self.rngs.net.borrow_mut().below(in_flight + 1) as usize);
            wakers.extend([pipe.writer.take(), conn.pipe(1 - end.side).reader.take()]);
            self.send_reset(&mut net, end);
            net.release(end);
        }
        let listeners = net.take_listeners(node);
        drop(net);
        drop((wakers, listeners));
    }
}
