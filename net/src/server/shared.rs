//! State shared by the connections of a core, and by the calls of a connection.

use crate::config::ServerConfig;
use crate::guard::Caller;
use crate::memory::{ConnectionMemory, CoreMemory};
use crate::metrics::{NetMetrics, add, sub};
use crate::server::plain::HttpHandler;
use crate::server::router::Router;
use base::Instant;
use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use super::lifecycle::{Lifecycle, Phase};
use super::refusal_log::RefusalLog;
use super::waker::ConnectionWaker;

/// State shared by the connections of a server.
pub(crate) struct CoreShared {
    pub(crate) config: ServerConfig,
    pub(crate) router: Rc<Router>,
    pub(crate) http: Option<Rc<dyn HttpHandler>>,
    pub(crate) metrics: Rc<NetMetrics>,
    pub(crate) memory: CoreMemory,
    /// The number of refused connections that are still open, so that their clients can read the refusal.
    pub(crate) refusals: Cell<u64>,
    pub(crate) reserve: super::reserve::Reserve,
    pub(crate) refusal_log: RefusalLog,
    pub(crate) suspects: super::suspects::Suspects,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) connection_wakers: RefCell<Vec<Weak<ConnectionWaker>>>,
}

impl CoreShared {
    /// Returns whether the server has stopped accepting work.
    pub(crate) fn is_draining(&self) -> bool {
        self.lifecycle.phase() >= Phase::Draining
    }

    /// Advances to `phase`, and wakes every HTTP/2 connection.
    pub(crate) fn advance(&self, phase: Phase) {
        self.lifecycle.advance(phase);
        self.wake_connections();
    }

    pub(crate) fn wake_connections(&self) {
        self.connection_wakers.borrow_mut().retain(|waker| match waker.upgrade() {
            Some(waker) => {
                waker.notify();
                true
            }
            None => false,
        });
    }

    /// Registers a new connection's waker. Prunes closed connections when the list is full.
    pub(crate) fn register(&self, waker: &Arc<ConnectionWaker>) {
        let mut wakers = self.connection_wakers.borrow_mut();
        if wakers.len() == wakers.capacity() {
            wakers.retain(|waker| waker.strong_count() > 0);
        }
        wakers.push(Arc::downgrade(waker));
    }
}

/// The other end of a connection.
#[derive(Clone, Default)]
pub(crate) struct Client {
    pub(crate) peer: Option<SocketAddr>,
    /// Set under TLS.
    pub(crate) caller: Option<Rc<Caller>>,
}

/// State shared by the calls of a connection.
pub(crate) struct ConnectionShared {
    pub(crate) core: Rc<CoreShared>,
    pub(crate) memory: Rc<ConnectionMemory>,
    pub(crate) client: Client,
    /// The start time of the current pass, which is one poll of the connection's task.
    pub(crate) now: Cell<Instant>,
    /// The earliest deadline among the calls.
    next_deadline: Cell<Option<Instant>>,
    /// Calls finished since the connection last took this count. Each one lets the client reset one more stream without
    /// triggering the flood detector.
    pub(crate) finished_calls: Cell<u64>,
    /// The number of plain HTTP requests whose handlers are running.
    pub(crate) plain_handlers: Cell<u64>,
    /// Set if the connection was accepted beyond the limit.
    pub(crate) provisional: OnceCell<Rc<super::reserve::Provisional>>,
}

impl ConnectionShared {
    pub(crate) fn new(core: &Rc<CoreShared>, memory: Rc<ConnectionMemory>, client: Client) -> Rc<Self> {
        Rc::new(ConnectionShared {
            core: Rc::clone(core),
            memory,
            client,
            now: Cell::new(executor::now()),
            next_deadline: Cell::new(None),
            finished_calls: Cell::new(0),
            plain_handlers: Cell::new(0),
            provisional: OnceCell::new(),
        })
    }

    pub(crate) fn config(&self) -> &ServerConfig {
        &self.core.config
    }

    pub(crate) fn metrics(&self) -> &NetMetrics {
        &self.core.metrics
    }

    /// Requests a timeout check at or before `at`.
    pub(crate) fn schedule_check(&self, at: Instant) {
        let next = self.next_deadline.get();
        self.next_deadline.set(Some(next.map_or(at, |next| next.min(at))));
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next_deadline.get()
    }

    pub(crate) fn clear_deadline(&self) {
        self.next_deadline.set(None);
    }
}

/// Counts a call as open until it is dropped.
pub(crate) struct OpenCall(Rc<CoreShared>);

impl OpenCall {
    /// Returns `None` if the core is at `calls_max`.
    pub(crate) fn try_new(core: &Rc<CoreShared>) -> Option<OpenCall> {
        if core.metrics.streams.get() >= core.config.calls_max {
            return None;
        }
        add(&core.metrics.streams, 1);
        Some(OpenCall(Rc::clone(core)))
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        sub(&self.0.metrics.streams, 1);
    }
}
