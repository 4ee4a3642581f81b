//! Authorization: who may make which call on which keys. docs/authorization.md is the manual.
//!
//! ```text
//!   Settings (configuration) ─┐
//!                             ├─▶ Rights of one user ─┐
//!   Policy (stored in PD) ────┘                       ├─▶ allowed, or a Denial
//!   table: the Rule of a method, command or route ────┘
//! ```
//!
//! The common name of a client's certificate is its user. A call without a rule is denied. The crate does no I/O.

pub mod audit;
mod builtin;
mod change;
mod command;
mod denial;
mod difference;
mod keyspaces;
mod log_limit;
mod messages;
mod policy;
pub mod resource_groups;
mod rights;
mod rule;
mod settings;
pub mod table;
#[cfg(test)]
mod timestamp_tests;

pub use builtin::Roles;
pub use change::{Change, ChangeError};
pub use command::{Admission, Command};
pub use denial::Denial;
pub use log_limit::LogLimit;
pub use policy::{Access, Grant, Keyspace, POLICY_KEY, Policy, PolicyError};
pub use rights::Rights;
pub use rule::Rule;
pub use settings::{Mode, Settings};
