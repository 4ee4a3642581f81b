//! Network metrics.

use std::cell::Cell;

pub(crate) use base::metrics::add;

base::metrics! {
    /// The network metrics of one core. They are plain cells, because no other core writes them.
    pub struct NetMetrics("basalt_net_", ["core"]) {
        Counter connections_total "Connections accepted.";
        Gauge connections "Open connections.";
        Counter connections_refused_total "Connections refused because the core was at its limit or shutting down.";
        Counter tls_handshakes_total "Successful TLS handshakes, as server or client.";
        Counter tls_refused_total "Connections whose TLS handshake failed or timed out, or where one side lacked TLS.";
        Gauge streams "Open calls.";
        Counter requests_total "gRPC calls started.";
        Counter errors_total "gRPC calls that ended with a status other than OK.";
        Counter cancelled_total "Calls that the client cancelled before the response.";
        Counter deadlines_total "Calls that exceeded their deadline while being handled.";
        Counter refused_total "Calls refused because of a memory quota or a count limit.";
        Counter http1_requests_total "HTTP/1.1 requests.";
        Counter http2_requests_total "HTTP/2 requests that are not gRPC calls.";
        Counter received_bytes_total "Bytes read from sockets. With TLS, this counts plaintext.";
        Counter sent_bytes_total "Bytes written to sockets. With TLS, this counts plaintext.";
        Counter socket_reads_total "Socket reads that returned data.";
        Counter socket_writes_total "Writes to sockets.";
        Counter floods_total "Connections closed for abuse of HTTP/2, such as a flood of resets or control frames.";
        Counter stalled_total "Connections closed because the client stopped reading, or did not finish sending.";
        Gauge inbound_bytes "Bytes of buffered and in-flight requests.";
        Gauge outbound_bytes "Bytes of unwritten responses.";
    }
}

pub(crate) fn sub(gauge: &Cell<u64>, by: u64) {
    assert!(gauge.get() >= by, "gauge below zero");
    gauge.set(gauge.get() - by);
}
