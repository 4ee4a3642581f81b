//! Connection admission, the TLS handshake and protocol detection.
//!
//! ```text
//!   beyond the limit and its reserve, or draining ──> refused
//!   first byte 0x16 ── TLS configured? ── yes ─> handshake ─> first decrypted bytes ─┐
//!                                      └─ no ──> refused and logged                  │
//!   other first byte ─ TLS configured? ── no ───────────────────────────────────────>┴─> HTTP/2 or HTTP/1.1
//!                                      └─ yes ─> refused and logged
//! ```

use super::connection::{CloseReason, Connection};
use super::lifecycle::Phase;
use super::reserve::Provisional;
use super::shared::Client;
use super::sniff::{Sniffed, sniff};
use super::{OpenConnection, Server};
use crate::acceptor::ConnectionGuard;
use crate::guard::Caller;
use crate::metrics::{add, sub};
use crate::server::http1;
use crate::tls::{Tls, TlsStream};
use base::Instant;
use bytes::Bytes;
use executor::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use futures_util::future::{Either, select};
use h2::Reason;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// What a refused client is told. The log gives the same causes.
const AT_LIMIT: &str = "the server has reached its connection limit; close idle clients, or raise its max-connections";
const TLS_REQUIRED: &str = "this port requires TLS; give the client a CA, a certificate and a key";
const TLS_NOT_CONFIGURED: &str = "this port does not use TLS; configure certificates on both sides or on neither";
/// The refusal for a TLS connection: a fatal `internal_error` alert. TLS has no more specific alert.
const TLS_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 80];
/// How long a refused client has to read the refusal, and how many refused connections may stay open for that at a
/// time. Further refused connections are closed immediately.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(100);
const REFUSALS_MAX: u64 = 64;

/// Why a connection closed before its first request.
enum SetupError {
    Failed(io::Error),
    TimedOut,
    Stopped,
}

/// How a connection was admitted.
struct Admission {
    guard: Option<ConnectionGuard>,
    provisional: Option<Rc<Provisional>>,
}

