//! What gRPC puts on top of HTTP/2: message framing, time-outs, metadata, statuses, compression. Pure.

pub mod gzip;
pub mod headers;
pub mod message;
pub mod status;
pub mod timeout;
