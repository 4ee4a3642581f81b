//! Runs the same tests on every real backend. Without io_uring, the tests that need it are reported as skipped.

mod blocking;
mod files;
mod mailbox;
mod net;
mod process;
mod support;
mod tasks;
mod time;
