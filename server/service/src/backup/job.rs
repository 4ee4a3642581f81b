//! A validated backup request.

use base::TokenBucket;
use engine::rocks::BackupCompression;
use external_storage::{Cipher, Storage};
use mvcc::Cf;
use mvcc::backup::{RAW_ONLY_KEY, RawSelection, Selection, TxnSelection};
use mvcc::raw::{RawMode, RawReader};
use mvcc::txn::TimeStamp;
use proto::backup::{BackupMode, BackupRequest, ClusterIdError, CompressionType, SortedSubRanges};
use proto::kvrpcpb::{ApiVersion, Context, KeyRange, RequestOrigin};
use proto::rpc::CallContext;
use shard::{NodeShared, RegionError};

use super::error::BackupError;
use super::workers::bucket;
use crate::TikvService;

/// What a request copies, and where to. It has no `Debug`, because it holds secrets.
pub(super) struct Job {
    /// Ranges of user keys.
    pub(super) ranges: Vec<KeyRange>,
    pub(super) selection: Selection,
    /// Whether a raw backup leaves out the entries of transactions. br does not ask for that.
    pub(super) is_raw_only: bool,
    /// Set if a later removal fails a full backup. It tells whether a destruction does.
    pub(super) intact: Option<bool>,
    /// The fields that apply to the reads of all regions.
    pub(super) context: Context,
    /// The request's `start_version` and `end_version`, which each file records.
    pub(super) versions: (u64, u64),
    /// The request's `dst_api_version`, which each response records.
    pub(super) api_version: i32,
    /// The algorithm and its level.
    pub(super) compression: (BackupCompression, i32),
    pub(super) cipher: Option<Cipher>,
    pub(super) storage: Storage,
    /// The request's own rate limit.
    pub(super) rate: Option<TokenBucket>,
}

impl Job {
    /// Validates `request`, and opens its storage.
    pub(super) async fn new(
        service: &TikvService,
        call: &CallContext,
        request: BackupRequest,
    ) -> Result<Job, BackupError> {
        let (node, ranges) = (&service.host.node, ranges(&request)?);
        if request.cluster_id != 0 && request.cluster_id != node.cluster.0 {
            let ids = ClusterIdError { current: node.cluster.0, request: request.cluster_id };
            return Err(BackupError::WrongCluster(ids));
        }
        if request.mode != BackupMode::Scan as i32 {
            return Err(invalid("only the backup mode SCAN is supported"));
        }
        let selection = match request.is_raw_kv {
            true => Selection::Raw(raw_selection(&request, node, &ranges)?),
            false => Selection::Txn(txn_selection(service, &request).await?),
        };
        let compression = (compression(request.compression_type)?, request.compression_level);
        let Context { resolved_locks, .. } = request.context.unwrap_or_default();
        Ok(Job {
            ranges,
            selection,
            is_raw_only: call.metadata.get(RAW_ONLY_KEY).is_some(),
            intact: call.metadata.get_str(external_storage::BACKUP_INTACT_KEY).map(|value| value == "true"),
            context: Context { resolved_locks, replica_read: request.replica_read, ..Default::default() },
            versions: (request.start_version, request.end_version),
            api_version: request.dst_api_version,
            compression,
            cipher: Cipher::from_info(request.cipher_info.as_ref())?,
            storage: Storage::open(&request.storage_backend.unwrap_or_default()).await?,
            rate: (request.rate_limit > 0).then(|| bucket(request.rate_limit)),
        })
    }
}

fn invalid(why: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(format!("invalid backup request: {why}"))
}

