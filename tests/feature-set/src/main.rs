//! An empty crate whose manifest depends on everything that the workspace and its tests use.
//!
//! Cargo unifies features over the selected packages, but compiles only what the selected targets need. So
//! `cargo build -p feature-set -p basalt --bin basalt` uses the features of `cargo test --workspace` and compiles no
//! test-only crate. No crate depends on this one.

fn main() {}
