//! The memory of a core's connections: their requests, their unwritten responses and their HTTP/2 windows.
//!
//! Requests and responses each have a [quota](base::quota), of which every connection has a share. Responses are charged
//! until h2 copies them to the write buffer. Above its share, a connection's streaming handlers wait, and it accepts no new
//! calls.

mod inbound;
mod outbound;
mod request;
mod window;

pub(crate) use inbound::{BodyCharge, InboundCharge};
pub(crate) use outbound::OutMessage;
pub(crate) use request::RequestCharge;
pub(crate) use window::DEFAULT_WINDOW_BYTES;

use crate::config::ServerConfig;
use crate::metrics::NetMetrics;
use base::quota::{Charge, Quota, Share};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;
use window::Window;

/// The metadata key with which a client marks a low-traffic connection. The server then reserves only a small window.
pub const SMALL_WINDOW: &str = "basalt-small-window";

/// The memory quotas of one core.
pub(crate) struct CoreMemory {
    inbound: Rc<Quota>,
    /// The share of all [`BodyCharge`]s.
    bodies: Rc<Share>,
    outbound: Rc<Quota>,
    /// The bytes of `core_window_bytes` that no connection has reserved.
    window_left: Rc<Cell<u64>>,
    metrics: Rc<NetMetrics>,
}

impl CoreMemory {
    pub(crate) fn new(config: &ServerConfig, metrics: Rc<NetMetrics>) -> CoreMemory {
        let gauges = Rc::clone(&metrics);
        let inbound = Quota::reporting(config.core_inbound_bytes, move |bytes| gauges.inbound_bytes.set(bytes));
        CoreMemory {
            bodies: Share::new(&inbound),
            inbound,
            outbound: Quota::new(config.core_outbound_bytes),
            window_left: Rc::new(Cell::new(config.core_window_bytes)),
            metrics,
        }
    }
}

/// The memory of one connection.
pub(crate) struct ConnectionMemory {
    pub(crate) window: Window,
    inbound: Rc<Share>,
    /// The total bytes of requests received.
    pub(crate) received: Cell<u64>,
    outbound: Cell<u64>,
    /// Follows `outbound`, outside h2.
    outbound_charge: RefCell<Charge>,
    outbound_waiters: RefCell<Vec<Waker>>,
    /// Whether the next `flush_wakeups` must wake the outbound waiters: bytes were freed or a call ended.
    has_drained: Cell<bool>,
    is_closed: Cell<bool>,
    frames_sent: Cell<u64>,
    metrics: Rc<NetMetrics>,
}

impl ConnectionMemory {
    pub(crate) fn new(core: &CoreMemory, config: &ServerConfig) -> Rc<ConnectionMemory> {
        Rc::new(ConnectionMemory {
            window: Window::new(&core.window_left, config),
            inbound: Share::new(&core.inbound),
            received: Cell::new(0),
            outbound: Cell::new(0),
            outbound_charge: Charge::new(&Share::new(&core.outbound)).into(),
            outbound_waiters: RefCell::default(),
            has_drained: Cell::new(false),
            is_closed: Cell::new(false),
            frames_sent: Cell::new(0),
            metrics: Rc::clone(&core.metrics),
        })
    }

    /// Returns whether the connection may queue another response or accept another call.
    #[inline]
    pub(crate) fn has_outbound_quota(&self) -> bool {
        self.outbound.get() < base::quota::SMALL_BYTES || self.outbound.get() < self.charge_outbound()
    }

    /// Updates the charge for the unwritten responses, and returns their limit.
    fn charge_outbound(&self) -> u64 {
        let mut charge = self.outbound_charge.borrow_mut();
        charge.set(self.outbound.get());
        charge.share().allowance()
    }

    /// Returns the number of response bytes not yet copied to the write buffer.
    pub(crate) fn outbound_bytes(&self) -> u64 {
        self.outbound.get()
    }

    /// Registers `waker` to be woken when some of this connection's responses have been written.
    pub(crate) fn wait_for_outbound_quota(&self, waker: &Waker) {
        push_waker(&mut self.outbound_waiters.borrow_mut(), waker);
    }

    /// Makes the next `flush_wakeups` wake the outbound waiters.
    pub(crate) fn schedule_wakeup(&self) {
        self.has_drained.set(true);
    }

    /// Marks the connection as closed, and wakes its waiters.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.outbound_waiters.take().into_iter().for_each(Waker::wake);
        // A handler may keep this object alive after the close.
        self.outbound_charge.borrow_mut().set(0);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Wakes the outbound waiters if quota was freed, and returns the number of data frames sent since the last call.
    /// It runs wakers, so it must not be called from inside h2.
    pub(crate) fn flush_wakeups(&self) -> u64 {
        self.charge_outbound();
        if self.has_drained.take() {
            self.outbound_waiters.take().into_iter().for_each(Waker::wake);
        }
        self.frames_sent.take()
    }
}

fn push_waker(waiters: &mut Vec<Waker>, waker: &Waker) {
    if !waiters.iter().any(|other| other.will_wake(waker)) {
        waiters.push(waker.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::{Buf, Bytes};
    use std::io::IoSlice;

    #[test]
    fn a_response_is_counted_until_its_last_byte_is_copied() {
        let config = ServerConfig::default();
        let core = CoreMemory::new(&config, Rc::default());
        let memory = ConnectionMemory::new(&core, &config);
        let stream = Rc::new(Cell::new(0));
        let mut message = OutMessage::new(&memory, Some(Rc::clone(&stream)), false, Bytes::from(vec![7; 100]));
        assert_eq!((memory.outbound_bytes(), stream.get()), (105, 105));
        let mut copied = vec![0; 3];
        message.copy_to_slice(&mut copied);
        assert_eq!(copied, [0, 0, 0]);
        message.advance(10);
        assert_eq!(memory.outbound_bytes(), 92);
        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!(message.chunks_vectored(&mut slices), 1);
        assert_eq!(slices[0].len(), 92);
        drop(message);
        assert_eq!((memory.outbound_bytes(), stream.get()), (0, 0));
        assert_eq!(core.metrics.outbound_bytes.get(), 0);
    }

    #[test]
    fn a_connection_that_fills_the_quota_stops_only_itself() {
        let config = ServerConfig { core_outbound_bytes: 1 << 20, ..ServerConfig::default() };
        let core = CoreMemory::new(&config, Rc::default());
        let (heavy, light) = (ConnectionMemory::new(&core, &config), ConnectionMemory::new(&core, &config));
        let response = |memory, bytes| OutMessage::new(memory, None, false, Bytes::from(vec![0; bytes]));
        let _queued = (response(&heavy, 2 << 20), response(&light, 60 << 10));
        assert!(!heavy.has_outbound_quota() && light.has_outbound_quota());
        let _more = response(&light, 60 << 10);
        assert!(!light.has_outbound_quota());
        heavy.close();
        assert!(light.has_outbound_quota());
    }
}
