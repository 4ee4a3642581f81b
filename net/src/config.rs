//! Server and channel configuration.

use crate::guard::Authorizer;
use crate::tls::Tls;
use proto::rpc::Metadata;
use std::sync::Arc;
use std::time::Duration;

/// The metadata that holds a client's user agent; see [`ServerConfig::passes_user_agent`].
pub const USER_AGENT_KEY: &str = "basalt-user-agent";

/// Configuration of a [`Server`](crate::Server): timeouts, and resource limits per connection and per core.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct ServerConfig {
    /// Initial HTTP/2 stream window, in bytes. It grows up to eightfold while it limits a client. Default: 2 MiB, as in
    /// TiKV.
    #[default(2 << 20)]
    pub stream_window_bytes: u32,
    /// Initial HTTP/2 connection window, in bytes, reserved from the first half of `core_window_bytes`. If too little
    /// is left, the connection starts with HTTP/2's default of 64 KiB and grows with use. Default: 16 MiB, so that a
    /// few streams with slow handlers do not block the others.
    #[default(16 << 20)]
    pub connection_window_bytes: u32,
    /// Limit on the sum of a core's connection windows, in bytes. Default: 512 MiB.
    #[default(512 << 20)]
    pub core_window_bytes: u64,
    /// Maximum open streams per connection. Further streams are refused, which is safe to retry. Default: 1024, as in
    /// TiKV.
    #[default(1024)]
    pub streams_max: u32,
    /// Maximum HTTP/2 frame size, in bytes. Default: 256 KiB, so that clients that honor the setting (h2, gRPC C++)
    /// send a large message in few frames.
    #[default(256 << 10)]
    pub frame_bytes_max: u32,
    /// Maximum decompressed size of a request's headers, in bytes. Default: 32 KiB. Clients send less than 1 KiB.
    #[default(32 << 10)]
    pub header_bytes_max: u32,
    /// Maximum decompressed message size, in bytes. Default: 256 MiB, because batches are limited by count, not by
    /// size.
    #[default(256 << 20)]
    pub message_bytes_max: usize,
    /// A core's [quota](base::quota) for requests, from their first byte until their response. Default: 768 MiB.
    #[default(768 << 20)]
    pub core_inbound_bytes: u64,
    /// A core's quota for unwritten responses. Above its share, a connection accepts no new calls. Default: 256 MiB.
    #[default(256 << 20)]
    pub core_outbound_bytes: u64,
    /// A stream's quota for unwritten responses, in bytes. Above it, the handler waits. Default: 1 MiB.
    #[default(1 << 20)]
    pub stream_outbound_bytes: u64,
    /// Connections per core from which clients are refused. Default: 4096.
    #[default(4096)]
    pub connections_max: u64,
    /// Further connections per core for Basalt's own processes, health checks and plain HTTP. Default: 0.
    pub reserved_connections: u64,
    /// Maximum calls in progress per core. Further calls fail with RESOURCE_EXHAUSTED. Default: 65536.
    #[default(65_536)]
    pub calls_max: u64,
    /// Timeout for the TLS handshake and the client's first bytes. It then applies again to the client's first HTTP/2
    /// SETTINGS frame. Default: 10 s.
    #[default(Duration::from_secs(10))]
    pub handshake_timeout: Duration,
    /// Timeout for progress on a partial frame, header block or message, and for a whole plain HTTP request.
    /// Default: 30 s.
    #[default(Duration::from_secs(30))]
    pub half_sent_timeout: Duration,
    /// How long output may wait for a client that does not read, before the connection is closed. Default: 30 s.
    #[default(Duration::from_secs(30))]
    pub stalled_write_timeout: Duration,
    /// How long a unary call may wait for `core_inbound_bytes` before it is refused. A stream waits without a limit. The
    /// message with the overdraft may make no progress for twice as long. Default: 5 s.
    #[default(Duration::from_secs(5))]
    pub memory_wait: Duration,
    /// Time without a read after which the server pings a client. `None` disables pings. Default: 60 s, which only has
    /// to detect dead clients, because live clients ping sooner.
    #[default(Some(Duration::from_secs(60)))]
    pub keepalive_interval: Option<Duration>,
    /// How long a client may take to acknowledge a ping, before the connection is closed. Default: 20 s.
    #[default(Duration::from_secs(20))]
    pub keepalive_timeout: Duration,
    /// Burst limit for a client's frames that make no progress, such as pings, settings, window updates and priorities.
    /// Requests, data frames and time replenish it. Default: 10,000.
    #[default(10_000)]
    pub control_frames_burst: u32,
    /// Burst limit for a client's stream resets. A quarter of it is replenished per second. Default: 4,000, so that a
    /// client's 1,024 calls can time out together a few times.
    #[default(4_000)]
    pub resets_burst: u32,
    /// Whether to gzip responses of at least 1 KiB for clients that accept it. Default: off, because CPU costs more
    /// than bandwidth within a data center.
    pub gzip: bool,
    /// Whether handlers get the user agent as the metadata [`USER_AGENT_KEY`]. A forwarded call keeps that of its
    /// original client. Default: off, which saves allocations in each call.
    pub passes_user_agent: bool,
    /// Maximum size of the body of a plain HTTP request, in bytes. It also applies over HTTP/2. Default: 1 MiB.
    #[default(1 << 20)]
    pub http1_body_bytes_max: usize,
    /// Idle timeout of an HTTP/1.1 connection between requests. Default: 75 s, slightly above that of common clients.
    #[default(Duration::from_secs(75))]
    pub http1_idle_timeout: Duration,
    /// The names under which a browser is served without TLS, besides IP addresses and `localhost`. Of an address or a
    /// URL, only the host counts. Default: none.
    pub browser_hosts: Vec<String>,
    /// If set, the server accepts only mutual TLS. Otherwise it accepts only plaintext. Default: `None`.
    pub tls: Option<Tls>,
    /// If set, each gRPC call must pass its rule, and so must each request to a [`guarded_http`](crate::guarded_http())
    /// handler. It needs `tls`. Default: `None`.
    pub authorizer: Option<Arc<Authorizer>>,
}

