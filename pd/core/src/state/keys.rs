//! The layout of PD's keys in etcd.

use super::Marker;
use base::ClusterId;
use proto::Watermarks;

/// The cluster's id, eight bytes big-endian.
pub const CLUSTER_ID: &[u8] = b"/pd/cluster_id";

/// Keys of one cluster.
#[derive(Clone, Debug)]
pub struct Keys {
    root: String,
}

impl Keys {
    /// Creates the keys of cluster `id`.
    pub fn new(id: ClusterId) -> Keys {
        Keys { root: format!("/pd/{id}") }
    }

    fn key(&self, rest: &str) -> Vec<u8> {
        format!("{}/{rest}", self.root).into_bytes()
    }

    /// Prefix of all keys of the cluster.
    pub(super) fn root(&self) -> Vec<u8> {
        self.key("")
    }

    /// Upper bound of the allocated ids.
    pub fn alloc_id(&self) -> Vec<u8> {
        self.key("alloc_id")
    }

    /// Upper bound of the allocated timestamps, in nanoseconds.
    pub fn timestamp(&self) -> Vec<u8> {
        self.key("timestamp")
    }

    /// The settings that were changed, JSON.
    pub fn config(&self) -> Vec<u8> {
        self.key("config")
    }

    /// The leader priority of one member, decimal.
    pub(super) fn leader_priority(&self, member: u64) -> Vec<u8> {
        self.key(&format!("member/{member}/leader_priority"))
    }

    /// Prefix of the members' keys.
    pub(super) fn members(&self) -> Vec<u8> {
        self.key("member/")
    }

    /// `metapb.Cluster`; present once the cluster is bootstrapped.
    pub fn cluster(&self) -> Vec<u8> {
        self.key("raft")
    }

    /// When the cluster was bootstrapped, nanoseconds since the epoch.
    pub fn bootstrap_time(&self) -> Vec<u8> {
        self.key("raft/status/raft_bootstrap_time")
    }

    /// `metapb.Store` of one store.
    pub fn store(&self, id: u64) -> Vec<u8> {
        self.key(&format!("raft/s/{id:020}"))
    }

    /// Prefix of the store keys.
    pub fn stores(&self) -> Vec<u8> {
        self.key("raft/s/")
    }

    /// The last start of one store, as `COUNT-NONCE`.
    pub fn store_start(&self, id: u64) -> Vec<u8> {
        self.key(&format!("basalt/start/{id:020}"))
    }

    /// Prefix of the store start keys.
    pub fn store_starts(&self) -> Vec<u8> {
        self.key("basalt/start/")
    }

    /// Prefix of the keys that recoveries use.
    pub(super) fn recovery(&self) -> Vec<u8> {
        self.key("basalt/recovery/")
    }

    /// The incarnation that the last recovery started.
    pub(super) fn incarnation(&self) -> Vec<u8> {
        self.key(Watermarks::INCARNATION_KEY)
    }

    /// The incarnation that the last forced group started.
    pub(super) fn forced_incarnation(&self) -> Vec<u8> {
        self.key("basalt/recovery/forced")
    }

    /// Present while timestamps are withheld after a recovery.
    pub(super) fn awaiting_store(&self) -> Vec<u8> {
        self.key("basalt/recovery/awaiting_store")
    }

    /// The version of the policy that the last forced group started with. An import deletes it.
    pub(super) fn forced_policy_version(&self) -> Vec<u8> {
        self.key("basalt/recovery/policy_version")
    }

    /// The checksums of the last versions of the policy. An import or a withdrawal clears them.
    pub(super) fn policy_checksums(&self) -> Vec<u8> {
        self.key("basalt/recovery/policy_checksums")
    }

    /// The policy that was withdrawn as outdated. An import deletes it.
    pub(super) fn withdrawn_policy(&self) -> Vec<u8> {
        self.key("basalt/recovery/withdrawn_policy")
    }

    /// The target of the last long jump of the timestamps, in nanoseconds.
    pub(super) fn announced_timestamp(&self) -> Vec<u8> {
        self.key(Watermarks::ANNOUNCED_KEY)
    }

    /// `resource_manager.Consumption` of one resource group.
    pub fn consumption(&self, keyspace: Option<u32>, group: &str) -> Vec<u8> {
        match keyspace {
            None => self.key(&format!("basalt/consumption/{group}")),
            Some(id) => self.key(&format!("basalt/keyspace_consumption/{id}/{group}")),
        }
    }

    /// The task that holds the maintenance lock, JSON.
    pub(super) fn maintenance(&self) -> Vec<u8> {
        self.key("basalt/maintenance")
    }

