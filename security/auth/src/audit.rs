//! Finds the weighty actions in requests whose method alone does not show them: a log backup is a key in etcd, and a
//! restore is a series of downloads. A subject has no user data and no credentials.

use bytes::Bytes;
use prost::Message;
use proto::backup::storage_backend::Backend;
use proto::backup::{BackupRequest, StorageBackend, StreamBackupTaskInfo};
use proto::etcdserverpb::{self as etcd, request_op};
use proto::{import_sstpb as sst, meta_storagepb as meta, pdpb};

use crate::rights::SAFE_POINT;

const LOG_TASKS: &str = "/tidb/br-stream/info/";
const LOG_PAUSES: &str = "/tidb/br-stream/pause/";
const SUBJECT_CHARS_MAX: usize = 300;

/// What a request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// A stable name for scripts.
    pub name: &'static str,
    /// What it concerns.
    pub subject: String,
    /// One operation sends many such requests, of which the log needs only one now and then.
    pub is_repeated: bool,
}

/// Returns the actions of an encoded request. A malformed one has none, and its service refuses it.
pub type Reader = fn(Bytes) -> Vec<Action>;

macro_rules! reader {
    ($request:ident: $type:ty => $actions:expr) => {
        |encoded| <$type>::decode(encoded).map_or_else(|_| Vec::new(), |$request| Vec::from_iter($actions))
    };
}

/// Returns the reader of a gRPC method whose requests may have actions.
pub fn reader(service: &str, method: &str) -> Option<Reader> {
    let reader: Reader = match (service, method) {
        ("etcdserverpb.KV", "Put") => reader!(put: etcd::PutRequest => of_put(&put.key, &put.value)),
        ("etcdserverpb.KV", "DeleteRange") => {
            reader!(range: etcd::DeleteRangeRequest => of_delete(&range.key, &range.range_end))
        }
        ("etcdserverpb.KV", "Txn") => reader!(txn: etcd::TxnRequest => of_txn(&txn)),
        ("meta_storagepb.MetaStorage", "Put") => reader!(put: meta::PutRequest => of_put(&put.key, &put.value)),
        ("meta_storagepb.MetaStorage", "Delete") => {
            reader!(range: meta::DeleteRequest => of_delete(&range.key, &range.range_end))
        }

        ("pdpb.PD", "UpdateGCSafePoint") => {
            reader!(new: pdpb::UpdateGcSafePointRequest => safe_point(None, new.safe_point))
        }
        ("pdpb.PD", "UpdateGCSafePointV2") => {
            reader!(new: pdpb::UpdateGcSafePointV2Request => safe_point(Some(new.keyspace_id), new.safe_point))
        }
        ("pdpb.PD", "UpdateServiceGCSafePoint") => reader!(new: pdpb::UpdateServiceGcSafePointRequest =>
            safe_point(None, new.safe_point).filter(|_| new.service_id == "gc_worker")),
        ("pdpb.PD", "UpdateServiceSafePointV2") => reader!(new: pdpb::UpdateServiceSafePointV2Request =>
            safe_point(Some(new.keyspace_id), new.safe_point).filter(|_| new.service_id == "gc_worker")),
        ("pdpb.PD", "AdvanceGCSafePoint" | "AdvanceTxnSafePoint") => {
            reader!(new: Advance => safe_point(new.scope.map(|scope| scope.keyspace_id), new.target))
        }

        ("backup.Backup", "backup") => reader!(part: BackupRequest => [repeated("backup", &url(part.storage_backend))]),
        ("import_sstpb.ImportSST", "Download" | "BatchDownload" | "BatchDownloadLatestMVCC") => {
            reader!(file: sst::DownloadRequest => [repeated("restore", &url(file.storage_backend))])
        }
        ("import_sstpb.ImportSST", "Apply") => {
            reader!(file: sst::ApplyRequest => [repeated("restore", &url(file.storage_backend))])
        }
        ("basalt.Restore", "WriteRows") => |_| vec![repeated("restore", "the changes of a log backup")],
        ("import_sstpb.ImportSST", "Ingest" | "MultiIngest") => |_| vec![repeated("ingest", "staged files")],
        _ => return None,
    };
    Some(reader)
}

/// The request of both calls that advance a safe point, which are newer than the protocol's files.
#[derive(Message)]
struct Advance {
    #[prost(message, optional, tag = "2")]
    scope: Option<KeyspaceScope>,
    #[prost(uint64, tag = "3")]
    target: u64,
}

#[derive(Message)]
struct KeyspaceScope {
    #[prost(uint32, tag = "1")]
    keyspace_id: u32,
}

fn action(name: &'static str, subject: &str) -> Action {
    Action { name, subject: subject.chars().take(SUBJECT_CHARS_MAX).collect(), is_repeated: false }
}

fn repeated(name: &'static str, subject: &str) -> Action {
    Action { is_repeated: true, ..action(name, subject) }
}

