//! `Download`: stages the part of a backup file that belongs to a region.
//!
//! The file is fetched into the staging directory, under the node's data key instead of the backup's, and then rewritten like an uploaded one. A repeated
//! call stages another copy of the same pairs. The region's epoch is checked only by the ingest, because BR answers a
//! failed download by repeating it for half a minute, and a failed ingest by looking the region up again.

use std::fmt::Display;

use base::keys::{data_key, origin_key};
use engine::{Engine, EngineError};
use external_storage::{Cipher, Expected, Storage};
use mvcc::Cf;
use proto::import_sstpb::{self as pb, SstMeta};
use proto::rpc::Status;
use shard::staging::{StagingError, StagingPath};

use crate::backup_file::{FileReader, is_simulated};
use crate::import::Importer;
use crate::import::rewrite::Rewriter;
use crate::import::stage::{Stager, invalid, to_status};

/// Downloads that run at once, per core of the node: one can wait for storage while another is rewritten.
pub(super) const RUNNING_PER_CORE: usize = 2;

/// The bytes that one job of the blocking pool reads. Other jobs and cancellation take effect between two.
const STEP_BYTES: usize = 4 << 20;

/// Failures are part of the response, as BR expects.
pub(super) async fn serve(importer: &Importer, request: &pb::DownloadRequest) -> pb::DownloadResponse {
    match download(importer, request).await {
        Ok(range) => pb::DownloadResponse { is_empty: range.is_none(), range, ..Default::default() },
        Err(Status { message, .. }) => {
            tracing::warn!(error = ?message, "cannot download a backup file");
            pb::DownloadResponse { error: Some(pb::Error { message, store_error: None }), ..Default::default() }
        }
    }
}

/// Returns the first and last key that were staged, if any.
async fn download(importer: &Importer, request: &pb::DownloadRequest) -> Result<Option<pb::Range>, Status> {
    with_file(importer, request, stage).await
}

/// Waits for its turn, fetches the file of `request`, and passes its entries to `consume`.
pub(super) async fn with_file<T>(
    importer: &Importer,
    request: &pb::DownloadRequest,
    consume: impl AsyncFnOnce(Stager, &SstMeta, Entries) -> Result<T, Status>,
) -> Result<T, Status> {
    let context = request.context.clone().unwrap_or_default();
    importer.check_cluster(&context)?;
    importer.check_timestamp(request.rewrite_rule.as_ref().map_or(0, |rule| rule.new_timestamp)).await?;
    let meta = request.sst.as_ref().ok_or_else(|| refusal("the request has no SST meta"))?;
    let cipher = Cipher::from_info(request.cipher_info.as_ref()).map_err(refusal)?;
    let storage = Storage::open(&request.storage_backend.clone().unwrap_or_default()).await.map_err(refusal)?;
    let downloads = &importer.host.node.resources.downloads;
    let _turn = downloads.wait_for_turn(RUNNING_PER_CORE * executor::cores()).await.map_err(to_status)?;

    let stager = Stager::start_download(importer, meta).await?.limited_for(&importer.background, &context);
    let cf = Cf::from_name(&meta.cf_name).unwrap_or(Cf::Default);
    let rewriter = Rewriter::new(request, cf, &stager.writer().region().end_key).map_err(to_status)?;
    let (file, limiter) = (stager.writer().temporary_path(), downloads.limiter());
    let decryption = cipher.as_ref().map(|cipher| (cipher, &meta.cipher_iv[..]));
    let (name, path, limiter) = (&request.name, file.path().to_owned(), limiter.as_deref());
    let engine = stager.writer().engine().clone();
    let entries = Entries { engine, file, reader: None, rewriter, cf };
    let (stager, entries) = if is_simulated() {
        let bytes = storage.download_bytes(name, expected(meta), decryption, limiter).await.map_err(refusal)?;
        let write = move |_: &mut Stager| {
            entries.engine.append_external_file(&path, &bytes)?;
            Ok(entries)
        };
        stager.run_with(write).await?
    } else {
        storage
            .download(name, (&path, &entries.engine.encryption()), expected(meta), decryption, limiter)
            .await
            .map_err(refusal)?;
        (stager, entries)
    };

    let consumed = Box::pin(consume(stager, meta, entries)).await;
    consumed.map_err(|status| refusal(format!("cannot restore {storage}/{}: {}", request.name, status.message)))
}

fn expected(meta: &SstMeta) -> Expected {
    let (size, crc32) = (Some(meta.length).filter(|size| *size != 0), Some(meta.crc32).filter(|crc32| *crc32 != 0));
    Expected { size, crc32, sha256: None }
}

async fn stage(mut stager: Stager, meta: &SstMeta, entries: Entries) -> Result<Option<pb::Range>, Status> {
    let (cf, mut unfinished) = (entries.cf, Some(entries));
    while let Some(mut entries) = unfinished {
        let step = move |stager: &mut Stager| {
            Ok(entries.step(STEP_BYTES, |key, value| stager.put(cf, key, value))?.then_some(entries))
        };
        (stager, unfinished) = stager.run_with(step).await?;
    }
    let range = stager.writer().range(cf);
    stager.finish(meta).await.map(|_| range)
}

/// The selected and rewritten entries of a downloaded file.
pub(super) struct Entries {
    engine: Engine,
    file: StagingPath,
    /// Opened by the first step.
    reader: Option<FileReader>,
    rewriter: Rewriter,
    cf: Cf,
}

impl Entries {
    /// Visits about `bytes_max` of stored keys and values. Returns whether entries may be left. Blocks.
    pub(super) fn step(
        &mut self,
        bytes_max: usize,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StagingError>,
    ) -> Result<bool, StagingError> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => {
                // An open range starts before the `z` prefix, so that no foreign key goes unnoticed.
                let start = self.rewriter.start();
                let start = if start.is_empty() { Vec::new() } else { data_key(start) };
                self.reader
                    .insert(FileReader::open(&self.engine, self.file.path(), &start).map_err(explain_corruption)?)
            }
        };
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some((key, value)) = reader.next_entry().map_err(explain_corruption)? else { return Ok(false) };
            bytes += key.len() + value.len();
            let key = origin_key(key).ok_or_else(|| invalid("a key of the SST lacks the prefix z"))?;
            if self.rewriter.is_past_end(key) {
                return Ok(false);
            }
            if let Some((key, value)) = self.rewriter.rewrite(key, value)? {
                visit(key, value)?;
            }
        }
        Ok(true)
    }
}

fn explain_corruption(error: EngineError) -> StagingError {
    match error {
        EngineError::Corruption(why) => {
            invalid(&format!("the file is truncated or altered, or the encryption key is wrong: {why}"))
        }
        error => error.into(),
    }
}

/// Only the message reaches the client.
fn refusal(why: impl Display) -> Status {
    Status::unknown(why.to_string())
}
