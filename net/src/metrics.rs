//! Network metrics.

use std::cell::Cell;

/// The network metrics of one core. They are plain cells, because no other core writes them.
#[derive(Debug, Default)]
pub struct NetMetrics {
    /// Connections accepted.
    pub connections_total: Cell<u64>,
    /// Open connections.
    pub connections: Cell<u64>,
    /// Connections refused because the core was at its limit or shutting down.
    pub connections_refused_total: Cell<u64>,
    /// Successful TLS handshakes, as server or client.
    pub tls_handshakes_total: Cell<u64>,
    /// Connections refused because the TLS handshake failed or timed out, or because only one side used TLS.
    pub tls_refused_total: Cell<u64>,
    /// Open calls.
    pub streams: Cell<u64>,
    /// gRPC calls started.
    pub requests_total: Cell<u64>,
    /// gRPC calls that ended with a status other than OK.
    pub errors_total: Cell<u64>,
    /// Calls that the client cancelled before the response.
    pub cancelled_total: Cell<u64>,
    /// Calls that exceeded their deadline while being handled.
    pub deadlines_total: Cell<u64>,
    /// Calls refused because of a memory quota or a count limit.
    pub refused_total: Cell<u64>,
    /// HTTP/1.1 requests.
    pub http1_requests_total: Cell<u64>,
    /// Bytes read from sockets. With TLS, this counts plaintext.
    pub received_bytes_total: Cell<u64>,
    /// Bytes written to sockets. With TLS, this counts plaintext.
    pub sent_bytes_total: Cell<u64>,
    /// Socket reads that returned data.
    pub socket_reads_total: Cell<u64>,
    /// Writes to sockets.
    pub socket_writes_total: Cell<u64>,
    /// Connections closed for a flood of resets or control frames, or for another abuse of HTTP/2.
    pub floods_total: Cell<u64>,
    /// Connections closed because the client stopped reading, or did not finish sending.
    pub stalled_total: Cell<u64>,
    /// Bytes of buffered and in-flight requests.
    pub inbound_bytes: Cell<u64>,
    /// Bytes of unwritten responses.
    pub outbound_bytes: Cell<u64>,
}

pub(crate) fn add(counter: &Cell<u64>, by: u64) {
    counter.set(counter.get().wrapping_add(by));
}

pub(crate) fn sub(gauge: &Cell<u64>, by: u64) {
    debug_assert!(gauge.get() >= by, "gauge below zero");
    gauge.set(gauge.get().saturating_sub(by));
}
