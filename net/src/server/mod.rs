//! The server for gRPC and plain HTTP.

mod accept;
mod arrival;
mod browser;
mod call;
mod call_set;
mod connection;
pub(crate) mod departure;
pub(crate) mod http1;
mod lifecycle;
pub(crate) mod plain;
mod plain_call;
mod reader;
mod refusal_log;
mod reserve;
mod router;
mod shared;
mod sniff;
mod suspects;
mod waker;
mod window;
mod writer;

pub use arrival::call_arrival;
pub use router::Router;
pub(crate) use shared::CoreShared;

use crate::acceptor::{ConnectionGuard, PlacedConnection};
use crate::config::ServerConfig;
use crate::memory::CoreMemory;
use crate::metrics::{NetMetrics, add, sub};
use crate::server::plain::HttpHandler;
use executor::io::{AsyncRead, AsyncWrite};
use executor::net::TcpStream;
use lifecycle::{Lifecycle, Phase};
use refusal_log::RefusalLog;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// A server on one core. Clones share its state.
#[derive(Clone)]
pub struct Server {
    shared: Rc<CoreShared>,
}

impl Server {
    /// Creates a server for the services of `router`, and for plain HTTP if `http` is set. With [`ServerConfig::tls`],
    /// it accepts only TLS connections.
    pub fn new(
        router: Rc<Router>,
        http: Option<Rc<dyn HttpHandler>>,
        config: ServerConfig,
        metrics: Rc<NetMetrics>,
    ) -> Server {
        assert!(config.authorizer.is_none() || config.tls.is_some(), "authorization needs TLS");
        let router = if config.authorizer.is_some() { Rc::new(router.guarded()) } else { router };
        let memory = CoreMemory::new(&config, Rc::clone(&metrics));
        Server {
            shared: Rc::new(CoreShared {
                config,
                router,
                http,
                metrics,
                memory,
                reserve: Default::default(),
                refusals: Cell::new(0),
                refusal_log: RefusalLog::default(),
                suspects: Default::default(),
                lifecycle: Lifecycle::default(),
                connection_wakers: RefCell::default(),
            }),
        }
    }

    /// Serves one connection until it closes. The handlers run inside this future, and are dropped with it.
    pub async fn serve(&self, stream: TcpStream) {
        self.serve_tcp(stream, None).await;
    }

    /// Serves a connection that an [`Acceptor`](crate::Acceptor) has placed on this core.
    pub async fn serve_placed(&self, placed: PlacedConnection) {
        // An error means that the client has disconnected.
        if let Ok(stream) = TcpStream::from_handoff(placed.stream) {
            self.serve_tcp(stream, Some(placed.guard)).await;
        }
    }

    async fn serve_tcp(&self, stream: TcpStream, guard: Option<ConnectionGuard>) {
        // Nagle's algorithm would delay small responses. An error means that the client has disconnected.
        let _ = stream.set_nodelay(true);
        let peer = stream.peer_addr().ok();
        self.serve_guarded(stream, peer, guard).await;
    }

    /// Serves one connection over an arbitrary byte stream.
    pub async fn serve_stream<S>(&self, stream: S, peer: Option<SocketAddr>)
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        self.serve_guarded(stream, peer, None).await;
    }

    /// Stops accepting work, and returns immediately. New connections are refused. HTTP/2 connections receive GOAWAY
    /// and close when their calls finish. HTTP/1.1 connections close after the current response. Client-streaming and
    /// bidirectional handlers receive UNAVAILABLE from their request stream after the last buffered message.
    pub fn drain(&self) {
        self.shared.advance(Phase::Draining);
    }

    /// Drains the server, and waits up to `limit` for all connections to close. Then it aborts the remaining
    /// connections, drops their handlers, and returns their number.
    pub async fn stop(&self, limit: Duration) -> u64 {
        self.drain();
        let lifecycle = &self.shared.lifecycle;
        // A timeout shows in the number of open connections.
        let _ = executor::timeout(limit, lifecycle.wait_idle()).await;
        let left = lifecycle.open();
        self.shared.advance(Phase::Closing);
        // The connections close the next time their tasks are polled.
        lifecycle.wait_idle().await;
        left
    }

    /// Closes the connections of those `clients` that have read nothing for two seconds, without the usual timeout.
    pub fn evict_if_stalled(&self, clients: &[SocketAddr]) {
        self.shared.suspects.add(clients, executor::now());
        self.shared.wake_connections();
    }

    /// Returns the server's metrics.
    pub fn metrics(&self) -> &Rc<NetMetrics> {
        &self.shared.metrics
    }
}

/// Counts a connection as open until it is dropped.
struct OpenConnection<'a>(&'a CoreShared);

impl OpenConnection<'_> {
    fn new(core: &CoreShared) -> OpenConnection<'_> {
        add(&core.metrics.connections_total, 1);
        add(&core.metrics.connections, 1);
        core.lifecycle.connection_opened();
        OpenConnection(core)
    }
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        sub(&self.0.metrics.connections, 1);
        self.0.lifecycle.connection_closed();
    }
}
