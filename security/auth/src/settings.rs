//! The part of authorization that each process has in its configuration, where no change of the policy can reach it.

use serde::{Deserialize, Serialize};

/// Values of `security.authorization.mode`, weakest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Every client with a valid certificate may do everything.
    #[default]
    Off,
    /// Calls that the policy denies are logged, and served.
    Log,
    /// Calls that the policy denies are logged and refused.
    Enforce,
}

impl std::fmt::Display for Mode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// The keys under `security.authorization`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// What happens to a denied call.
    pub mode: Mode,
    /// The common names of nodes and PD members.
    pub nodes: Vec<String>,
    /// The common names that always have the role `admin`.
    pub admins: Vec<String>,
}