/// Configuration of a [`Channel`](crate::Channel).
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct ChannelConfig {
    /// HTTP/2 stream window, in bytes. Default: 2 MiB.
    #[default(2 << 20)]
    pub stream_window_bytes: u32,
    /// HTTP/2 connection window, in bytes. Default: 16 MiB.
    #[default(16 << 20)]
    pub connection_window_bytes: u32,
    /// Maximum size of a received message, in bytes. Default: 256 MiB.
    #[default(256 << 20)]
    pub message_bytes_max: usize,
    /// A stream's quota for unwritten requests, in bytes. Above it, the sender waits. Default: 1 MiB.
    #[default(1 << 20)]
    pub stream_outbound_bytes: u64,
    /// Timeout for connecting, including the DNS lookup and the TLS handshake. Default: 3 s.
    #[default(Duration::from_secs(3))]
    pub connect_timeout: Duration,
    /// Initial reconnect backoff, multiplied by 1.6 per failure. Calls fail immediately during it. Default: 100 ms.
    #[default(Duration::from_millis(100))]
    pub backoff_min: Duration,
    /// Maximum reconnect backoff. Default: 3 s.
    #[default(Duration::from_secs(3))]
    pub backoff_max: Duration,
    /// Time without a read, while calls are open, after which the channel pings the server. `None` disables pings.
    /// Default: 10 s, as in TiKV's clients.
    #[default(Some(Duration::from_secs(10)))]
    pub keepalive_interval: Option<Duration>,
    /// How long the server may take to acknowledge a ping, before the connection is closed. Default: 3 s.
    #[default(Duration::from_secs(3))]
    pub keepalive_timeout: Duration,
    /// The slowest link to allow for. A ping queues behind earlier writes, so their transfer time at this rate is added
    /// to `keepalive_timeout`, up to `stalled_write_timeout`. Default: `None`, which adds nothing.
    pub keepalive_bytes_per_second: Option<u64>,
    /// How long output may wait for a server that does not read. Default: 30 s.
    #[default(Duration::from_secs(30))]
    pub stalled_write_timeout: Duration,
    /// `TCP_USER_TIMEOUT`: how long sent bytes may stay unacknowledged before the connection is closed. A slow link
    /// does not trigger it. Default: `None`, which leaves the kernel's limit of about 15 minutes.
    pub user_timeout: Option<Duration>,
    /// Metadata that is added to every call. Default: empty.
    #[default(Metadata::new())]
    pub metadata: Metadata,
    /// If set, every connection uses mutual TLS regardless of the address's scheme. TiKV's clients do the same, because
    /// addresses from PD have no scheme or the wrong one. If unset, `https://` addresses fail. Default: `None`.
    pub tls: Option<Tls>,
}
