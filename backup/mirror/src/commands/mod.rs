//! The commands that change roles, and the comparison. Each checks the state first, and may be repeated after any failure.

mod copy;
mod promote;
mod rewind;
mod saver;
mod start;
mod stop;
mod switch;
mod verify;
mod wait;

pub use copy::{Copied, CopyMode, RawDifference, RawMismatch, copy};
pub use promote::{Promotion, fence_former, promote};
pub use rewind::{Lost, export, rewind};
pub use saver::Saver;
pub use start::start;
pub use stop::stop;
pub use switch::{SwitchOptions, Switched, switch};
pub use verify::{Comparison, Difference, VerifyOptions, verify};