fn ranges(request: &BackupRequest) -> Result<Vec<KeyRange>, BackupError> {
    let whole = || vec![KeyRange { start_key: request.start_key.clone(), end_key: request.end_key.clone() }];
    // The ranges of a group may share a file, but need not.
    let ranges = match &request.sorted_sub_ranges_groups[..] {
        [] if request.sub_ranges.is_empty() => whole(),
        [] => request.sub_ranges.clone(),
        groups if groups.iter().all(is_sorted) => groups.iter().flat_map(|group| group.sub_ranges.clone()).collect(),
        _ => return Err(invalid("each of sorted_sub_ranges_groups must have ranges that ascend and do not overlap")),
    };
    match ranges.iter().find(|range| !range.end_key.is_empty() && range.start_key > range.end_key) {
        Some(range) => {
            Err(invalid(format!("the range from {} ends before it starts", base::redact::Quoted(&range.start_key))))
        }
        None => Ok(ranges),
    }
}

fn is_sorted(SortedSubRanges { sub_ranges }: &SortedSubRanges) -> bool {
    !sub_ranges.is_empty() && sub_ranges.is_sorted_by(|a, b| !a.end_key.is_empty() && a.end_key <= b.start_key)
}

fn compression(requested: i32) -> Result<BackupCompression, BackupError> {
    match CompressionType::try_from(requested) {
        Ok(CompressionType::Unknown | CompressionType::Lz4) => Ok(BackupCompression::Lz4),
        Ok(CompressionType::Snappy) => Ok(BackupCompression::Snappy),
        Ok(CompressionType::Zstd) => Ok(BackupCompression::Zstd),
        Err(_) => Err(invalid(format!("unknown compression type {requested}"))),
    }
}

async fn txn_selection(service: &TikvService, request: &BackupRequest) -> Result<TxnSelection, BackupError> {
    let (start_ts, end_ts) = (TimeStamp(request.start_version), TimeStamp(request.end_version));
    if end_ts.is_zero() || end_ts.is_max() || start_ts > end_ts {
        return Err(invalid("end_version must be a timestamp from PD, and not below start_version"));
    }
    let checked = match request.context.as_ref().map(Context::request_origin) {
        Some(RequestOrigin::TiDb) => service.concurrency.validate_ts(&service.host, end_ts).await,
        _ => service.concurrency.clock.check_reached(&service.host, end_ts).await,
    };
    match checked {
        Ok(()) => Ok(TxnSelection { start_ts, end_ts }),
        Err(RegionError::InvalidMaxTs(ts)) => Err(invalid(format!("end_version {ts} is in the future"))),
        Err(error) => Err(error.into()),
    }
}

fn raw_selection(request: &BackupRequest, node: &NodeShared, ranges: &[KeyRange]) -> Result<RawSelection, BackupError> {
    let mode = crate::raw::mode_of(node.api);
    if request.start_version != 0 {
        return Err(invalid("raw data has no incremental backups; set start_version to 0"));
    }
    let (own, name) = match mode {
        RawMode::V1 => (ApiVersion::V1, "V1"),
        RawMode::V1Ttl => (ApiVersion::V1ttl, "V1 with TTL"),
        RawMode::V2 => (ApiVersion::V2, "V2"),
    };
    let is_v2 = request.dst_api_version == ApiVersion::V2 as i32;
    if !is_v2 && request.dst_api_version != own as i32 {
        return Err(invalid(format!("this store has API {name}, so dst_api_version must be that or V2")));
    }
    let cf = match Cf::from_name(&request.cf) {
        Some(Cf::Default) => Cf::Default,
        _ if is_v2 => return Err(invalid("raw data of API V2 has only the column family default")),
        Some(cf @ (Cf::Lock | Cf::Write)) => cf,
        Some(Cf::Raft) | None => return Err(invalid("the column family must be default, write or lock")),
    };
    let is_raw = |range: &KeyRange| {
        range.start_key.starts_with(b"r") && (range.end_key.starts_with(b"r") || range.end_key == "s")
    };
    if mode == RawMode::V2 && !ranges.iter().all(is_raw) {
        return Err(invalid("under API V2, a raw range must lie between the keys r and s"));
    }
    let reader =
        RawReader { mode, cf, now: shard::read::cluster_time(&node.resources).now().map_or(0, |now| now.earliest) };
    Ok(RawSelection { reader, converts_to_v2: is_v2 && mode != RawMode::V2 })
}