/// Clients read a safe point by moving it to 0.
fn safe_point(keyspace: Option<u32>, target: u64) -> Option<Action> {
    let scope = keyspace.filter(|id| *id != u32::MAX).map_or("the cluster".into(), |id| format!("keyspace {id}"));
    (target > 0).then(|| action("move-safe-point", &format!("{scope} to {target}")))
}

fn of_put(key: &[u8], value: &[u8]) -> Option<Action> {
    let key = String::from_utf8_lossy(key);
    if let Some(task) = key.strip_prefix(LOG_TASKS) {
        let storage = StreamBackupTaskInfo::decode(value).unwrap_or_default().storage;
        return Some(action("start-log-backup", &format!("{task:.64} to {}", url(storage))));
    }
    if let Some(task) = key.strip_prefix(LOG_PAUSES) {
        return Some(action("pause-log-backup", task));
    }
    let keyspace = key.strip_suffix(SAFE_POINT)?.rsplit('/').next()?.parse().ok();
    safe_point(keyspace, str::from_utf8(value).ok()?.parse().ok()?)
}

fn of_delete(key: &[u8], end: &[u8]) -> Option<Action> {
    let of = |name, prefix: &str| match key.strip_prefix(prefix.as_bytes()) {
        Some(task) if end.is_empty() => Some(action(name, &String::from_utf8_lossy(task))),
        Some(_) => Some(action(name, "a range of tasks")),
        None => (key < prefix.as_bytes() && (end == [0] || end > prefix.as_bytes()))
            .then(|| action(name, "a range of tasks")),
    };
    of("stop-log-backup", LOG_TASKS).or_else(|| of("resume-log-backup", LOG_PAUSES))
}

fn of_txn(txn: &etcd::TxnRequest) -> Vec<Action> {
    let mut actions = Vec::new();
    for request in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match request {
            request_op::Request::RequestRange(_) => {}
            request_op::Request::RequestPut(put) => actions.extend(of_put(&put.key, &put.value)),
            request_op::Request::RequestDeleteRange(range) => actions.extend(of_delete(&range.key, &range.range_end)),
            request_op::Request::RequestTxn(inner) => actions.extend(of_txn(inner)),
        }
    }
    // A stop deletes the mark of a pause too.
    let is_stop = actions.iter().any(|action| action.name == "stop-log-backup");
    actions.retain(|action| !is_stop || action.name != "resume-log-backup");
    actions
}

/// Includes the host of an endpoint, which decides who gets the data.
fn url(storage: Option<StorageBackend>) -> String {
    let remote = |scheme: &str, bucket: &str, prefix: &str, endpoint: &str, provider: &str| {
        let rest = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
        let host = rest.split(['/', '?', '#']).next().and_then(|authority| authority.rsplit('@').next());
        let host = host.filter(|host| !host.is_empty()).unwrap_or(provider);
        format!("{scheme}://{bucket:.64}/{prefix:.100} at {host}")
    };
    match storage.and_then(|storage| storage.backend) {
        Some(Backend::Local(local)) => format!("local://{}", local.path),
        Some(Backend::S3(s3)) => remote("s3", &s3.bucket, &s3.prefix, &s3.endpoint, "AWS"),
        Some(Backend::Gcs(gcs)) => remote("gcs", &gcs.bucket, &gcs.prefix, &gcs.endpoint, "Google"),
        Some(Backend::AzureBlobStorage(azure)) => {
            let account = format!("the Azure account {:.24}", azure.account_name);
            remote("azure", &azure.bucket, &azure.prefix, &azure.endpoint, account.trim_end())
        }
        Some(Backend::Noop(_)) => "noop://".into(),
        _ => "an unsupported storage".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_backup_shows_its_storage_without_credentials() {
        let s3 = proto::backup::S3 {
            endpoint: "https://ann:secret@storage.example:9000/?token=secret".into(),
            bucket: "logs".into(),
            prefix: "shop".into(),
            secret_access_key: "secret".into(),
            ..Default::default()
        };
        let storage = Some(StorageBackend { backend: Some(Backend::S3(s3)) });
        let task = StreamBackupTaskInfo { storage, ..Default::default() }.encode_to_vec();
        let expected = action("start-log-backup", "daily to s3://logs/shop at storage.example:9000");
        assert_eq!(of_put(b"/tidb/br-stream/info/daily", &task), Some(expected));
    }

    #[test]
    fn only_weighty_keys_of_etcd_have_actions() {
        let saved = format!("/keyspaces/tidb/7{SAFE_POINT}");
        assert_eq!(of_put(saved.as_bytes(), b"12"), Some(action("move-safe-point", "keyspace 7 to 12")));
        assert_eq!(of_put(b"/tidb/br-stream/checkpoint/daily", b"12"), None);
        assert_eq!(of_delete(b"/tidb/", b"/tidb0").map(|action| action.name), Some("stop-log-backup"));
        assert_eq!(of_delete(b"/tidb/", b"").or(of_delete(b"/tidb/ddl/", b"/tidb/ddl0")), None);
    }
}
