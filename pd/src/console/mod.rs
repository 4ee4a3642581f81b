//! The web console: a read-only page. Every member serves the page's files, and the leader serves its data. The size of
//! a response does not depend on the number of regions.

mod files;
mod tag;
mod usage;
mod view;

pub(crate) use files::file;
pub(crate) use usage::usage;
pub(crate) use view::{heat_map, state};
