//! `Write` and `RawWrite`: stage files from sorted user keys and values.

use mvcc::Cf;
use mvcc::raw::RawMode;
use mvcc::txn::{SHORT_VALUE_BYTES_MAX, TimeStamp, WriteKind, WriteRecord, key};
use proto::import_sstpb::pair::Op;
use proto::import_sstpb::{self as pb, SstMeta, raw_write_request, write_request};
use proto::rpc::{Inbound, Status};
use shard::ApiMode;
use shard::staging::StagingError;

use crate::import::Importer;
use crate::import::stage::{Stager, invalid, misplaced_chunk, next};

/// Stages each pair as a transaction of its own, committed at its batch's timestamp.
pub(super) async fn receive(
    importer: &Importer,
    mut requests: Inbound<pb::WriteRequest>,
) -> Result<Vec<SstMeta>, Status> {
    let first = next(&mut requests).await?.unwrap_or_default();
    let Some(write_request::Chunk::Meta(meta)) = first.chunk else { return Err(misplaced_chunk()) };
    let context = first.context.unwrap_or_default();
    importer.check_cluster(&context)?;
    let mut stager = Stager::start(importer, &SstMeta { cf_name: Cf::Write.name().into(), ..meta.clone() })
        .await?
        .limited_for(&importer.background, &context);
    let (txn_source, api) = (context.txn_source, importer.host.node.api);
    while let Some(request) = next(&mut requests).await? {
        let Some(write_request::Chunk::Batch(batch)) = request.chunk else { return Err(misplaced_chunk()) };
        importer.check_timestamp(batch.commit_ts).await?;
        stager = stager.run(move |stager| put_batch(stager, batch, txn_source, api)).await?;
    }
    stager.finish(&meta).await
}

fn put_batch(stager: &mut Stager, batch: pb::WriteBatch, txn_source: u64, api: ApiMode) -> Result<(), StagingError> {
    let commit_ts = TimeStamp(batch.commit_ts);
    if batch.commit_ts == 0 && !batch.pairs.is_empty() {
        return Err(invalid("the batch has no commit timestamp"));
    }
    for pair in batch.pairs {
        let stored_key = key::versioned(&key::encode(&pair.key), commit_ts);
        let (kind, short_value) = match checked_op(&pair, api, false)? {
            Op::Delete => (WriteKind::Delete, None),
            Op::Put if pair.value.len() <= SHORT_VALUE_BYTES_MAX => (WriteKind::Put, Some(pair.value)),
            Op::Put => {
                stager.put(Cf::Default, &stored_key, &pair.value)?;
                (WriteKind::Put, None)
            }
        };
        let record = WriteRecord { txn_source, ..WriteRecord::new(kind, commit_ts, short_value) };
        stager.put(Cf::Write, &stored_key, &record.encode())?;
    }
    Ok(())
}

/// Stages raw pairs, in the encoding of the store's API version. TTLs count from the start of the stream.
pub(super) async fn receive_raw(
    importer: &Importer,
    mut requests: Inbound<pb::RawWriteRequest>,
) -> Result<Vec<SstMeta>, Status> {
    let first = next(&mut requests).await?.unwrap_or_default();
    let Some(raw_write_request::Chunk::Meta(meta)) = first.chunk else { return Err(misplaced_chunk()) };
    let context = first.context.unwrap_or_default();
    importer.check_cluster(&context)?;
    let mut stager = Stager::start(importer, &SstMeta { cf_name: Cf::Default.name().into(), ..meta.clone() })
        .await?
        .limited_for(&importer.background, &context);
    let api = importer.host.node.api;
    let time = crate::raw::mode_of(api).has_ttl().then(|| crate::request::ttl_time(&importer.host)).transpose();
    let start =
        time.map_err(|error| Status::unavailable(error.to_string()))?.map_or(0, shard::read::TimeBounds::ttl_start);
    while let Some(request) = next(&mut requests).await? {
        let Some(raw_write_request::Chunk::Batch(batch)) = request.chunk else { return Err(misplaced_chunk()) };
        if api == ApiMode::V2 {
            importer.check_timestamp(batch.ts).await?;
        }
        stager = stager.run(move |stager| put_raw_batch(stager, &batch, api, start)).await?;
    }
    stager.finish(&meta).await
}

fn put_raw_batch(stager: &mut Stager, batch: &pb::RawWriteBatch, api: ApiMode, start: u64) -> Result<(), StagingError> {
    let mode = crate::raw::mode_of(api);
    if batch.ttl != 0 && !mode.has_ttl() {
        return Err(invalid("the batch has a TTL, but TTL is not enabled"));
    }
    if mode == RawMode::V2 && batch.ts == 0 && !batch.pairs.is_empty() {
        return Err(invalid("the batch has no timestamp, which API V2 requires"));
    }
    let expires = stager.expiry(start, batch.ttl);
    for pair in &batch.pairs {
        let value = match checked_op(pair, api, true)? {
            Op::Put => mode.encode_value(&pair.value, expires),
            Op::Delete if mode == RawMode::V2 => RawMode::tombstone(),
            Op::Delete => return Err(invalid("raw deletions can be imported only under API V2")),
        };
        stager.put(Cf::Default, &mode.encode_key(&pair.key, batch.ts), &value)?;
    }
    Ok(())
}

/// Returns the operation of `pair` if its key is valid.
fn checked_op(pair: &pb::Pair, api: ApiMode, is_raw: bool) -> Result<Op, StagingError> {
    let mode = *pair.key.first().ok_or_else(|| invalid("a key is empty"))?;
    if api == ApiMode::V2 && (mode == b'r') != is_raw {
        return Err(invalid("under API V2, raw keys and no others start with r"));
    }
    Op::try_from(pair.op).map_err(|_| invalid("a pair has an unknown operation"))
}
