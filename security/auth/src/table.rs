//! The rule of every gRPC method, batch command and HTTP route of nodes and PD. What is not listed is denied.
//!
//! `admin` includes every role but `node`, and `node` includes all. `tidb` includes `monitor` and `gc`. Methods that
//! Basalt does not serve are listed for `admin`, so that serving one is a decision about its rule.

use proto::shallow::tag;

use crate::command::Effect::{self, Read, Write};
use crate::command::Field::{
    ColumnFamily, End, Key, Keys, Outcomes, Pairs, Ranges, ReadTs, Reverse, Start, StoredTs, Tasks,
};
use crate::messages::{self, HOLDERS};
use crate::rule::Rule::{Anyone, Change, ChangeOf, Feed, Message, Relay, Role, User};
use crate::{Command, Roles, Rule};

const NODE: Rule = Role(Roles::NODE);
const ADMIN: Rule = Role(Roles::ADMIN);
const TIDB: Rule = Role(Roles::TIDB);
const GC: Rule = Role(Roles::GC);
const MONITOR: Rule = Role(Roles::MONITOR);
/// Every built-in role may see the state and the settings of the cluster.
const OPERATOR: Rule = Role(Roles::MONITOR.or(HOLDERS));
const TIDB_OR_BACKUP: Rule = Role(Roles::TIDB.or(Roles::BACKUP));
/// The roles that write to PD's etcd with leases.
const ETCD_CLIENT: Rule = Role(Roles::TIDB.or(Roles::CDC).or(Roles::BACKUP));
const ADMIN_CHANGE: Rule = Change(Roles::ADMIN);
const TIDB_CHANGE: Rule = Change(Roles::TIDB);

/// Returns the rule of a gRPC method.
pub fn method(service: &str, method: &str) -> Option<Rule> {
    Some(match (service, method) {
        ("tikvpb.Tikv", _) => return tikv(method),
        ("pdpb.PD", _) => return pd(method),
        ("grpc.health.v1.Health", "Check" | "Watch") => Anyone,
        ("diagnosticspb.Diagnostics", "server_info") => MONITOR,
        ("diagnosticspb.Diagnostics", "search_log") => TIDB,
        // The records show the activity of all tenants.
        ("resource_usage_agent.ResourceMeteringPubSub", "Subscribe") => MONITOR,

        ("cdcpb.ChangeData", "EventFeed" | "EventFeedV2") => Feed,
        ("backup.Backup", "backup") => Change(Roles::BACKUP),
        ("logbackup.LogBackup", "GetLastFlushTSOfRegion" | "SubscribeFlushEvent" | "FlushNow") => TIDB_OR_BACKUP,
        (
            "import_sstpb.ImportSST",
            "SwitchMode"
            | "GetMode"
            | "Upload"
            | "Ingest"
            | "Compact"
            | "SetDownloadSpeedLimit"
            | "Download"
            | "BatchDownload"
            | "BatchDownloadLatestMVCC"
            | "AddForcePartitionRange"
            | "RemoveForcePartitionRange"
            | "Write"
            | "RawWrite"
            | "MultiIngest"
            | "DuplicateDetect"
            | "Apply"
            | "ClearFiles"
            | "SuspendImportRPC",
        ) => TIDB,
        ("basalt.Restore", "CheckRaw" | "WriteRows") => ADMIN,
        (
            "basalt.Mirror",
            "Reload" | "Read" | "Write" | "Replace" | "Remove" | "Probe" | "Stage" | "Ingest" | "Rewind"
            | "EndFlashback",
        ) => ADMIN,
        ("basalt.Replica", "Open" | "Barrier" | "Hash" | "Close" | "Reload") => ADMIN,
        ("basalt.Replica", "Rebuild") => ADMIN_CHANGE,
        ("basalt.ImportPeer", "Confirm" | "Discard" | "GiveUp") => NODE,
        ("deadlock.Deadlock", "Detect" | "GetWaitForEntries") => NODE,

        ("corepb.Clock", "WallClock") => NODE,
        ("corepb.CoreScheduler", "CoreHeartbeat") => NODE,
        ("memberpb.Members", "Change" | "Raft" | "Snapshot") => NODE,
        ("memberpb.Members", "Http") => Relay,
        ("keyspacepb.Keyspace", "LoadKeyspace") => User,
        ("keyspacepb.Keyspace", "LoadKeyspaceByID") => Message(messages::keyspace_by_id),
        ("keyspacepb.Keyspace", "GetAllKeyspaces" | "WatchKeyspaces") => OPERATOR,
        ("keyspacepb.Keyspace", "UpdateKeyspaceState") => ADMIN_CHANGE,
        ("resource_manager.ResourceManager", "ListResourceGroups") => Message(messages::list_groups),
        ("resource_manager.ResourceManager", "GetResourceGroup") => Message(messages::get_group),
        ("resource_manager.ResourceManager", "AcquireTokenBuckets") => Message(messages::acquire_tokens),
        ("resource_manager.ResourceManager", "AddResourceGroup" | "ModifyResourceGroup") => {
            ChangeOf(messages::put_group)
        }
        ("resource_manager.ResourceManager", "DeleteResourceGroup") => ChangeOf(messages::delete_group),
        ("meta_storagepb.MetaStorage", "Get") => Message(messages::meta_get),
        ("meta_storagepb.MetaStorage", "Watch") => Message(messages::meta_watch),
        ("meta_storagepb.MetaStorage", "Put") => Message(messages::meta_put),
        ("meta_storagepb.MetaStorage", "Delete") => Message(messages::meta_delete),
        ("etcdserverpb.KV", "Range") => Message(messages::etcd_range),
        ("etcdserverpb.KV", "Put") => Message(messages::etcd_put),
        ("etcdserverpb.KV", "DeleteRange") => Message(messages::etcd_delete),
        ("etcdserverpb.KV", "Txn") => Message(messages::etcd_txn),
        ("etcdserverpb.KV", "Compact") => ADMIN_CHANGE,
        ("etcdserverpb.Watch", "Watch") => Message(messages::etcd_watch),
        // PD's handlers also check the keys that a lease would delete or show.
        ("etcdserverpb.Lease", "LeaseGrant" | "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive") => ETCD_CLIENT,
        ("etcdserverpb.Lease", "LeaseLeases") => TIDB,
        ("etcdserverpb.Cluster", "MemberList") | ("etcdserverpb.Maintenance", "Status") => User,
        ("etcdserverpb.Cluster", "MemberAdd" | "MemberRemove" | "MemberUpdate" | "MemberPromote") => ADMIN_CHANGE,
        _ => return None,
    })
}

