//! The interface between services and transports.
//!
//! ```text
//!   PdClient ──> Channel  ~~~ transport ~~~  Service <── PdService ──> Pd (handlers)
//!        messages      bytes              bytes              messages
//! ```
//!
//! The generated code on both sides handles typed messages. The transport (`net`, or a test) moves opaque [`Bytes`].
//! Futures and handles are `!Send` and stay on one core. The module is independent of the runtime.

pub mod call;
mod context;
mod service;
mod status;
mod stream;

pub use context::{CallContext, Metadata};
pub use service::{Channel, LocalFuture, Service, Shape, Streams, refuse};
pub use status::{Code, Status};
pub use stream::{Inbound, Outbound, RawInbound, RawOutbound};

use bytes::Bytes;

/// Decodes a message. Its bytes fields share memory with `message`.
///
/// # Errors
/// INTERNAL, as gRPC specifies, if `message` is malformed or nested more than 100 levels deep.
pub fn decode<M: prost::Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(format!("malformed message: {error}")))
}

/// Encodes a message.
pub fn encode<M: prost::Message>(message: &M) -> Bytes {
    Bytes::from(message.encode_to_vec())
}
