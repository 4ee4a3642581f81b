//! The readers of what the cores have metered: Top SQL's subscribers, and the status port for PD's console.

mod subscription;
mod watch;

pub use crate::shared::{Label, Usage};
pub use subscription::add_service;
pub use watch::{Report, Row, watch};
