//! Declares the keys that only a PD member has. Its `log` and `security` keys are those of a node.

#![allow(unreachable_pub, reason = "the macro also defines the public configuration of a node")]

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::config::keys::{Key, keys};
use crate::config::values::{addresses, integer, list, path, size, string};

keys! {
    /// Name of this member. Through a link named `pd-server`, the default is `pd-` and the host name.
    #[key("name", "string")]
    name: String = "pd".into(),
    /// Data directory; required. Through a link named `pd-server`, the default is `default.` and the name.
    #[key("data-dir", "path")]
    data_dir: PathBuf = PathBuf::new(),
    /// Listen addresses for gRPC and HTTP.
    #[key("client-urls", "addresses")]
    client_urls: Vec<String> = vec!["http://127.0.0.1:2379".into()],
    /// The URL that clients and other members use. Only the first of a list is advertised.
    #[key("advertise-client-urls", "list")]
    advertise_client_urls: Vec<String> = Vec::new(),
    /// Further listen addresses, at which the members of a new cluster find each other.
    #[key("peer-urls", "addresses")]
    peer_urls: Vec<String> = Vec::new(),
    /// The URLs at which other members reach `peer-urls`. One of them must be this member's in `initial-cluster`.
    #[key("advertise-peer-urls", "addresses")]
    advertise_peer_urls: Vec<String> = Vec::new(),
    /// All members of a new cluster, as `name=URL`. With `peer-urls` or `advertise-peer-urls`, these are peer URLs.
    #[key("initial-cluster", "list")]
    initial_cluster: Vec<String> = Vec::new(),
    /// URLs of members of a running cluster, which this member joins if its data directory is empty.
    #[key("join", "list")]
    join: Vec<String> = Vec::new(),
    /// Limit of the keys and values that clients store in PD, all of which are in memory. 0 selects the default.
    #[key("quota-backend-bytes", "size")]
    quota_backend_bytes: u64 = pd::PdConfig::default().quota_backend_bytes as u64,
    /// Open connections from which clients are refused. Nodes, members and health checks have a reserve. 0 derives it
    /// from the memory and the limit of open files.
    #[key("max-connections", "integer")]
    max_connections: u64 = 0,
    /// Keyspaces that this member creates as the leader, if they are missing. After a recovery of PD, it only warns.
    #[key("keyspace.pre-alloc", "list")]
    initial_keyspaces: Vec<String> = Vec::new(),
}