macro_rules! keys {
    ($effect:expr $(, $field:ident = $number:literal)*) => {
        Rule::Command(&Command($effect, &[$(($number, $field)),*]))
    };
}

/// Defines the rules of `tikvpb.Tikv`. A tag after the method makes the rule that of a batch command too.
macro_rules! tikv {
    ($($($method:literal)|+ $(, $tag:ident)? => $rule:expr;)+) => {
        fn tikv(method: &str) -> Option<Rule> {
            match method {
                $($($method)|+ => Some($rule),)+
                _ => None,
            }
        }

        /// Returns the rule of a command in `BatchCommands`.
        pub fn batch_command(tag: u32) -> Option<Rule> {
            $(tikv!(@tag tag, Some($rule) $(, $tag)?);)+
            (tag == tag::EMPTY).then_some(Anyone)
        }
    };
    (@tag $actual:ident, $rule:expr) => {};
    (@tag $actual:ident, $rule:expr, $tag:ident) => {
        if $actual == tag::$tag {
            return $rule;
        }
    };
}

tikv! {
    // Each of its commands has a rule. Clients take a failed stream for a dead store.
    "BatchCommands" => Anyone;

    "RawGet", RAW_GET => keys!(Read, Key = 2, ColumnFamily = 3);
    "RawGetKeyTTL" => keys!(Read, Key = 2, ColumnFamily = 3);
    "RawBatchGet", RAW_BATCH_GET => keys!(Read, Keys = 2, ColumnFamily = 3);
    "RawScan", RAW_SCAN => keys!(Read, Start = 2, ColumnFamily = 5, Reverse = 6, End = 7);
    "RawBatchScan", RAW_BATCH_SCAN => keys!(Read, Ranges = 2, ColumnFamily = 5, Reverse = 6);
    "RawChecksum" => keys!(Read, Ranges = 3);
    "RawPut", RAW_PUT => keys!(Write, Key = 2, ColumnFamily = 4);
    "RawBatchPut", RAW_BATCH_PUT => keys!(Write, Pairs = 2, ColumnFamily = 3);
    "RawDelete", RAW_DELETE => keys!(Write, Key = 2, ColumnFamily = 3);
    "RawBatchDelete", RAW_BATCH_DELETE => keys!(Write, Keys = 2, ColumnFamily = 3);
    "RawDeleteRange", RAW_DELETE_RANGE => keys!(Write, Start = 2, End = 3, ColumnFamily = 4);
    "RawCompareAndSwap" => keys!(Write, Key = 2, ColumnFamily = 6);
    "RawCoprocessor", RAW_COPROCESSOR => keys!(Write, Ranges = 4);

    "KvGet", GET => keys!(Read, Key = 2, ReadTs = 3);
    "KvBatchGet", BATCH_GET => keys!(Read, Keys = 2, ReadTs = 3);
    "KvScan", SCAN => keys!(Read, Start = 2, ReadTs = 4, Reverse = 6, End = 7);
    "Coprocessor", COPROCESSOR => keys!(Read, Ranges = 4, ReadTs = 7, Tasks = 11);
    "MvccGetByKey" => keys!(Read, Key = 2);
    "KvBufferBatchGet", BUFFER_BATCH_GET => keys!(Write, Keys = 2, ReadTs = 3);
    "KvPrewrite", PREWRITE => keys!(Write, Pairs = 2, Key = 3, StoredTs = 4, StoredTs = 9, StoredTs = 10, Keys = 12);
    "KvPessimisticLock", PESSIMISTIC_LOCK => keys!(Write, Pairs = 2, Key = 3, StoredTs = 4, StoredTs = 6, StoredTs = 11);
    "KvFlush", FLUSH => keys!(Write, Pairs = 2, Key = 3, StoredTs = 4, StoredTs = 5);
    "KvTxnHeartBeat", TXN_HEART_BEAT => keys!(Write, Key = 2, StoredTs = 5);
    "KvCommit", COMMIT => keys!(Write, StoredTs = 2, Keys = 3, StoredTs = 4);
    "KvBatchRollback", BATCH_ROLLBACK => keys!(Write, StoredTs = 2, Keys = 3);
    "KvDeleteRange", DELETE_RANGE => keys!(Write, Start = 2, End = 3);
    "SplitRegion" => keys!(Effect::Split, Keys = 2, Keys = 3);

    "KvScanLock", SCAN_LOCK => keys!(Effect::ScanLocks, ReadTs = 2, Start = 3, End = 5);
    "KvCleanup", CLEANUP => keys!(Effect::Cleanup, Key = 2, StoredTs = 3);
    "KvResolveLock", RESOLVE_LOCK => keys!(Effect::Resolve, StoredTs = 2, StoredTs = 3, Outcomes = 4, Keys = 5);
    "KVPessimisticRollback", PESSIMISTIC_ROLLBACK => keys!(Effect::Resolve, ReadTs = 2, Keys = 4);
    "KvCheckTxnStatus", CHECK_TXN_STATUS =>
        keys!(Effect::CheckPrimary, Key = 2, StoredTs = 3, ReadTs = 4, ReadTs = 5);
    "KvCheckSecondaryLocks", CHECK_SECONDARY_LOCKS => keys!(Effect::CheckSecondaries, Keys = 2, StoredTs = 3);

    "GetHealthFeedback", GET_HEALTH_FEEDBACK => User;
    "GetStoreSafeTS" => User;
    // Readers believe a broadcast status, whichever keys its transaction has.
    "BroadcastTxnStatus", BROADCAST_TXN_STATUS => TIDB;
    "MvccGetByStartTs" | "GetLockWaitInfo" | "GetLockWaitHistory" => TIDB;
    "KvPrepareFlashbackToVersion", PREPARE_FLASHBACK_TO_VERSION => TIDB_CHANGE;
    "KvFlashbackToVersion", FLASHBACK_TO_VERSION => TIDB_CHANGE;
    "UnsafeDestroyRange" => ChangeOf(messages::destroy_range);
    "Raft" | "BatchRaft" | "Snapshot" | "TabletSnapshot" | "CheckLeader" | "ReadIndex" => NODE;

    "KvImport", IMPORT => ADMIN;
    "KvGC", G_C => ADMIN;
    "RegisterLockObserver" | "CheckLockObserver" | "RemoveLockObserver" | "PhysicalScanLock" | "CoprocessorStream"
    | "BatchCoprocessor" | "DispatchMPPTask" | "CancelMPPTask" | "EstablishMPPConnection" | "IsAlive"
    | "ReportMPPTaskStatus" | "Compact" | "GetTiFlashSystemTable" | "tryAddLock" | "tryMarkDelete"
    | "EstablishDisaggTask" | "CancelDisaggTask" | "FetchDisaggPages" | "GetDisaggConfig" => ADMIN;
}

