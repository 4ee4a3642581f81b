//! The integration tests of `net`, in one program so that they are linked once.

mod channel;
mod common;
mod hostile;
mod http1;
mod lifecycle;
mod tls;
mod tonic;
