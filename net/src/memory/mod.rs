//! Memory quotas for the messages of a core's connections.
//!
//! Inbound: received bytes are charged to the connection and to the core. Above either quota, the stream's flow-control
//! window is not released, which stops the client without an error. Such streams wait in one queue per core. The head
//! of the queue may exceed the quotas, which ensures progress. It stays at the head until its message is consumed, so
//! only one message at a time exceeds them. A compressed message's full size is charged before decompression. A call
//! that makes no progress for `memory_wait` fails with RESOURCE_EXHAUSTED.
//!
//! Outbound: responses are charged until h2 copies them to the write buffer. Above a quota, streaming handlers wait,
//! and the connection accepts no new calls.

mod inbound;
mod outbound;

pub(crate) use inbound::{BodyCharge, InboundCharge, QueuePosition};
pub(crate) use outbound::OutMessage;

use crate::config::ServerConfig;
use crate::metrics::{NetMetrics, sub};
use inbound::Waiter;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::task::Waker;

/// A connection may queue this many response bytes even if the core's quota is exhausted.
const OUTBOUND_GUARANTEED_BYTES: u64 = 256 << 10;

/// The metadata key with which a client marks a low-traffic connection. The server then reserves only a small window.
pub const SMALL_WINDOW: &str = "basalt-small-window";
const SMALL_WINDOW_BYTES: u32 = 1 << 20;

/// The memory quotas of one core.
#[derive(Default)]
pub(crate) struct CoreMemory {
    inbound_max: u64,
    outbound_max: u64,
    /// The bytes of `core_window_bytes` that no connection has reserved.
    window_left: Cell<u64>,
    /// The part of `core_window_bytes` that only growing windows may reserve.
    window_growth_bytes: u64,
    /// Streams that need inbound quota to complete or decompress a message. The head may exceed the quotas.
    queue: RefCell<VecDeque<Rc<Waiter>>>,
    /// Streams that wait for inbound quota between two messages. They are not in `queue`.
    inbound_waiters: RefCell<Vec<Waker>>,
    /// Connections with calls that wait for the core's outbound quota. Each appears once.
    outbound_waiters: RefCell<Vec<Weak<ConnectionMemory>>>,
    metrics: Rc<NetMetrics>,
}

impl CoreMemory {
    pub(crate) fn new(config: &ServerConfig, metrics: Rc<NetMetrics>) -> Rc<CoreMemory> {
        Rc::new(CoreMemory {
            inbound_max: config.core_inbound_bytes,
            outbound_max: config.core_outbound_bytes,
            window_left: Cell::new(config.core_window_bytes),
            window_growth_bytes: config.core_window_bytes / 2,
            metrics,
            ..Default::default()
        })
    }

    fn wake_queue(&self) {
        for waiter in self.queue.borrow().iter() {
            if let Some(waker) = waiter.waker.borrow_mut().take() {
                waker.wake();
            }
        }
        self.inbound_waiters.take().into_iter().for_each(Waker::wake);
    }

    fn is_outbound_full(&self) -> bool {
        self.metrics.outbound_bytes.get() >= self.outbound_max
    }

    fn wake_outbound(&self) {
        for memory in self.outbound_waiters.take().iter().filter_map(Weak::upgrade) {
            memory.waits_for_core.set(false);
            memory.outbound_waiters.take().into_iter().for_each(Waker::wake);
        }
    }

    fn is_head(&self, waiter: &Rc<Waiter>) -> bool {
        self.queue.borrow().front().is_some_and(|head| Rc::ptr_eq(head, waiter))
    }

    fn dequeue(&self, waiter: &Rc<Waiter>) {
        let was_head = self.is_head(waiter);
        self.queue.borrow_mut().retain(|other| !Rc::ptr_eq(other, waiter));
        if was_head {
            self.wake_queue();
        }
    }
}

