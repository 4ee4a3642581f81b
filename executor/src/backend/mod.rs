pub(crate) mod epoll;
pub(crate) mod glommio;
pub mod sim;
