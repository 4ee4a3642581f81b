pub(crate) mod mailbox;
pub(crate) mod notify;
pub(crate) mod oneshot;
pub(crate) mod remote;
