//! The backends. None imports another, or the facade that chooses among them.

pub(crate) mod epoll;
pub(crate) mod glommio;
pub mod sim;
pub(crate) mod uring;