fn pd(method: &str) -> Option<Rule> {
    Some(match method {
        "GetMembers" | "GetClusterInfo" | "IsBootstrapped" | "Tso" | "GetMinTS" | "GetExternalTimestamp" => User,
        "GetStore" | "GetAllStores" | "GetRegion" | "GetPrevRegion" | "GetRegionByID" | "QueryRegion" => User,
        "ScanRegions" | "BatchScanRegions" | "GetOperator" => User,
        "GetGCSafePoint" | "GetGCSafePointV2" | "WatchGCSafePointV2" | "GetGCState" => User,
        "GetAllGCSafePointV2" | "GetAllKeyspacesGCStates" | "GetClusterConfig" | "IsSnapshotRecovering" => OPERATOR,

        "SplitRegions" => Message(messages::split),
        "SplitAndScatterRegions" => Message(messages::split_and_scatter),
        "ScatterRegion" => Message(messages::any_writer),

        "UpdateGCSafePoint" | "UpdateGCSafePointV2" | "AdvanceGCSafePoint" | "AdvanceTxnSafePoint" => GC,
        "UpdateServiceGCSafePoint" => Message(messages::service_safe_point),
        "UpdateServiceSafePointV2" => Message(messages::service_safe_point_v2),
        "SetGCBarrier" | "DeleteGCBarrier" | "SetGlobalGCBarrier" | "DeleteGlobalGCBarrier" => Role(HOLDERS),

        "LoadGlobalConfig" => Message(messages::load_global_config),
        "WatchGlobalConfig" => ETCD_CLIENT,
        "StoreGlobalConfig" | "SetExternalTimestamp" | "AllocID" => TIDB,
        "PutClusterConfig" => ADMIN_CHANGE,

        "Bootstrap" | "PutStore" | "StoreHeartbeat" | "RegionHeartbeat" | "ReportBuckets" | "ReportMinResolvedTS" => {
            NODE
        }
        "AskSplit" | "ReportSplit" | "AskBatchSplit" | "ReportBatchSplit" => NODE,
        "SyncRegions" | "SyncMaxTS" | "GetDCLocationInfo" => NODE,
        _ => return None,
    })
}

