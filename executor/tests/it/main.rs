//! The same tests on every real backend. Where io_uring is forbidden, the tests that need it say so and pass.

mod blocking;
mod files;
mod mailbox;
mod net;
mod process;
mod support;
mod tasks;
mod time;
