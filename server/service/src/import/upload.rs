//! `Upload`: stages a finished SST. Its entries are checked and rewritten, so the engine ingests only its own files.

use std::sync::Arc;

use bytes::Bytes;
use engine::EngineError;
use mvcc::Cf;
use mvcc::txn::{WriteRecord, key};
use proto::import_sstpb::{self as pb, upload_request};
use proto::rpc::{Inbound, Status};
use shard::staging::{StagingError, StagingPath};

use crate::import::Importer;
use crate::import::stage::{Stager, invalid, misplaced_chunk, next};

/// Bytes that are buffered for one durable write.
const APPEND_BYTES: usize = 1 << 20;

/// Receives the file, compares it with the length and CRC-32 in its meta unless they are 0, and stages its entries.
pub(super) async fn receive(importer: &Importer, mut requests: Inbound<pb::UploadRequest>) -> Result<(), Status> {
    let first = next(&mut requests).await?.unwrap_or_default();
    let Some(upload_request::Chunk::Meta(meta)) = first.chunk else { return Err(misplaced_chunk()) };
    let mut stager = Stager::start(importer, &meta).await?;
    let file = Arc::new(stager.writer().temporary_path());
    let (mut buffer, mut length, mut checksum) = (Vec::new(), 0, crc32fast::Hasher::new());
    while let Some(request) = next(&mut requests).await? {
        let Some(upload_request::Chunk::Data(data)) = request.chunk else { return Err(misplaced_chunk()) };
        length += data.len() as u64;
        for part in data.chunks(APPEND_BYTES) {
            checksum.update(part);
            buffer.extend_from_slice(part);
            if buffer.len() >= APPEND_BYTES {
                stager = append(stager, &file, std::mem::take(&mut buffer)).await?;
            }
        }
    }
    if ![0, length].contains(&meta.length) || ![0, checksum.finalize()].contains(&meta.crc32) {
        return Err(Status::data_loss("the uploaded file does not match the length or CRC-32 in its meta"));
    }
    let stager = append(stager, &file, buffer).await?;
    let cf = Cf::from_name(&meta.cf_name).unwrap_or(Cf::Default);
    stager.run(move |stager| stage_sst(stager, cf, &file)).await?.finish(&meta).await.map(drop)
}

async fn append(stager: Stager, file: &Arc<StagingPath>, bytes: Vec<u8>) -> Result<Stager, Status> {
    let file = file.clone();
    stager.run(move |stager| Ok(stager.writer().engine().append_external_file(file.path(), &bytes)?)).await
}

/// Stages the entries of an SST that has engine keys. Blocks.
fn stage_sst(stager: &mut Stager, cf: Cf, file: &StagingPath) -> Result<(), StagingError> {
    let engine = stager.writer().engine().clone();
    let scanned = engine.scan_external_sst(file.path(), &mut |key, value| {
        let key = base::keys::origin_key(key).ok_or_else(|| invalid("a key of the SST lacks the prefix z"))?;
        if cf == Cf::Write && !is_write_record(key, value) {
            return Err(invalid("an entry of the SST is not a write record"));
        }
        stager.put(cf, key, value)
    });
    scanned.map_err(|error| match error {
        StagingError::Engine(EngineError::Corruption(why)) => invalid(&format!("the file is not a valid SST: {why}")),
        error => error,
    })
}

fn is_write_record(stored_key: &[u8], value: &[u8]) -> bool {
    key::split(stored_key).is_ok_and(|(encoded, _)| key::decode(encoded).is_ok())
        && WriteRecord::decode(&Bytes::copy_from_slice(value)).is_ok_and(|record| !record.has_inline_value())
}