/// A port that serves HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The status port of a node.
    Status,
    /// The port of a PD member.
    Pd,
}

/// Returns the rule of an HTTP request. `path` has no query.
pub fn route(port: Port, method: &str, path: &str) -> Option<Rule> {
    let parts: Vec<&str> = path.trim_end_matches('/').split('/').skip(1).collect();
    Some(match (port, method, &parts[..]) {
        (Port::Status, "GET", ["ready"]) => Anyone,
        (Port::Status, "GET", ["usage"]) => MONITOR,
        (Port::Status, "GET", [] | ["metrics" | "status" | "region"]) => MONITOR,
        (Port::Status, "GET", ["config" | "engine_type"]) => OPERATOR,
        (Port::Status, "GET", ["config", "overrides"]) => OPERATOR,
        (Port::Status, "POST", ["config"] | ["config", "check"]) => TIDB_CHANGE,
        (Port::Status, "PUT", ["config", "reload"] | ["log-level"]) => TIDB_CHANGE,
        (Port::Status, "GET", ["survey"]) => ADMIN,
        (Port::Status, "POST", ["compact"]) => ADMIN_CHANGE,
        (_, "GET", ["debug", "pprof", ..]) | (Port::Pd, "GET", ["pd", "api", "v1", "debug", "pprof", ..]) => ADMIN,

        (Port::Pd, "GET", ["health"] | ["pd", "ping"] | ["pd", "api", "v2", "ready" | "readyz"]) => Anyone,
        (Port::Pd, "GET", ["version"] | ["pd", "api", "v2", "members"]) => User,
        (Port::Pd, "GET", [] | ["metrics"] | ["console", ..]) => MONITOR,
        (Port::Pd, "GET", ["pd", "api", "v1", rest @ ..]) => return pd_read(rest),
        (Port::Pd, _, ["pd", "api", "v1", rest @ ..]) => return pd_change(rest),
        (Port::Pd, "GET", ["pd", "api", "v2", "keyspaces"] | ["pd", "api", "v2", "keyspaces", "id", _]) => OPERATOR,
        (Port::Pd, "GET", ["pd", "api", "v2", "keyspaces", _]) => User,
        // TiDB and br look for PD's microservices, which Basalt lacks.
        (Port::Pd, "GET", ["pd", "api", "v2", "ms", "members", _]) => OPERATOR,
        (Port::Pd, "PATCH", ["pd", "api", "v2", "keyspaces", _, "config"]) => TIDB_CHANGE,
        (Port::Pd, "POST" | "PUT" | "DELETE", ["pd", "api", "v2", "keyspaces", ..]) => ADMIN_CHANGE,
        (Port::Pd, "GET", ["pd", "api", "v2", "maintenance", ..]) => OPERATOR,
        (Port::Pd, "PUT" | "DELETE", ["pd", "api", "v2", "maintenance", ..]) => ADMIN_CHANGE,
        (Port::Pd, "GET", ["pd", "api", "v2", "affinity-groups", ..]) => OPERATOR,
        (Port::Pd, _, ["pd", "api", "v2", "affinity-groups", ..]) => TIDB_CHANGE,
        (Port::Pd, "GET", ["resource-manager", "api", "v1", "config", ..]) => OPERATOR,
        (Port::Pd, _, ["resource-manager", "api", "v1", "config", ..]) => ADMIN_CHANGE,
        (Port::Pd, "GET", ["basalt", "user"]) => User,
        (Port::Pd, "GET", ["basalt", "authorization"]) => ADMIN,
        // Its handler logs the change itself, with the details.
        (Port::Pd, "POST", ["basalt", "authorization"]) => ADMIN,
        _ => return None,
    })
}

