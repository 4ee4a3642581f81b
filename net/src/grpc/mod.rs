//! The gRPC layer over HTTP/2: message framing, timeouts, metadata, statuses and compression. It performs no I/O.

pub mod gzip;
pub mod headers;
pub mod message;
pub mod status;
pub mod timeout;
