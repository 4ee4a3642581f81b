//! The integration tests of `net`, in one binary to save link time.

mod channel;
mod common;
mod hostile;
mod http1;
mod http2;
mod lifecycle;
mod tls;
mod tonic;
