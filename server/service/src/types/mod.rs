//! What all handlers share, without any state: commands, errors, responses and the cost of a request.

pub(crate) mod arena;
pub(crate) mod command;
pub(crate) mod details;
pub(crate) mod errors;
pub(crate) mod header;
pub(crate) mod response;
pub(crate) mod response_quota;
pub(crate) mod stage;
pub(crate) mod tracker;
pub(crate) mod undetermined;
