//! Mutual TLS over any byte stream, using rustls, with certificate reloading.
//!
//! ```text
//!   TlsConfig ── load ──> Tls ── server() / client(): rustls configurations, shared by all cores
//!                          │ reload_if_changed: read, validate and swap changed files
//!                          v
//!   TcpStream ── TlsStream (handshake, records) ──> HTTP/2 or HTTP/1.1
//! ```
//!
//! - Both sides present a certificate from the same CA. A server may restrict the client's name
//!   ([`TlsConfig::cert_allowed_cn`]), and a client verifies the server's host name.
//! - TLS 1.2 and 1.3 are supported. Connections are long-lived, so session resumption is off, and each connection is
//!   verified against the current CA, names and time.
//! - Reloaded certificates apply only to new connections.
//!
//! This module uses only the executor's clock, and never logs a key.

mod allowed_names;
mod certificate;
mod common_name;
mod config;
mod explain;
mod fitness;
mod pem;
mod reload;
mod stream;

pub use certificate::{CertificateInfo, Expiry};
pub(crate) use config::Alpn;
pub use config::{TlsConfig, TlsError};
pub use reload::{Reload, ReloadCounts, TLS_RELOAD_METRICS, Tls};
pub(crate) use stream::TlsStream;

#[cfg(test)]
mod testing;
