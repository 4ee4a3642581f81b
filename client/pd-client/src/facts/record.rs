//! The record of the facts. Two copies of it can always be joined, so a PD that has lost changes gets them back from any node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ClusterFacts, Fact};

const FORMAT: u32 = 1;

/// The names that authorization takes from the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerNames {
    /// `security.authorization.nodes`.
    pub nodes: Vec<String>,
    /// `security.authorization.admins`.
    pub admins: Vec<String>,
}

impl ServerNames {
    /// Takes each empty list from `other`.
    pub fn or(self, other: &ServerNames) -> ServerNames {
        let or = |own: Vec<String>, other: &[String]| if own.is_empty() { other.to_vec() } else { own };
        ServerNames { nodes: or(self.nodes, &other.nodes), admins: or(self.admins, &other.admins) }
    }
}

/// The facts of a cluster, with what is needed to tell the newer of two values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactsRecord {
    /// The cluster that the record describes.
    pub cluster_id: u64,
    /// The values.
    pub facts: ClusterFacts,
    /// When an administrator last set each fact, in PD's milliseconds. Between two such commands, a value only rises.
    commands: BTreeMap<Fact, u64>,
    names: ServerNames,
    name_changes: u64,
}

/// The value of the key. See docs/reference/formats.md.
#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    state: T,
}

impl FactsRecord {
    /// The prefix of the record's and the reports' keys in etcd.
    pub const PREFIX: &str = "/basalt/facts/";
    /// The record's key.
    pub const KEY: &str = "/basalt/facts/record";

    /// Creates the first record of a cluster.
    pub fn new(cluster_id: u64, facts: ClusterFacts) -> FactsRecord {
        FactsRecord { cluster_id, facts, commands: BTreeMap::new(), names: ServerNames::default(), name_changes: 0 }
    }

    /// Returns the names for a process that inherits its authorization.
    pub fn names(&self) -> &ServerNames {
        &self.names
    }

    /// Takes the names of a node that starts with authorization.
    pub fn set_names(&mut self, names: ServerNames) {
        if names != self.names {
            (self.names, self.name_changes) = (names, self.name_changes + 1);
        }
    }

    /// Takes one value of `wanted` on an administrator's command. It replaces that of all earlier copies, including
    /// those with commands that PD has lost.
    pub fn set(&mut self, fact: Fact, wanted: &ClusterFacts, now_ms: u64) {
        self.facts.take(fact, wanted);
        let last = self.commands.entry(fact).or_default();
        *last = now_ms.max(*last + 1);
    }

    /// Takes from `other` each value that follows a later command, or that is stronger after the same one.
    pub fn join(mut self, other: &FactsRecord) -> FactsRecord {
        for fact in Fact::ALL {
            let [own, theirs] = [&self, other].map(|record| record.commands.get(&fact).copied().unwrap_or(0));
            if theirs > own {
                self.commands.insert(fact, theirs);
            }
            if theirs > own || (theirs == own && self.facts.is_weaker(fact, &other.facts)) {
                self.facts.take(fact, &other.facts);
            }
        }
        if other.name_changes > self.name_changes {
            (self.names, self.name_changes) = (other.names.clone(), other.name_changes);
        }
        self
    }

    /// Returns the value of the key.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&Stored { format: FORMAT, state: self }).expect("plain data is valid JSON")
    }

    /// Parses the value of the key.
    ///
    /// # Errors
    /// It is malformed, or of a later release. The text has the remedy.
    pub fn decode(value: &[u8]) -> Result<FactsRecord, String> {
        match serde_json::from_slice(value) {
            Ok(Stored { format: FORMAT, state }) => Ok(state),
            _ => Err(format!(
                "{} in PD has an unknown format; use the newest release, or delete the key so that the nodes write it again",
                FactsRecord::KEY
            )),
        }
    }
}
