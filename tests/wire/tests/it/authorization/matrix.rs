//! Calls every method, batch command and route as each role, with keys inside and outside the role's grant.
//!
//! The methods and their key fields come from the descriptors. Who may call them is stated here, independently of the
//! server's table. A method that either lacks fails the test.

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_wire::process::wait_for;
use bytes::Bytes;
use futures_util::future::join_all;
use proto::rpc::{Channel as _, Code, Inbound, Outbound};

use super::requests::{KeyField, Protocol};
use super::site::{Batches, Site, TIMEOUT, cx, is_refusal, run};

/// `stranger` is not in the policy, and `idle` has no role. The others are named after their roles.
const USERS: [&str; 11] =
    ["stranger", "idle", "reader", "writer", "monitor", "gc", "cdc", "backup", "tidb", "admin", "node"];
const ANYONE: &str = "stranger idle reader writer monitor gc cdc backup tidb admin";
const KNOWN: &str = "idle reader writer monitor gc cdc backup tidb admin";
const OPERATORS: &str = "monitor gc cdc backup tidb admin";
const MONITORS: &str = "monitor tidb admin";
const TIDB: &str = "tidb admin";

/// Who may make a call, besides `node`.
#[derive(Clone, Copy)]
enum Expected {
    Users(&'static str),
    /// Those who may read its keys, and these users with any keys.
    Read(&'static str),
    Write(&'static str),
    /// Those of these users who may write its keys.
    WriteAs(&'static str),
}
use Expected::{Read, Users, Write, WriteAs};

const EXPECTED: &[(&str, Expected, &str)] = &[
    (
        "tikvpb.Tikv",
        Read(""),
        "RawGet RawGetKeyTTL RawBatchGet RawScan RawBatchScan RawChecksum KvGet KvBatchGet KvScan \
        Coprocessor MvccGetByKey",
    ),
    (
        "tikvpb.Tikv",
        Write(""),
        "RawPut RawBatchPut RawDelete RawBatchDelete RawDeleteRange RawCompareAndSwap \
        RawCoprocessor KvBufferBatchGet KvPrewrite KvPessimisticLock KvFlush KvTxnHeartBeat KvCommit KvBatchRollback \
        KvDeleteRange",
    ),
    ("tikvpb.Tikv", Read("gc tidb"), "KvResolveLock KVPessimisticRollback KvCheckTxnStatus KvCheckSecondaryLocks"),
    ("tikvpb.Tikv", Read("gc tidb cdc"), "KvScanLock"),
    ("tikvpb.Tikv", Write("gc tidb"), "KvCleanup"),
    ("tikvpb.Tikv", Write("tidb"), "SplitRegion"),
    ("tikvpb.Tikv", WriteAs(TIDB), "UnsafeDestroyRange"),
    ("tikvpb.Tikv", Users(ANYONE), "BatchCommands"),
    ("tikvpb.Tikv", Users(KNOWN), "GetHealthFeedback GetStoreSafeTS"),
    (
        "tikvpb.Tikv",
        Users(TIDB),
        "BroadcastTxnStatus MvccGetByStartTs GetLockWaitInfo GetLockWaitHistory \
        KvPrepareFlashbackToVersion KvFlashbackToVersion",
    ),
    ("tikvpb.Tikv", Users(""), "Raft BatchRaft Snapshot TabletSnapshot CheckLeader ReadIndex"),
    (
        "tikvpb.Tikv",
        Users("admin"),
        "KvImport KvGC RegisterLockObserver CheckLockObserver RemoveLockObserver \
        PhysicalScanLock CoprocessorStream BatchCoprocessor DispatchMPPTask CancelMPPTask EstablishMPPConnection IsAlive \
        ReportMPPTaskStatus Compact GetTiFlashSystemTable tryAddLock tryMarkDelete EstablishDisaggTask CancelDisaggTask \
        FetchDisaggPages GetDisaggConfig",
    ),
    ("cdcpb.ChangeData", Read(""), "EventFeed EventFeedV2"),
    ("backup.Backup", Users("backup admin"), "backup"),
    ("logbackup.LogBackup", Users("backup tidb admin"), "GetLastFlushTSOfRegion SubscribeFlushEvent FlushNow"),
    (
        "import_sstpb.ImportSST",
        Users(TIDB),
        "SwitchMode GetMode Upload Ingest Compact SetDownloadSpeedLimit Download \
        BatchDownload BatchDownloadLatestMVCC AddForcePartitionRange RemoveForcePartitionRange \
        Write RawWrite MultiIngest DuplicateDetect Apply ClearFiles SuspendImportRPC",
    ),
    ("deadlock.Deadlock", Users(""), "GetWaitForEntries Detect"),
    ("basalt.ImportPeer", Users(""), "Confirm Discard GiveUp"),
    ("basalt.Restore", Users("admin"), "CheckRaw WriteRows"),
    ("basalt.Mirror", Users("admin"), "Reload Read Write Replace Remove Probe Stage Ingest Rewind EndFlashback"),
    ("basalt.Replica", Users("admin"), "Open Barrier Hash Close Rebuild Reload"),
    ("grpc.health.v1.Health", Users(ANYONE), "Check Watch"),
    ("diagnosticspb.Diagnostics", Users(MONITORS), "server_info"),
    ("diagnosticspb.Diagnostics", Users(TIDB), "search_log"),
    ("resource_usage_agent.ResourceMeteringPubSub", Users(MONITORS), "Subscribe"),
    (
        "pdpb.PD",
        Users(KNOWN),
        "GetClusterInfo GetMembers Tso IsBootstrapped GetStore GetAllStores GetRegion \
        GetPrevRegion GetRegionByID ScanRegions BatchScanRegions QueryRegion GetOperator GetGCSafePoint GetGCSafePointV2 \
        WatchGCSafePointV2 GetGCState GetExternalTimestamp GetMinTS",
    ),
    ("pdpb.PD", Users(OPERATORS), "IsSnapshotRecovering GetClusterConfig GetAllGCSafePointV2 GetAllKeyspacesGCStates"),
    ("pdpb.PD", Users("gc tidb admin"), "UpdateGCSafePoint UpdateGCSafePointV2 AdvanceGCSafePoint AdvanceTxnSafePoint"),
    (
        "pdpb.PD",
        Users("gc cdc backup tidb admin"),
        "UpdateServiceGCSafePoint UpdateServiceSafePointV2 SetGCBarrier \
        DeleteGCBarrier SetGlobalGCBarrier DeleteGlobalGCBarrier",
    ),
    ("pdpb.PD", Write("tidb"), "SplitRegions SplitAndScatterRegions"),
    ("pdpb.PD", Users("writer tidb admin"), "ScatterRegion"),
    ("pdpb.PD", Users("cdc backup tidb admin"), "LoadGlobalConfig WatchGlobalConfig"),
    ("pdpb.PD", Users(TIDB), "StoreGlobalConfig SetExternalTimestamp AllocID"),
    ("pdpb.PD", Users("admin"), "PutClusterConfig"),
    (
        "pdpb.PD",
        Users(""),
        "Bootstrap PutStore StoreHeartbeat RegionHeartbeat AskSplit ReportSplit AskBatchSplit \
        ReportBatchSplit SyncRegions SyncMaxTS GetDCLocationInfo ReportBuckets ReportMinResolvedTS",
    ),
    ("corepb.Clock", Users(""), "WallClock"),
    ("corepb.CoreScheduler", Users(""), "CoreHeartbeat"),
    ("memberpb.Members", Users(""), "Change Http Raft Snapshot"),
    ("keyspacepb.Keyspace", Users(KNOWN), "LoadKeyspace"),
    ("keyspacepb.Keyspace", Users(OPERATORS), "WatchKeyspaces GetAllKeyspaces LoadKeyspaceByID"),
    ("keyspacepb.Keyspace", Users("admin"), "UpdateKeyspaceState"),
    ("resource_manager.ResourceManager", Users(KNOWN), "ListResourceGroups GetResourceGroup AcquireTokenBuckets"),
    ("resource_manager.ResourceManager", Users(TIDB), "AddResourceGroup ModifyResourceGroup DeleteResourceGroup"),
    ("meta_storagepb.MetaStorage", Read(""), "Get Watch"),
    ("meta_storagepb.MetaStorage", Write(""), "Put Delete"),
    ("etcdserverpb.KV", Read(""), "Range"),
    ("etcdserverpb.KV", Write(""), "Put DeleteRange Txn"),
    ("etcdserverpb.KV", Users("admin"), "Compact"),
    ("etcdserverpb.Watch", Read(""), "Watch"),
    ("etcdserverpb.Lease", Users("cdc backup tidb admin"), "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive"),
    ("etcdserverpb.Lease", Users(TIDB), "LeaseLeases"),
    ("etcdserverpb.Cluster", Users(KNOWN), "MemberList"),
    ("etcdserverpb.Cluster", Users("admin"), "MemberAdd MemberRemove MemberUpdate MemberPromote"),
    ("etcdserverpb.Maintenance", Users(KNOWN), "Status"),
];

/// Some keys, and the users who may read and write them.
#[derive(Clone, Copy)]
struct Zone {
    start: &'static [u8],
    end: &'static [u8],
    readers: &'static str,
    writers: &'static str,
}

/// The zones of the stores, then those below and above them, of which only the outer bound is used.
const STORE_ZONES: [Zone; 4] = [
    Zone { start: b"x\0\0\x01a", end: b"x\0\0\x01b", readers: "reader writer backup admin", writers: "writer admin" },
    Zone { start: b"ta", end: b"tb", readers: "cdc tidb backup admin", writers: TIDB },
    Zone { start: b"r\0\0\0a", end: b"", readers: "backup admin", writers: "admin" },
    Zone { start: b"", end: b"x\0\0\x02b", readers: "backup admin", writers: "admin" },
];
const ETCD_ZONES: [Zone; 4] = [
    Zone { start: b"/tidb/cdc/a", end: b"/tidb/cdc/b", readers: "cdc tidb admin", writers: "cdc tidb admin" },
    Zone {
        start: b"/tidb/br-stream/a",
        end: b"/tidb/br-stream/b",
        readers: "backup tidb admin",
        writers: "backup tidb admin",
    },
    Zone { start: b"/basalt/a", end: b"", readers: "admin", writers: "admin" },
    Zone { start: b"", end: b"\0", readers: "admin", writers: "admin" },
];

/// One request, and the users other than `node` who may send it.
struct Case {
    what: String,
    request: Bytes,
    allowed: Vec<&'static str>,
}

fn cases(protocol: &Protocol, service: &str, input: Option<&str>, expected: Expected) -> Vec<Case> {
    let allowed = |zones: &[Zone]| -> Vec<&'static str> {
        let has = |users: &str, user| users.split(' ').any(|name| name == user);
        let is_allowed = |user: &&'static str| match expected {
            Users(users) => has(users, *user),
            Read(others) => has(others, *user) || zones.iter().all(|zone| has(zone.readers, *user)),
            Write(others) => has(others, *user) || zones.iter().all(|zone| has(zone.writers, *user)),
            WriteAs(users) => has(users, *user) && zones.iter().all(|zone| has(zone.writers, *user)),
        };
        USERS.into_iter().filter(is_allowed).collect()
    };
    let Some(input) = input.filter(|_| !matches!(expected, Users(_))) else {
        return vec![Case { what: "without keys".into(), request: Bytes::new(), allowed: allowed(&[]) }];
    };
    let is_etcd = service.starts_with("etcd") || service.starts_with("meta_storage");
    let [first, second, below, above] = if is_etcd { ETCD_ZONES } else { STORE_ZONES };
    let fields = protocol.key_fields(input);
    assert!(!fields.is_empty(), "{input} has no keys");
    let mut cases = Vec::new();
    for zone in [first, second] {
        for outside in std::iter::once(None).chain(fields.iter().map(Some)) {
            let other = outside.map_or(zone, |field| if field.is_end { above } else { below });
            let key_of = |field: &KeyField| {
                let zone = if outside.is_some_and(|outside| outside.path == field.path) { other } else { zone };
                let key = if field.is_end { zone.end } else { zone.start };
                if service.starts_with("cdcpb") { base::codec::memcomparable(key) } else { key.to_vec() }
            };
            let keys: Vec<_> = fields.iter().map(key_of).collect();
            let values: Vec<_> = fields.iter().zip(&keys).map(|(field, key)| (&field.path[..], &key[..])).collect();
            let request = protocol.encode(input, &values, outside.map_or(&[], |field| &field.path)).into();
            let what = format!("with keys like \"{}\", outside: {outside:?}", zone.start.escape_ascii());
            cases.push(Case { what, request, allowed: allowed(&[zone, other]) });
        }
    }
    cases
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Admitted,
    Refused,
    NotServed,
}

/// Sends one request, and waits up to `wait` for the first sign of a response. An admitted stream may stay silent.
async fn call(channel: &net::Channel, path: &'static str, request: &Bytes, wait: Duration) -> Outcome {
    let (inbound, outbound) = channel.stream(path, cx()).await.expect("a stream");
    let (mut inbound, outbound) = (Inbound::<()>::new(inbound), Outbound::<()>::new(outbound));
    // The server may have refused the call already.
    let _ = outbound.send_encoded(request.clone()).await;
    if !path.contains("EventFeed") {
        outbound.close();
    }
    match executor::timeout(wait, inbound.next_encoded()).await {
        Ok(Err(status)) if status.code == Code::Unimplemented => Outcome::NotServed,
        Ok(response) if is_refusal(&response) => Outcome::Refused,
        _ => Outcome::Admitted,
    }
}

fn start() -> Site {
    let site = Site::start("enforce", 2, 1, 1);
    site.administer(&[
        "keyspace create own",
        "auth role grant reads read --keyspace own",
        "auth role grant writes readwrite --keyspace own",
        "auth user add idle",
        "auth user add reader reads",
        "auth user add writer writes",
    ]);
    let built_in = OPERATORS.split(' ').map(|role| format!("auth user add {role} {role}")).collect::<Vec<_>>();
    site.administer(&built_in.iter().map(String::as_str).collect::<Vec<_>>());
    site
}

#[test]
fn every_method_admits_exactly_the_roles_and_keys_of_its_rule() {
    run(async || {
        let (site, protocol) = (start(), Protocol::load());
        let mut inputs = BTreeMap::new();
        for file in &protocol.files.file {
            for (service, method) in
                file.service.iter().flat_map(|service| service.method.iter().map(move |it| (service, it)))
            {
                inputs.insert((format!("{}.{}", file.package(), service.name()), method.name()), method.input_type());
            }
        }
        let listed = EXPECTED.iter().flat_map(|(service, expected, methods)| {
            methods.split_whitespace().map(|method| (((*service).to_owned(), method), *expected))
        });
        let listed: BTreeMap<_, _> = listed.collect();
        for (service, method) in inputs.keys().chain(listed.keys()) {
            assert!(auth::table::method(service, method).is_some(), "{service}/{method} has no rule");
            assert!(listed.contains_key(&(service.clone(), *method)), "{service}/{method} is missing in EXPECTED");
        }

        let channels = USERS.map(|user| [site.node(user), site.pd(user)]);
        let (mut failures, mut refusals) = (Vec::new(), 0);
        for (name @ (service, method), expected) in &listed {
            let path: &'static str = format!("/{service}/{method}").leak();
            let cases = cases(&protocol, service, inputs.get(name).copied(), *expected);
            let check = async |user: &str, channel, case: &Case| {
                let is_allowed = user == "node" || case.allowed.contains(&user);
                let wait = if is_allowed { Duration::from_millis(200) } else { TIMEOUT };
                let outcome = call(channel, path, &case.request, wait).await;
                let is_wrong = outcome == if is_allowed { Outcome::Refused } else { Outcome::Admitted };
                (is_wrong.then(|| format!("{path} as {user} {}: {outcome:?}", case.what)), outcome)
            };
            let clients =
                USERS.iter().zip(&channels).flat_map(|(user, both)| both.iter().map(move |channel| (*user, channel)));
            let calls = clients.flat_map(|(user, channel)| cases.iter().map(move |case| (user, channel, case)));
            let outcomes = join_all(calls.map(|(user, channel, case)| check(user, channel, case))).await;
            let is_served = outcomes.iter().any(|(_, outcome)| *outcome != Outcome::NotServed);
            assert!(is_served || service == "tikvpb.Tikv", "no server has {path}");
            refusals += outcomes.iter().filter(|(_, outcome)| *outcome == Outcome::Refused).count();
            failures.extend(outcomes.into_iter().filter_map(|(failure, _)| failure));
        }

        for command in protocol.fields(".tikvpb.BatchCommandsRequest.Request") {
            let (tag, input) = (command.number() as u32, command.type_name());
            assert!(auth::table::batch_command(tag).is_some(), "the command {} has no rule", command.name());
            let method = inputs.iter().find(|((service, method), known)| {
                service == "tikvpb.Tikv" && **known == input && *method != "CoprocessorStream"
            });
            let expected = method.map_or(Users(ANYONE), |(name, _)| listed[name]);
            let cases = cases(&protocol, "tikvpb.Tikv", Some(input), expected);
            let requests: Vec<Bytes> = cases.iter().map(|case| case.request.clone()).collect();
            for (user, [node, _]) in USERS.iter().zip(&channels) {
                let responses = Batches::open(node, cx()).await.call(tag, &requests).await.expect("responses");
                for (case, response) in cases.iter().zip(responses) {
                    // A response without a command is a failed call.
                    let is_refused = response.tag == 0 || is_refusal(&response.body);
                    let is_allowed = *user == "node" || case.allowed.contains(user);
                    if is_refused == is_allowed && !(is_refused && ["Import", "GC"].contains(&command.name())) {
                        failures.push(format!("the command {} as {user} {}: {response:?}", command.name(), case.what));
                    }
                }
            }
        }
        assert!(failures.is_empty(), "{} wrong outcomes:\n{}", failures.len(), failures.join("\n"));
        println!("{} methods, {refusals} refusals", listed.len());
    });
}

#[test]
fn every_route_admits_exactly_the_roles_of_its_rule() {
    let status_routes = [
        (ANYONE, "GET", "/ready"),
        (MONITORS, "GET", "/ /metrics /status /region /usage"),
        (OPERATORS, "GET", "/config /config/overrides /engine_type"),
        (TIDB, "POST", "/config /config/check"),
        (TIDB, "PUT", "/config/reload /log-level"),
        ("admin", "GET", "/survey"),
        ("admin", "GET", "/debug/pprof/profile?seconds=0 /debug/pprof/heap"),
        ("admin", "POST", "/compact"),
    ];
    // `v1` stands for `/pd/api/v1`.
    let pd_routes = [
        (ANYONE, "GET", "/health v1/ping /pd/ping v2/ready v2/readyz"),
        (
            KNOWN,
            "GET",
            "/version v1/members v1/leader v1/health v1/version v1/status v1/min-resolved-ts v2/members \
            v2/keyspaces/own",
        ),
        (MONITORS, "GET", "/ /metrics /console/main.js /console/data/state /console/data/usage"),
        (
            OPERATORS,
            "GET",
            "v1/cluster v1/stores v1/store/1 v1/labels v1/regions/ v1/region/key/a v1/stats/region \
            v1/hotspot/stores v1/gc/safepoint v1/operators v1/checker/merge v1/schedulers v1/scheduler-config v1/config \
            v1/replication_mode/status v1/admin/cluster/markers/snapshot-recovering v2/keyspaces v2/keyspaces/id/1 \
            v2/ms/members/tso v2/maintenance v1/admin/cluster/markers/pitr-restore-mode",
        ),
        ("cdc tidb admin", "PATCH", "v1/config/region-label/rules"),
        (TIDB, "PATCH", "v2/keyspaces/own/config"),
        (OPERATORS, "GET", "v2/affinity-groups v2/affinity-groups/a"),
        (OPERATORS, "GET", "v1/stores/progress v1/config/default /resource-manager/api/v1/config/groups"),
        ("admin", "POST", "/resource-manager/api/v1/config/group /resource-manager/api/v1/config/controller"),
        (TIDB, "POST", "v2/affinity-groups"),
        (TIDB, "DELETE", "v2/affinity-groups/a v1/scheduler-config/balance-range-scheduler/job"),
        (
            TIDB,
            "POST",
            "v1/config v1/config/rule v1/schedulers v1/scheduler-config/x v1/operators v1/checker/merge \
            v1/regions/split v1/stores/limit v1/store/1/label v1/admin/reset-ts v1/admin/base-alloc-id",
        ),
        (
            "admin",
            "POST",
            "v1/admin/log v1/admin/recover v1/admin/unsafe/remove-failed-stores v1/store/1/state \
            v1/members v1/leader/transfer/nobody v2/keyspaces /basalt/authorization",
        ),
        ("admin", "DELETE", "v1/store/999 v1/stores/remove-tombstone v1/members/name/nobody v1/gc/safepoint/x"),
        ("admin", "PUT", "v2/keyspaces/own/state v2/maintenance/tikv/1"),
        ("admin", "DELETE", "v2/keyspaces/own v2/maintenance/tikv/1"),
        ("admin", "GET", "/basalt/authorization"),
        ("admin", "GET", "/debug/pprof/profile?seconds=0 v1/debug/pprof/profile?seconds=0"),
    ];
    run(async move || {
        let site = start();
        for (address, routes) in [(&site.cluster.nodes[0].status, &status_routes[..]), (&site.cluster.pd, &pd_routes)] {
            for (users, method, paths) in routes {
                for path in paths.split_whitespace() {
                    let path = if path.starts_with('/') { path.to_owned() } else { format!("/pd/api/{path}") };
                    let statuses = join_all(USERS.map(|user| site.http(user, address, (method, &path)))).await;
                    for (user, status) in USERS.into_iter().zip(statuses) {
                        let is_allowed = user == "node" || users.split(' ').any(|name| name == user);
                        assert_eq!(status != 403, is_allowed, "{method} {path} as {user}: {status}");
                    }
                }
            }
            assert_eq!(site.http("admin", address, ("GET", "/unlisted")).await, 404);
        }
        wait_for("the denial of an unlisted route", || site.pd_log().contains("no authorization rule"));
    });
}
