//! Writes the changes of a log backup through Raft. Repeating a call is harmless.
//!
//! With `Apply`, `br` names parts that the leader reads from the storage. `basalt restore` sends rows with `WriteRows`.

use backup_log::{Entries, Keys, PART_BYTES_MAX, stored_pairs, unpack};
use bytes::Bytes;
use executor::Class;
use external_storage::{MasterKey, Storage, sha256};
use mvcc::txn::{WriteRecord, key};
use mvcc::{Cf, Modify, ReadError};
use proto::backup::DataFileInfo;
use proto::basalt::WriteRowsRequest;
use proto::cdcpb::event::Row;
use proto::import_sstpb::{self as pb, KvMeta, RewriteRule};
use proto::kvrpcpb::Context;
use proto::rpc::{self, Status};
use shard::import::{SharedPart, leader_read, write_versions};
use shard::staging::StagingError;
use shard::{ApiMode, RegionError};

use super::Importer;
use super::fetch::RUNNING_PER_CORE;
use crate::types::errors::region_error;

/// The bytes of a part that are read for one write.
const STEP_BYTES: usize = 1 << 20;
/// A smaller part is not worth keeping for other regions.
const SHARED_BYTES_MIN: u64 = 1 << 20;
/// The bit of `txn_source` for imported rows, which change feeds leave out.
const IMPORTED: u64 = 1 << 16;

#[derive(derive_more::From, derive_more::Display)]
enum ApplyError {
    Region(RegionError),
    Storage(external_storage::Error),
    File(backup_log::Error),
    Entry(ReadError),
    Queue(StagingError),
    Invalid(&'static str),
}

/// Failures are part of the response, as `br` expects.
pub(super) async fn serve(importer: &Importer, request: pb::ApplyRequest) -> pb::ApplyResponse {
    let mut file = String::new();
    let Err(error) = apply(importer, request, &mut file).await else { return pb::ApplyResponse::default() };
    let message = format!("cannot apply the log{file}: {error}");
    let store_error = match error {
        ApplyError::Region(error) => Some(retryable(error)),
        _ => {
            tracing::warn!(error = ?message, "a point-in-time restore has failed");
            None
        }
    };
    pb::ApplyResponse { error: Some(pb::Error { message, store_error }), range: None }
}

fn retryable(error: RegionError) -> proto::errorpb::Error {
    region_error(if error.is_undetermined() { RegionError::StaleCommand } else { error })
}

/// Names the current `file` for an error message.
async fn apply(importer: &Importer, mut request: pb::ApplyRequest, file: &mut String) -> Result<(), ApplyError> {
    if request.metas.is_empty() {
        (request.metas, request.rewrite_rules) =
            (request.meta.into_iter().collect(), vec![request.rewrite_rule.unwrap_or_default()]);
    }
    if request.metas.len() != request.rewrite_rules.len() {
        return Err("the request must have files, and one rewrite rule for each".into());
    }
    let timestamps =
        |rule: &RewriteRule| [rule.new_timestamp, rule.ignore_after_timestamp, rule.ignore_before_timestamp];
    if request.rewrite_rules.iter().any(|rule| timestamps(rule) != [0; 3]) {
        return Err("only downloads support new_timestamp, ignore_after_timestamp and ignore_before_timestamp".into());
    }
    // A caller shares a part only with those that have the same credentials and keys.
    let access = pb::ApplyRequest {
        storage_backend: request.storage_backend.clone(),
        cipher_info: request.cipher_info.clone(),
        master_keys: request.master_keys.clone(),
        ..Default::default()
    };
    let (context, downloads) = (request.context.unwrap_or_default(), &importer.host.node.resources.downloads);
    let (data_key, mut master_keys) = (request.cipher_info.unwrap_or_default(), Vec::new());
    for config in &request.master_keys {
        master_keys.push(MasterKey::load(config).await?);
    }
    let storage = Storage::open(&request.storage_backend.unwrap_or_default()).await?;
    let _turn = downloads.wait_for_turn(RUNNING_PER_CORE * executor::cores()).await?;
    Box::pin(leader_read(&importer.host, context.clone())).await?;
    for (meta, rule) in request.metas.into_iter().zip(request.rewrite_rules) {
        *file = format!(" file {}", meta.name);
        let cf = Cf::from_name(&meta.cf).filter(|cf| matches!(cf, Cf::Default | Cf::Write));
        let cf = cf.ok_or("the column family must be default or write")?;
        let download = Box::pin(async {
            let keys = Keys::of_part(meta.file_encryption_info.as_ref(), &data_key, &master_keys).await?;
            let contents = fetch(&storage, &meta, keys).await?;
            if let Some(limiter) = downloads.limiter(executor::now()) {
                executor::sleep(limiter.take(executor::now(), meta.range_length)).await;
            }
            Ok::<_, ApplyError>(contents)
        });
        let write = |contents| {
            write_part(importer, &context, Box::new(Part { entries: Entries(contents), cf, meta: meta.clone(), rule }))
        };
        let bytes = meta.length.min(PART_BYTES_MAX) + meta.range_length.min(PART_BYTES_MAX);
        if bytes < SHARED_BYTES_MIN {
            write(download.await?).await?;
            continue;
        }
        let shared =
            SharedPart::get(&importer.host, part_id(&access, &meta), (bytes, importer.part_bytes), download).await?;
        write(shared.contents.clone()).await?;
    }
    Ok(())
}

/// Leaves out what the request selects of the part.
fn part_id(access: &pb::ApplyRequest, meta: &KvMeta) -> Bytes {
    let (start_key, end_key, start_ts, restore_ts) = Default::default();
    sha256(
        &[rpc::encode(access), rpc::encode(&KvMeta { start_key, end_key, start_ts, restore_ts, ..meta.clone() })]
            .concat(),
    )
}

async fn fetch(storage: &Storage, meta: &KvMeta, keys: Keys) -> Result<Bytes, ApplyError> {
    let stored = match meta.range_length {
        0 => storage.get(&meta.name, PART_BYTES_MAX as usize).await?,
        1..=PART_BYTES_MAX => storage.get_range(&meta.name, meta.range_offset, meta.range_length).await?,
        _ => return Err("the part has more than 1 GiB".into()),
    };
    let KvMeta { sha256, length, compression_type, file_encryption_info, .. } = meta.clone();
    let info = DataFileInfo { sha256, length, compression_type, file_encryption_info, ..Default::default() };
    Ok(executor::blocking(Class::Background, move || unpack(stored, &keys, &info)).await?)
}

async fn write_part(importer: &Importer, context: &Context, mut part: Box<Part>) -> Result<(), ApplyError> {
    while !part.entries.0.is_empty() {
        let changes;
        (changes, part) =
            executor::blocking(Class::Background, move || part.step().map(|changes| (changes, part))).await?;
        if !changes.is_empty() {
            Box::pin(write_versions(&importer.host, context.clone(), changes, importer.now())).await?;
        }
    }
    Ok(())
}

/// The rest of a part, and what the request selects of it.
struct Part {
    entries: Entries,
    cf: Cf,
    meta: KvMeta,
    rule: RewriteRule,
}

impl Part {
    fn step(&mut self) -> Result<Vec<Modify>, ApplyError> {
        let (rest, mut changes) = (self.entries.0.len().saturating_sub(STEP_BYTES), Vec::new());
        while self.entries.0.len() > rest
            && let Some((key, value)) = self.entries.next().transpose()?
        {
            changes.extend(self.convert(&key, value)?);
        }
        Ok(changes)
    }