    /// One region label rule, as JSON. An empty id gives the prefix of all.
    pub fn label_rule(&self, id: &str) -> Vec<u8> {
        self.key(&format!("region_label/{id}"))
    }

    /// One placement rule, as JSON. An empty value marks `pd/default` as deleted.
    pub fn placement_rule(&self, group: &str, id: &str) -> Vec<u8> {
        self.key(&format!("rules/{}-{}", hex::encode(group), hex::encode(id)))
    }

    /// Prefix of the placement rule keys.
    pub fn placement_rules(&self) -> Vec<u8> {
        self.key("rules/")
    }

    /// The settings of one group of placement rules, as JSON. An empty id gives the prefix of all.
    pub fn rule_group(&self, id: &str) -> Vec<u8> {
        self.key(&format!("rule_group/{id}"))
    }

    /// One job of the balance-range scheduler, as JSON.
    pub fn range_job(&self, id: u64) -> Vec<u8> {
        self.key(&format!("basalt/range_job/{id:020}"))
    }

    /// Prefix of the range job keys.
    pub fn range_jobs(&self) -> Vec<u8> {
        self.key("basalt/range_job/")
    }

    /// One affinity group, as JSON. An empty id gives the prefix of all.
    pub fn affinity_group(&self, id: &str) -> Vec<u8> {
        self.key(&format!("basalt/affinity_group/{id}"))
    }

    /// The minimum resolved timestamp of all stores.
    pub fn min_resolved_ts(&self) -> Vec<u8> {
        self.key("raft/min_resolved_ts")
    }

    /// The external timestamp.
    pub fn external_timestamp(&self) -> Vec<u8> {
        self.key("raft/external_timestamp")
    }

    /// Present while the marker is set.
    pub(super) fn marker(&self, marker: Marker) -> Vec<u8> {
        self.key(&format!("cluster/markers/{}", marker.name()))
    }

    /// Prefix of the keys of unsafe recovery.
    pub fn unsafe_recovery(&self) -> Vec<u8> {
        self.key("unsafe_recovery/")
    }

    /// Present if an unsafe recovery has removed the store.
    pub fn failed_store(&self, id: u64) -> Vec<u8> {
        self.key(&format!("unsafe_recovery/stores/{id:020}"))
    }

    /// The outcome of the last unsafe recovery, JSON.
    pub fn recovery_outcome(&self) -> Vec<u8> {
        self.key("unsafe_recovery/outcome")
    }

    /// Upper bound of the allocated keyspace ids.
    pub fn keyspace_alloc_id(&self) -> Vec<u8> {
        self.key("keyspaces/alloc_id")
    }

    /// `keyspacepb.KeyspaceMeta` of one keyspace.
    pub fn keyspace(&self, id: u32) -> Vec<u8> {
        self.key(&format!("keyspaces/meta/{id:08}"))
    }

    /// Prefix of the keyspace keys.
    pub fn keyspaces(&self) -> Vec<u8> {
        self.key("keyspaces/meta/")
    }

    /// The id of a keyspace by its name, decimal.
    pub fn keyspace_id(&self, name: &str) -> Vec<u8> {
        self.key(&format!("keyspaces/id/{name}"))
    }

    /// The GC safe point of the cluster or a keyspace, as 16 hex digits.
    pub(super) fn gc_safe_point(&self, keyspace: Option<u32>) -> Vec<u8> {
        match keyspace {
            None => self.key("gc/safe_point"),
            Some(id) => self.key(&format!("keyspaces/gc_safe_point/{id:08}")),
        }
    }

    /// A GC barrier, as JSON.
    pub(super) fn gc_barrier(&self, keyspace: Option<u32>, id: &str) -> Vec<u8> {
        [&self.gc_barriers(keyspace), id.as_bytes()].concat()
    }

    /// Prefix of a scope's barrier keys.
    pub(super) fn gc_barriers(&self, keyspace: Option<u32>) -> Vec<u8> {
        match keyspace {
            None => self.key("gc/safe_point/service/"),
            Some(id) => self.key(&format!("keyspaces/service_safe_point/{id:08}/")),
        }
    }

    /// A global GC barrier, as JSON.
    pub(super) fn global_gc_barrier(&self, id: &str) -> Vec<u8> {
        self.key(&format!("gc/global_gc_barriers/{id}"))
    }

    /// Prefix of the global barrier keys.
    pub(super) fn global_gc_barriers(&self) -> Vec<u8> {
        self.key("gc/global_gc_barriers/")
    }
}
