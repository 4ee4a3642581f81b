//! A gRPC server and client over HTTP/2, and plain HTTP on the same port, running on the executor.
//!
//! ```text
//!   Acceptor ── least loaded core ──> Server::serve ── sniff the protocol, TLS if configured
//!                                        ├──> http1 (hyper) ──────────────┬──> HttpHandler
//!                                        └──> server::connection (h2) ─┬──┘
//!                                                                      └─────> Router ──> rpc::Service
//!   stubs ──> Channel ── channel::driver (h2) ──> another process
//! ```
//!
//! - [`Server`] dispatches to [`proto::rpc::Service`]s, and [`Channel`] implements [`proto::rpc::Channel`].
//! - All handlers of a connection run in the connection's task. One poll of that task is a *pass*, and the responses of
//!   a pass go out in one write.
//! - Memory is bounded per connection and per core. See [`ServerConfig`] and the `memory` module.
//!
//! The crate implements only the health and echo services. It never retries a call or starts a thread.

mod acceptor;
mod channel;
mod config;
pub mod echo;
mod exposition;
mod fetch;
mod forward;
// Public for the fuzz targets only.
#[doc(hidden)]
pub mod grpc;
mod guard;
mod guarded_http;
mod health;
pub mod input;
mod memory;
mod metrics;
mod server;
mod socket;
mod tls;

pub use acceptor::{Acceptor, ConnectionCounter, PlacedConnection, Target};
pub use auth::Mode as AuthorizationMode;
pub use channel::{Channel, Transport};
pub use config::{ChannelConfig, ServerConfig, USER_AGENT_KEY};
pub use exposition::encode_metrics;
pub use fetch::fetch;
pub use forward::{MethodPaths, forwarded_context, relay};
pub use guard::{AUDIT_TARGET, AUTHORIZATION_METRICS, Authorizer, Caller, Refusal};
pub use guarded_http::guarded_http;
pub use health::{Health, Serving};
pub use memory::SMALL_WINDOW;
pub use metrics::NetMetrics;
pub use server::departure::Departure;
pub use server::plain::{HttpHandler, HttpRequest, HttpResponse};
pub use server::{Router, Server, call_arrival};
pub use tls::{CertificateInfo, Expiry, Reload, ReloadCounts, TLS_RELOAD_METRICS, Tls, TlsConfig, TlsError};