/// The memory quotas of one connection.
pub(crate) struct ConnectionMemory {
    core: Rc<CoreMemory>,
    inbound: Cell<u64>,
    inbound_max: u64,
    outbound: Cell<u64>,
    outbound_max: u64,
    outbound_waiters: RefCell<Vec<Waker>>,
    /// Whether this connection is in the core's `outbound_waiters`.
    waits_for_core: Cell<bool>,
    weak_self: Weak<ConnectionMemory>,
    /// Whether the next `flush_wakeups` must wake the outbound waiters: bytes were freed or a call ended.
    has_drained: Cell<bool>,
    is_closed: Cell<bool>,
    frames_sent: Cell<u64>,
    /// The bytes of HTTP/2 connection window that are reserved from the core.
    window: Cell<u32>,
    /// The bytes that a grown window has reserved in addition.
    window_growth: Cell<u32>,
    /// The total bytes of requests received.
    received: Cell<u64>,
}

impl ConnectionMemory {
    /// Reserves the connection's window from the core. If too little is left, the connection keeps HTTP/2's 64 KiB.
    pub(crate) fn new(core: &Rc<CoreMemory>, config: &ServerConfig) -> Rc<ConnectionMemory> {
        let requested = u64::from(config.connection_window_bytes);
        let is_granted = requested + core.window_growth_bytes <= core.window_left.get();
        if is_granted {
            core.window_left.set(core.window_left.get() - requested);
        }
        Rc::new_cyclic(|weak_self| ConnectionMemory {
            core: Rc::clone(core),
            inbound: Cell::new(0),
            inbound_max: config.connection_inbound_bytes,
            outbound: Cell::new(0),
            outbound_max: config.connection_outbound_bytes,
            outbound_waiters: RefCell::default(),
            waits_for_core: Cell::new(false),
            weak_self: Weak::clone(weak_self),
            has_drained: Cell::new(false),
            is_closed: Cell::new(false),
            frames_sent: Cell::new(0),
            window: Cell::new(if is_granted { config.connection_window_bytes } else { 0 }),
            window_growth: Cell::new(0),
            received: Cell::new(0),
        })
    }

    /// Returns the window to announce, or 0 for HTTP/2's default.
    pub(crate) fn window_bytes(&self) -> u32 {
        self.window.get()
    }

    /// Returns all but [`SMALL_WINDOW_BYTES`] of the window to the core. The result is the new window, if it shrank.
    pub(crate) fn shrink_window(&self) -> Option<u32> {
        let spare = self.window.get().checked_sub(SMALL_WINDOW_BYTES).filter(|spare| *spare > 0)?;
        self.core.window_left.set(self.core.window_left.get() + u64::from(spare));
        self.window.set(SMALL_WINDOW_BYTES);
        Some(SMALL_WINDOW_BYTES)
    }

    /// Changes the reservation to a window of `bytes`, or to the initial one if that is larger. Returns the window to
    /// announce, or `None` if the core has too little left.
    pub(crate) fn resize_window(&self, bytes: u32) -> Option<u32> {
        let growth = bytes.saturating_sub(self.window.get());
        let available = self.core.window_left.get() + u64::from(self.window_growth.get());
        self.core.window_left.set(available.checked_sub(growth.into())?);
        self.window_growth.set(growth);
        Some(self.window.get() + growth)
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.received.get()
    }

    fn has_inbound_quota(&self) -> bool {
        self.inbound.get() <= self.inbound_max && self.core.metrics.inbound_bytes.get() <= self.core.inbound_max
    }

    fn has_inbound_quota_for(&self, bytes: u64) -> bool {
        self.inbound.get() + bytes <= self.inbound_max
            && self.core.metrics.inbound_bytes.get() + bytes <= self.core.inbound_max
    }

    /// Returns whether the connection may queue another response or accept another call.
    pub(crate) fn has_outbound_quota(&self) -> bool {
        let queued = self.outbound.get();
        queued < self.outbound_max && (!self.core.is_outbound_full() || queued < OUTBOUND_GUARANTEED_BYTES)
    }

    /// Returns the number of response bytes not yet copied to the write buffer.
    pub(crate) fn outbound_bytes(&self) -> u64 {
        self.outbound.get()
    }

    /// Registers `waker` to be woken when outbound quota may be available.
    pub(crate) fn wait_for_outbound_quota(&self, waker: &Waker) {
        push_waker(&mut self.outbound_waiters.borrow_mut(), waker);
        if self.core.is_outbound_full() && !self.waits_for_core.replace(true) {
            self.core.outbound_waiters.borrow_mut().push(Weak::clone(&self.weak_self));
        }
    }

    /// Makes the next `flush_wakeups` wake the outbound waiters.
    pub(crate) fn schedule_wakeup(&self) {
        self.has_drained.set(true);
    }

