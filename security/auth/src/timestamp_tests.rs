//! Every timestamp in a request of the protocol is either checked by its command's rule, or listed here with a reason.

use std::collections::{BTreeMap, BTreeSet};

use prost::{Message as _, encoding};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use crate::{Access, Grant, Policy, Rights, Rule, Settings, table};

/// The last words of the names of timestamps.
const ENDINGS: [&str; 8] = ["ts", "tso", "timestamp", "version", "point", "txn", "status", "locks"];

/// The fields that no rule checks. A message's name stands for all that it contains.
const UNCHECKED: &[&str] = &[
    // No timestamps of PD.
    "Request.cache_if_match_version Context.buckets_version RegionIdentity RegionEpoch Buckets RefreshBuckets TimeInterval",
    // Only compared with stored timestamps.
    "Context.resolved_locks Context.committed_locks CleanupRequest.current_ts PessimisticRollbackRequest.for_update_ts
     PrewriteRequest.max_commit_ts ForUpdateTSConstraint TxnHeartBeatRequest.start_version MvccGetByStartTsRequest
     BackupRequest.start_version ChangeDataRequest.checkpoint_ts DuplicateDetectRequest.min_commit_ts KVMeta
     RewriteRule.ignore_after_timestamp RewriteRule.ignore_before_timestamp FlashbackToVersionRequest.version
     PrepareFlashbackToVersionRequest.version Removals.safe_point",
    // Kept in memory as the identity or the status of one transaction.
    "TxnStatus LockHolder WaitForEntry ReplaceLockByKeyItem",
    // Closed to tenants. The node's handler compares them with PD's clock.
    "BackupRequest.end_version WriteBatch.commit_ts RawWriteBatch.ts RewriteRule.new_timestamp ReadState.safe_ts
     ReadIndexRequest.start_ts PrepareFlashbackToVersionRequest.start_ts FlashbackToVersionRequest.start_ts
     FlashbackToVersionRequest.commit_ts",
    // Only for administrators. A mirror's timestamps are those of another cluster.
    "MirrorRequest",
    // PD's handler decides.
    "ReportMinResolvedTsRequest.min_resolved_ts SetExternalTimestampRequest.timestamp
     UpdateGCSafePointRequest.safe_point UpdateGCSafePointV2Request.safe_point
     UpdateServiceGCSafePointRequest.safe_point UpdateServiceSafePointV2Request.safe_point
     SetGCBarrierRequest.barrier_ts SetGlobalGCBarrierRequest.barrier_ts",
    // Ignored, echoed, or copied from a node's state.
    "KeyError KvPair.commit_ts SourceStmt CheckLeaderRequest.ts Region.flashback_start_ts",
    // Not served.
    "BatchRequest DisaggTaskMeta TaskMeta GCRequest ImportRequest PhysicalScanLockRequest CheckLockObserverRequest
     RegisterLockObserverRequest RemoveLockObserverRequest",
    // Each of its commands is a method too.
    "BatchCommandsRequest",
];

/// The checked fields in which the largest number has a meaning of its own, and is not stored.
const MAY_BE_MAX: &str = "GetRequest.version BatchGetRequest.version ScanRequest.version Request.start_ts
    BufferBatchGetRequest.version ScanLockRequest.max_version PessimisticRollbackRequest.start_version
    CheckTxnStatusRequest.caller_start_ts CheckTxnStatusRequest.current_ts";

type Messages = BTreeMap<String, DescriptorProto>;

fn index(scope: &str, messages: &[DescriptorProto], all: &mut Messages) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        index(&name, &message.nested_type, all);
        all.insert(name, message.clone());
    }
}

fn is_timestamp(field: &FieldDescriptorProto) -> bool {
    field.r#type() == Type::Uint64 && field.name().rsplit('_').next().is_some_and(|word| ENDINGS.contains(&word))
}

/// Returns each unlisted timestamp field of the last message in `path`, with an encoding that sets only it, to `ts`.
fn requests_with(all: &Messages, path: &[&str], ts: u64) -> Vec<(String, Vec<u8>)> {
    let (message, mut found) = (&all[path[path.len() - 1]], Vec::new());
    let listed: BTreeSet<&str> = UNCHECKED.iter().flat_map(|names| names.split_whitespace()).collect();
    for field in message.field.iter().filter(|_| !listed.contains(message.name())) {
        let (name, number) = (format!("{}.{}", message.name(), field.name()), field.number() as u32);
        if is_timestamp(field) && !listed.contains(name.as_str()) {
            let mut encoded = Vec::new();
            encoding::uint64::encode(number, &ts, &mut encoded);
            found.push((name, encoded));
        } else if field.r#type() == Type::Message && !path.contains(&field.type_name()) {
            for (name, inner) in requests_with(all, &[path, &[field.type_name()]].concat(), ts) {
                let mut encoded = Vec::new();
                encoding::bytes::encode(number, &inner, &mut encoded);
                found.push((name, encoded));
            }
        }
    }
    found
}

/// Returns the unlisted fields in which a writer with the built-in `roles` can send `ts` without a check.
fn unchecked_fields(roles: &[&str], ts: u64) -> BTreeSet<String> {
    let grant = Grant { access: Access::ReadWrite, keyspace: None, prefix: "".into() };
    let users = [("ann".into(), roles.iter().chain(&["own"]).map(ToString::to_string).collect())].into();
    let policy = Policy { version: 1, users, roles: [("own".into(), vec![grant])].into() };
    let rights = Rights::resolve("ann", &Settings::default(), Some(&policy));
    let files = FileDescriptorSet::decode(proto::DESCRIPTOR_SET).expect("descriptors").file;
    let (mut all, mut unchecked) = (Messages::new(), BTreeSet::new());
    files.iter().for_each(|file| index(&format!(".{}", file.package()), &file.message_type, &mut all));
    for (file, service) in files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service))) {
        // This method is not served, and shares its request with one that is.
        for method in service.method.iter().filter(|method| method.name() != "CoprocessorStream") {
            let rule = table::method(&format!("{}.{}", file.package(), service.name()), method.name());
            for (name, request) in requests_with(&all, &[method.input_type()], ts) {
                match rule {
                    Some(Rule::Command(rule)) if rule.check(&rights, false, &request).expect(&name).timestamp == ts => {
                    }
                    _ => unchecked.extend([name]),
                }
            }
        }
    }
    unchecked
}

#[test]
fn every_timestamp_of_the_protocol_is_checked_or_listed() {
    for roles in [&[][..], &["gc", "cdc", "backup"]] {
        assert_eq!(unchecked_fields(roles, 7), BTreeSet::new(), "add them to their rules or to the list");
    }
}

#[test]
fn the_largest_number_passes_only_where_it_is_not_stored() {
    assert_eq!(unchecked_fields(&[], u64::MAX), MAY_BE_MAX.split_whitespace().map(str::to_owned).collect());
}
