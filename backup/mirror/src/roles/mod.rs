//! The changes of a role that any process may finish, once a command has begun them.

mod fence;
mod open;
mod rewinding;
pub(crate) mod tikv_guards;
mod tikv_undo;

pub(crate) use fence::{fence_for_good, fence_former};
pub(crate) use open::open;
pub use rewinding::Rewound;
pub(crate) use rewinding::{end_flashbacks, finish_rewinding};