    fn convert(&self, old_key: &[u8], mut value: Bytes) -> Result<Option<Modify>, ApplyError> {
        let (cf, meta) = (self.cf, &self.meta);
        let suffix = old_key
            .strip_prefix(&self.rule.old_key_prefix[..])
            .ok_or("a key lacks the old prefix of the rewrite rule")?;
        let key = Bytes::from([&self.rule.new_key_prefix[..], suffix].concat());
        let (encoded, ts) = key::split(&key)?;
        key::decode(encoded)?;
        if !(meta.start_ts..=meta.restore_ts).contains(&ts.0)
            || !base::keys::contains(&meta.start_key, &meta.end_key, &key)
        {
            return Ok(None);
        }
        if meta.is_delete || value.is_empty() {
            return Ok(meta.is_delete.then_some(Modify::Delete { cf, key }));
        }
        if cf == Cf::Write {
            let record = WriteRecord::decode(&value)?;
            if record.has_inline_value() {
                return Err("a write record is not in TiKV's format".into());
            } else if !record.kind.is_data() {
                return Ok(None);
            }
            // A GC fence would hide the version if the one that it names is not restored.
            let txn_source = record.txn_source | IMPORTED;
            value = WriteRecord { txn_source, ..WriteRecord::new(record.kind, record.start_ts, record.short_value) }
                .encode();
        }
        Ok(Some(Modify::Put { cf, key, value }))
    }
}

pub(super) async fn write_rows(importer: &Importer, request: WriteRowsRequest) -> Result<pb::IngestResponse, Status> {
    let api = importer.host.node.api;
    let convert = move || {
        let WriteRowsRequest { context, rows } = request;
        let rows = rows.into_iter().map(rpc::decode).collect::<Result<Vec<Row>, _>>()?;
        if api == ApiMode::V1Ttl
            || rows.is_empty()
            || rows.iter().any(|row| !(1..=row.commit_ts).contains(&row.start_ts))
        {
            return Err(Status::invalid_argument(
                "the request must have committed rows, for a store whose keys have versions",
            ));
        }
        let pairs = rows.into_iter().flat_map(|mut row| {
            row.txn_source = IMPORTED;
            stored_pairs(api == ApiMode::V2, &row)
        });
        Ok((context.unwrap_or_default(), pairs.map(|(cf, key, value)| Modify::Put { cf, key, value }).collect()))
    };
    let (context, changes) = executor::blocking(Class::Background, convert).await?;
    importer.check_cluster(&context)?;
    let _permit = importer.admit_write()?;
    let error = Box::pin(write_versions(&importer.host, context, changes, importer.now())).await.err().map(retryable);
    Ok(pb::IngestResponse { error })
}
