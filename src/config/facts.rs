//! The keys that set the [cluster facts](pd_client::ClusterFacts), and inherit them if they are absent.

use anyhow::{Context as _, Result};
use pd_client::{AbsentKeys, DataFormat, Inheritance, ServerNames};

use super::Config;

/// Returns the keys of the facts that are not among those `given`.
pub(super) fn absent_keys(given: &[&str]) -> AbsentKeys {
    let lacks = |key| !given.contains(&key);
    AbsentKeys {
        api_version: lacks("storage.api-version"),
        enable_ttl: lacks("storage.enable-ttl"),
        authorization_mode: lacks("security.authorization.mode"),
        encryption_method: lacks("security.encryption.data-encryption-method"),
        gc_life_time: lacks("basalt.gc-life-time"),
        entry_max_size: lacks("raftstore.raft-entry-max-size"),
    }
}

impl super::Notes {
    /// Returns the keys of a node that inherit the cluster's value.
    pub fn absent_keys(&self) -> AbsentKeys {
        absent_keys(&Vec::from_iter(self.given.iter().map(String::as_str)))
    }
}

impl Config {
    /// Returns the configured names of the nodes and the administrators.
    pub(super) fn server_names(&self) -> ServerNames {
        ServerNames { nodes: self.authorization_nodes.clone(), admins: self.authorization_admins.clone() }
    }

    /// Gives the `absent` keys their inherited values. The node turns encryption on by itself.
    ///
    /// # Errors
    /// The node's certificate does not suit the cluster's authorization.
    pub fn inherit(&mut self, absent: AbsentKeys, Inheritance { facts, names }: &Inheritance) -> Result<()> {
        if absent.api_version {
            self.api_version = if facts.format == DataFormat::V2 { 2 } else { 1 };
        }
        if absent.enable_ttl {
            self.enable_ttl = facts.format != DataFormat::V1;
        }
        if absent.gc_life_time {
            self.gc_life_time = facts.gc_life_time();
        }
        if absent.entry_max_size {
            self.raft_entry_max_size = facts.entry_bytes_max;
        }
        if absent.authorization_mode && facts.authorization != auth::Mode::Off {
            let ServerNames { nodes, admins } = self.server_names().or(names);
            (self.authorization_mode, self.authorization_nodes, self.authorization_admins) =
                (facts.authorization, nodes, admins);
        }
        self.check_authorization().context("failed to inherit the cluster's security.authorization")
    }
}