    /// Marks the connection as closed, and wakes its waiters.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.outbound_waiters.take().into_iter().for_each(Waker::wake);
        // Wake the other connections now, not on drop: a handler may keep this object alive after the close.
        self.core.wake_outbound();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Wakes the outbound waiters if quota was freed, and returns the number of data frames sent since the last call.
    /// It runs wakers, so it must not be called from inside h2.
    pub(crate) fn flush_wakeups(&self) -> u64 {
        if self.has_drained.take() {
            self.outbound_waiters.take().into_iter().for_each(Waker::wake);
            if !self.core.is_outbound_full() {
                self.core.wake_outbound();
            }
        }
        self.frames_sent.take()
    }
}

impl Drop for ConnectionMemory {
    fn drop(&mut self) {
        let left = &self.core.window_left;
        left.set(left.get() + u64::from(self.window.get()) + u64::from(self.window_growth.get()));
        sub(&self.core.metrics.inbound_bytes, self.inbound.get());
        sub(&self.core.metrics.outbound_bytes, self.outbound.get());
        self.core.wake_outbound();
        self.core.wake_queue();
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
    use std::task::Context;

    fn core(config: &ServerConfig) -> Rc<CoreMemory> {
        CoreMemory::new(config, Rc::default())
    }

    #[test]
    fn windows_are_granted_while_the_core_has_some() {
        let config = ServerConfig { connection_window_bytes: 100, core_window_bytes: 500, ..ServerConfig::default() };
        let core = core(&config);
        let connections: Vec<_> = (0..3).map(|_| ConnectionMemory::new(&core, &config)).collect();
        let windows: Vec<_> = connections.iter().map(|memory| memory.window_bytes()).collect();
        assert_eq!(windows, [100, 100, 0]);
        assert_eq!(connections[2].resize_window(301), None);
        assert_eq!(connections[2].resize_window(300), Some(300), "half of the quota is kept for growth");
        drop(connections);
        assert_eq!(ConnectionMemory::new(&core, &config).window_bytes(), 100);
        assert_eq!(core.window_left.get(), 500);
    }

    #[test]
    fn a_shrunk_window_is_available_to_other_connections() {
        let config = ServerConfig { core_window_bytes: 34 << 20, ..ServerConfig::default() };
        let core = core(&config);
        let control = ConnectionMemory::new(&core, &config);
        assert_eq!((control.shrink_window(), control.shrink_window()), (Some(1 << 20), None));
        assert_eq!(ConnectionMemory::new(&core, &config).window_bytes(), 16 << 20);
        drop(control);
        assert_eq!(core.window_left.get(), 34 << 20);
    }

    #[test]
    fn a_response_is_charged_until_its_last_byte_is_copied() {
        let config = ServerConfig { connection_outbound_bytes: 100, ..ServerConfig::default() };
        let core = core(&config);
        let memory = ConnectionMemory::new(&core, &config);
        let stream = Rc::new(Cell::new(0));
        let mut message = OutMessage::new(&memory, Some(Rc::clone(&stream)), false, Bytes::from(vec![7; 100]));
        assert_eq!((memory.outbound_bytes(), stream.get()), (105, 105));
        assert!(!memory.has_outbound_quota());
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
    fn a_connection_keeps_a_minimum_quota_when_the_core_is_full() {
        let config = ServerConfig { core_outbound_bytes: 1 << 20, ..ServerConfig::default() };
        let core = core(&config);
        let (heavy, light) = (ConnectionMemory::new(&core, &config), ConnectionMemory::new(&core, &config));
        let responses: Vec<_> =
            (0..2).map(|_| OutMessage::new(&heavy, None, false, Bytes::from(vec![0; 1 << 20]))).collect();
        assert!(!heavy.has_outbound_quota());
        assert!(light.has_outbound_quota());
        drop(responses);
        assert!(heavy.has_outbound_quota());
    }

    #[test]
    fn a_charge_ends_with_its_stream() {
        let config = ServerConfig::default();
        let core = core(&config);
        let memory = ConnectionMemory::new(&core, &config);
        let mut charge = InboundCharge::new(&memory);
        charge.record_received(10);
        assert!(charge.reserve(5, &mut Context::from_waker(Waker::noop())));
        assert_eq!(core.metrics.inbound_bytes.get(), 15);
        charge.discharge();
        assert_eq!(core.metrics.inbound_bytes.get(), 0);
        charge.record_received(7);
        drop(charge);
        assert_eq!(memory.inbound.get(), 0);
    }

    #[derive(Default)]
    struct Woken(std::sync::atomic::AtomicUsize);

    impl std::task::Wake for Woken {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        }
    }

    /// Returns a wake counter and its waker.
    fn waker() -> (std::sync::Arc<Woken>, Waker) {
        let woken = std::sync::Arc::new(Woken::default());
        (std::sync::Arc::clone(&woken), Waker::from(woken))
    }

    #[test]
    fn one_message_at_a_time_exceeds_the_quota_until_consumed() {
        let config = ServerConfig { core_inbound_bytes: 100, ..ServerConfig::default() };
        let core = core(&config);
        let memories = [ConnectionMemory::new(&core, &config), ConnectionMemory::new(&core, &config)];
        let [mut first, mut second] = [InboundCharge::new(&memories[0]), InboundCharge::new(&memories[1])];
        let (woken, waker) = waker();
        let cx = &mut Context::from_waker(&waker);
        assert!(first.reserve(500, cx), "the head of the queue may exceed the quota");
        assert_eq!(first.queue_position(), QueuePosition::Head);
        assert!(!second.reserve(1, cx));
        first.finish_message();
        assert!(!second.reserve(1, cx), "the message is complete but not consumed");
        assert_eq!(second.queue_position(), QueuePosition::Queued);
        let before = woken.0.load(std::sync::atomic::Ordering::SeqCst);
        first.discharge();
        assert!(woken.0.load(std::sync::atomic::Ordering::SeqCst) > before, "the next waiter is woken");
        assert!(second.reserve(1, cx));
        assert_eq!(core.metrics.inbound_bytes.get(), 1);
    }

    #[test]
    fn a_connection_over_its_own_quota_still_wakes_waiters_for_the_core_quota() {
        let config =
            ServerConfig { core_inbound_bytes: 1000, connection_inbound_bytes: 400, ..ServerConfig::default() };
        let core = core(&config);
        let (heavy, light) = (ConnectionMemory::new(&core, &config), ConnectionMemory::new(&core, &config));
        let mut charges: Vec<_> = (0..3).map(|_| InboundCharge::new(&heavy)).collect();
        charges.iter_mut().for_each(|charge| charge.record_received(450));
        let (woken, waker) = waker();
        let mut waiting = InboundCharge::new(&light);
        let blocker = charges[0].enqueue(&mut Context::from_waker(Waker::noop()));
        assert!(blocker, "another stream heads the queue");
        assert!(!waiting.reserve(10, &mut Context::from_waker(&waker)));
        charges.pop();
        assert_eq!(woken.0.load(std::sync::atomic::Ordering::SeqCst), 1, "the core is below its quota");
        assert!(waiting.reserve(10, &mut Context::from_waker(&waker)));
    }

    #[test]
    fn closing_a_connection_wakes_waiters_for_the_core_outbound_quota() {
        let config = ServerConfig { core_outbound_bytes: 1 << 20, ..ServerConfig::default() };
        let core = core(&config);
        let (heavy, light) = (ConnectionMemory::new(&core, &config), ConnectionMemory::new(&core, &config));
        let response = OutMessage::new(&heavy, None, false, Bytes::from(vec![0; 1 << 20]));
        let own = OutMessage::new(&light, None, false, Bytes::from(vec![0; OUTBOUND_GUARANTEED_BYTES as usize]));
        assert!(!light.has_outbound_quota());
        let (woken, waker) = waker();
        light.wait_for_outbound_quota(&waker);
        light.wait_for_outbound_quota(&waker);
        assert_eq!(core.outbound_waiters.borrow().len(), 1, "a connection is registered once");
        drop(response);
        assert_eq!(woken.0.load(std::sync::atomic::Ordering::SeqCst), 0);
        // A handler's task may keep `heavy` alive after its connection has closed.
        heavy.close();
        assert_eq!(woken.0.load(std::sync::atomic::Ordering::SeqCst), 1);
        assert!(light.has_outbound_quota());
        drop(own);
    }
}
