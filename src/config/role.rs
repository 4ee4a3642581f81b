//! The keys of each server role, and what is known about those of the TiKV or PD program that it replaces.

use super::keys::KEYS;
use super::{member, node, security};

/// Sections of TiKV's configuration. An unknown key in one of them is ignored with a warning.
pub(crate) const TIKV_SECTIONS: [&str; 27] = [
    "backup",
    "backup-stream",
    "causal-ts",
    "cdc",
    "coprocessor",
    "coprocessor-v2",
    "gc",
    "import",
    "in-memory-engine",
    "log",
    "log-backup",
    "memory",
    "metric",
    "pd",
    "pessimistic-txn",
    "quota",
    "raft-engine",
    "raftdb",
    "raftstore",
    "readpool",
    "resolved-ts",
    "resource-control",
    "resource-metering",
    "rocksdb",
    "server",
    "split",
    "storage",
];

/// TiKV's keys without a section that are ignored with a warning.
pub(crate) const TIKV_TOP_LEVEL: [&str; 7] = [
    "abort-on-panic",
    "enable-io-snoop",
    "log-rotation-timespan",
    "memory-usage-high-water",
    "panic-when-unexpected-key-or-data",
    "slow-log-file",
    "slow-log-threshold",
];

/// PD's sections and keys without a section, in which an unknown key is ignored with a warning.
pub(crate) const PD_TOP_LEVEL: [&str; 31] = [
    "auto-compaction-mode",
    "auto-compaction-retention",
    "cluster-version",
    "controller",
    "dashboard",
    "election-interval",
    "enable-grpc-gateway",
    "enable-local-tso",
    "enable-prevote",
    "initial-cluster-state",
    "initial-cluster-token",
    "keyspace",
    "keyspaces",
    "label-property",
    "labels",
    "lease",
    "log",
    "max-concurrent-tso-proxy-streamings",
    "max-request-bytes",
    "metric",
    "micro-service",
    "namespace",
    "namespace-classifier",
    "pd-server",
    "replication",
    "replication-mode",
    "schedule",
    "tick-interval",
    "tso-proxy-recv-from-client-timeout",
    "tso-save-interval",
    "tso-update-physical-interval",
];

/// Other names of keys. If a file has both names, the second one counts.
pub(crate) const ALIASES: [(&str, &str); 4] = [
    ("log-level", "log.level"),
    ("log-file", "log.file.filename"),
    ("log-format", "log.format"),
    ("security.cacert-path", "security.ca-path"),
];

/// The beginnings of the node's keys whose faulty value in a file is a mistake that a restart skips. Release 0.1.0
/// ignores these keys, so the file of a running node may have any value for them.
const SKIPPABLE: [&str; 18] = [
    "backup.",
    "cdc.",
    "gc.ratio-threshold",
    "log-backup.",
    "log.",
    "memory-usage-limit",
    "pd.",
    "raftstore.hibernate-regions",
    "raftstore.region-compact-check-interval",
    "resource-metering.",
    "rocksdb.",
    "server.addr",
    "server.advertise-",
    "server.grpc-stream-initial-window-size",
    "server.status-addr",
    "storage.data-dir",
    "storage.flow-control.",
    "storage.ttl-check-poll-interval",
];

/// A server role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// `basalt serve`, which replaces `tikv-server`.
    #[default]
    Node,
    /// `basalt pd`, which replaces `pd-server`.
    Pd,
}

impl Role {
    /// Returns the names of the declared keys. A PD member shares the node's `log` and `security` sections.
    pub(super) fn keys(self) -> impl Iterator<Item = &'static str> {
        let is_shared = |name: &str| name.starts_with("log.") || security::is_security_key(name);
        let own = if self == Role::Pd { member::keys::KEYS } else { &[] };
        let shared = KEYS.iter().filter(move |key| self == Role::Node || is_shared(key.name));
        own.iter().chain(shared).map(|key| key.name)
    }

    /// Returns the undeclared keys that the role interprets after loading.
    pub(super) fn deferred_keys(self) -> Vec<String> {
        match self {
            Role::Node => node::LOG_DIRECTORY_KEYS.map(str::to_owned).into(),
            Role::Pd => member::deferred_keys(),
        }
    }

    /// Returns whether `key` may be a setting of the replaced program.
    pub(super) fn is_stock_key(self, key: &str) -> bool {
        let first = key.split('.').next().unwrap_or_default();
        match self {
            Role::Node => TIKV_SECTIONS.contains(&first) || TIKV_TOP_LEVEL.contains(&key),
            Role::Pd => PD_TOP_LEVEL.contains(&first),
        }
    }

    /// Returns whether a restart skips a faulty value of `key` in the file.
    pub(super) fn is_skippable(self, key: &str) -> bool {
        self == Role::Node && SKIPPABLE.iter().any(|start| key.starts_with(start))
    }
}