impl Server {
    pub(super) async fn serve_guarded<S>(&self, mut stream: S, peer: Option<SocketAddr>, guard: Option<ConnectionGuard>)
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let shared = &self.shared;
        let excess = shared.metrics.connections.get().checked_sub(shared.config.connections_max);
        let provisional = excess.and_then(|excess| shared.reserve.admit(excess >= shared.config.reserved_connections));
        if (excess.is_some() && provisional.is_none()) || shared.is_draining() {
            self.refuse_connection(&mut stream, peer).await;
            return;
        }
        let _open = OpenConnection::new(shared);
        let serving = pin!(self.serve_admitted(stream, peer, Admission { guard, provisional: provisional.clone() }));
        let Some(provisional) = provisional else { return serving.await };
        if let Either::Right(_) = select(serving, pin!(provisional.expired())).await {
            add(&shared.metrics.connections_refused_total, 1);
        }
    }

    async fn serve_admitted<S>(&self, mut stream: S, peer: Option<SocketAddr>, admission: Admission)
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let shared = &self.shared;
        let deadline = executor::now() + shared.config.handshake_timeout;
        let Ok(first) = self.setup_step(deadline, sniff(&mut stream)).await else {
            return;
        };
        match (first, &shared.config.tls) {
            (Sniffed::Nothing, _) => {}
            // Boxed, so that the large TLS future does not enlarge the tasks of plaintext servers.
            (Sniffed::Tls(bytes), Some(tls)) => {
                if let Some((stream, first)) = Box::pin(self.accept_tls(stream, bytes, tls, peer, deadline)).await {
                    let name = stream.peer_name().unwrap_or_default();
                    let caller = Some(Caller::new(&name, peer, shared.config.authorizer.clone()));
                    Box::pin(self.serve_http(stream, first, Client { peer, caller }, admission)).await;
                }
            }
            (Sniffed::Tls(_), None) => {
                let reason = "the client uses TLS, but no certificates are configured; \
                              configure them on both sides or on neither";
                self.record_tls_refusal(peer, &reason);
                self.send_refusal(&mut stream, &bad_request(TLS_NOT_CONFIGURED)).await;
            }
            (first, Some(_)) => {
                self.record_tls_refusal(
                    peer,
                    &format_args!("client rejected: it does not speak TLS, but {TLS_REQUIRED}"),
                );
                let refusal = match first {
                    Sniffed::Http2(_) => go_away(Reason::INADEQUATE_SECURITY, TLS_REQUIRED),
                    _ => bad_request(TLS_REQUIRED),
                };
                self.send_refusal(&mut stream, &refusal).await;
            }
            (first, None) => self.serve_http(stream, first, Client { peer, caller: None }, admission).await,
        }
    }

    /// Performs the handshake and detects the protocol inside. Returns `None` if the connection must close.
    async fn accept_tls<S>(
        &self,
        stream: S,
        first: Bytes,
        tls: &Tls,
        peer: Option<SocketAddr>,
        deadline: Instant,
    ) -> Option<(TlsStream<S>, Sniffed)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        tls.refresh().await;
        let mut stream = TlsStream::server(stream, first, tls.server())
            .map_err(|error| self.record_tls_refusal(peer, &error))
            .ok()?;
        match self.setup_step(deadline, stream.handshake()).await {
            Ok(()) => add(&self.shared.metrics.tls_handshakes_total, 1),
            Err(setup_error) => {
                match setup_error {
                    SetupError::Failed(error) => self.record_tls_refusal(peer, &error),
                    SetupError::TimedOut => self.record_tls_refusal(peer, &"the TLS handshake timed out"),
                    SetupError::Stopped => {}
                }
                // Let the client read the TLS alert.
                self.linger(stream.io_mut()).await;
                return None;
            }
        }
        match self.setup_step(deadline, sniff(&mut stream)).await {
            Ok(Sniffed::Tls(_)) => {
                self.record_tls_refusal(peer, &"the client started a second TLS handshake inside TLS");
                None
            }
            Ok(first) => Some((stream, first)),
            Err(_) => None,
        }
    }

    async fn serve_http<S>(&self, stream: S, first: Sniffed, client: Client, admission: Admission)
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let (config, lifecycle) = (&self.shared.config, &self.shared.lifecycle);
        match first {
            Sniffed::Http2(bytes) => {
                let connection = Connection::new(stream, bytes, client, admission.guard, &self.shared);
                admission.provisional.into_iter().for_each(|provisional| connection.restrict(provisional));
                let socket = connection.socket();
                let reason = connection.await;
                if reason == CloseReason::Graceful
                    && let Some(mut stream) = socket.into_io()
                {
                    let linger = http1::linger(&mut stream, config.stalled_write_timeout);
                    lifecycle.run_until(Phase::Closing, linger).await;
                }
            }
            Sniffed::Http1(bytes) => {
                if let Some(handler) = &self.shared.http {
                    let serving = http1::serve(stream, bytes, client, &**handler, &self.shared);
                    lifecycle.run_until(Phase::Closing, serving).await;
                }
            }
            Sniffed::Tls(_) | Sniffed::Nothing => {}
        }
    }

    /// Runs a setup step until `deadline`, or until the server starts draining. The shutdown need not wait for this
    /// connection, which has no request yet. A timeout counts in `stalled_total`.
    async fn setup_step<T>(
        &self,
        deadline: Instant,
        step: impl Future<Output = io::Result<T>>,
    ) -> Result<T, SetupError> {
        let shared = &self.shared;
        let step = shared.lifecycle.run_until(Phase::Draining, step);
        match executor::timeout(deadline.since(executor::now()), step).await {
            Ok(Some(done)) => done.map_err(SetupError::Failed),
            Ok(None) => Err(SetupError::Stopped),
            Err(_) => {
                add(&shared.metrics.stalled_total, 1);
                Err(SetupError::TimedOut)
            }
        }
    }

    /// Counts and logs a connection that is refused because of TLS.
    fn record_tls_refusal(&self, peer: Option<SocketAddr>, reason: &dyn Display) {
        add(&self.shared.metrics.tls_refused_total, 1);
        self.shared.refusal_log.log(peer, reason);
    }

    /// Refuses a connection that is over the limit or arrives during a shutdown.
    async fn refuse_connection(&self, stream: &mut (impl AsyncRead + AsyncWrite + Unpin), peer: Option<SocketAddr>) {
        let shared = &self.shared;
        add(&shared.metrics.connections_refused_total, 1);
        if !shared.is_draining() {
            shared.refusal_log.log(peer, &AT_LIMIT);
        }
        let refusal = match (&shared.config.tls, shared.is_draining()) {
            (Some(_), _) => TLS_ALERT.to_vec(),
            (None, true) => go_away(Reason::NO_ERROR, ""),
            (None, false) => go_away(Reason::ENHANCE_YOUR_CALM, AT_LIMIT),
        };
        self.send_refusal(stream, &refusal).await;
    }

    /// Makes a best effort to send the last bytes of a refused connection.
    async fn send_refusal(&self, stream: &mut (impl AsyncRead + AsyncWrite + Unpin), refusal: &[u8]) {
        let shared = &self.shared;
        if shared.refusals.get() < REFUSALS_MAX {
            add(&shared.refusals, 1);
            let written = executor::timeout(REFUSAL_TIMEOUT, stream.write_all(refusal)).await;
            if matches!(written, Ok(Ok(()))) {
                http1::linger(stream, REFUSAL_TIMEOUT).await;
            }
            sub(&shared.refusals, 1);
        }
    }

    /// Gives a refused client time to read the reason.
    async fn linger(&self, stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
        let shared = &self.shared;
        if shared.refusals.get() < REFUSALS_MAX {
            add(&shared.refusals, 1);
            http1::linger(stream, REFUSAL_TIMEOUT).await;
            sub(&shared.refusals, 1);
        }
    }
}

/// Returns an empty SETTINGS frame, and a GOAWAY frame with `text` as its debug data.
fn go_away(reason: Reason, text: &str) -> Vec<u8> {
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    /// The type, flags and stream of the frame, and the last stream that was processed.
    const GO_AWAY: [u8; 10] = [7, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let length = (8 + text.len() as u32).to_be_bytes();
    [&SETTINGS, &length[1..], &GO_AWAY, &u32::from(reason).to_be_bytes(), text.as_bytes()].concat()
}

fn bad_request(text: &str) -> Vec<u8> {
    let headers = format!("content-type: text/plain\r\ncontent-length: {}\r\nconnection: close", text.len() + 1);
    format!("HTTP/1.1 400 Bad Request\r\n{headers}\r\n\r\n{text}\n").into()
}