fn pd_read(path: &[&str]) -> Option<Rule> {
    Some(match *path.first()? {
        "ping" => Anyone,
        "members" | "leader" | "health" | "version" | "status" | "min-resolved-ts" => User,
        "cluster" | "stores" | "store" | "labels" | "regions" | "region" | "stats" | "hotspot" | "gc" => OPERATOR,
        "operators" | "checker" | "schedulers" | "scheduler-config" | "config" | "replication_mode" | "admin" => {
            OPERATOR
        }
        _ => return None,
    })
}

fn pd_change(path: &[&str]) -> Option<Rule> {
    Some(match path {
        // TiCDC labels the range of its metadata.
        ["config", "region-label", ..] => Change(Roles::TIDB.or(Roles::CDC)),
        ["config" | "schedulers" | "scheduler-config" | "operators" | "checker" | "regions", ..] => TIDB_CHANGE,
        ["stores", "limit"] | ["store", _, "limit" | "label"] => TIDB_CHANGE,
        ["admin", "reset-ts" | "base-alloc-id" | "cluster" | "cache", ..] => TIDB_CHANGE,
        ["admin" | "store" | "stores" | "members" | "leader" | "gc", ..] => ADMIN_CHANGE,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn every_method_and_batch_command_of_the_protocol_has_a_rule() {
        for file in prost_types::FileDescriptorSet::decode(proto::DESCRIPTOR_SET).expect("descriptors").file {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                for known in &service.method {
                    assert!(method(&name, known.name()).is_some(), "{name}/{} has no rule", known.name());
                }
                assert!(method(&name, "NewMethod").is_none(), "{name} allows unlisted methods");
            }
        }
        for tag in 0..2000 {
            assert_eq!(batch_command(tag).is_some(), tag::name(tag).is_some(), "batch command {tag}");
        }
    }
}
