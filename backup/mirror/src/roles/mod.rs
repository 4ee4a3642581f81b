//! The changes of a role that any process may finish, once a command has begun them.

mod open;
mod rewinding;
pub(crate) mod tikv_guards;

pub(crate) use open::open;
pub use rewinding::Rewound;
pub(crate) use rewinding::{end_flashbacks, finish_rewinding};
