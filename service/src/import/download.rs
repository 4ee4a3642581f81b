//! `Download`: stages the part of a backup file that belongs to a region.
//!
//! The file is fetched and decrypted into the staging directory, and then rewritten like an uploaded one. A repeated
//! call stages another copy of the same pairs. The region's epoch is checked only by the ingest, because BR answers a
//! failed download by repeating it for half a minute, and a failed ingest by looking the region up again.

use std::fmt::Display;

use base::keys::{DATA_PREFIX, origin_key};
use engine::EngineError;
use engine::rocks::SstReader;
use external_storage::{Cipher, Expected, Storage};
use mvcc::Cf;
use proto::import_sstpb::{self as pb, SstMeta};
use proto::rpc::Status;
use shard::staging::{StagingError, StagingPath};

use crate::import::Importer;
use crate::import::rewrite::Rewriter;
use crate::import::stage::{Stager, invalid, to_status};

/// Downloads that run at once, per core of the node: one can wait for storage while another is rewritten.
const RUNNING_PER_CORE: usize = 2;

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
    importer.check_cluster(&request.context.clone().unwrap_or_default())?;
    let meta = request.sst.as_ref().ok_or_else(|| refusal("the request has no SST meta"))?;
    let cipher = Cipher::from_info(request.cipher_info.as_ref()).map_err(refusal)?;
    let storage = Storage::open(&request.storage_backend.clone().unwrap_or_default()).await.map_err(refusal)?;
    let downloads = &importer.host.node.resources.downloads;
    let _turn = downloads.wait_for_turn(RUNNING_PER_CORE * executor::cores()).await.map_err(to_status)?;

    let stager = Stager::start_download(importer, meta).await?;
    let cf = Cf::from_name(&meta.cf_name).unwrap_or(Cf::Default);
    let rewriter = Rewriter::new(request, cf, &stager.writer().region().end_key).map_err(to_status)?;
    let (file, limiter) = (stager.writer().temporary_path(), downloads.limiter());
    let decryption = cipher.as_ref().map(|cipher| (cipher, &meta.cipher_iv[..]));
    storage
        .download(&request.name, file.path(), expected(meta), decryption, limiter.as_deref())
        .await
        .map_err(refusal)?;

    let staged = stage(stager, meta, Copier { file, reader: None, rewriter, cf }).await;
    staged.map_err(|status| refusal(format!("cannot restore {storage}/{}: {}", request.name, status.message)))
}

fn expected(meta: &SstMeta) -> Expected {
    let (size, crc32) = (Some(meta.length).filter(|size| *size != 0), Some(meta.crc32).filter(|crc32| *crc32 != 0));
    Expected { size, crc32, sha256: None }
}

async fn stage(mut stager: Stager, meta: &SstMeta, copier: Copier) -> Result<Option<pb::Range>, Status> {
    let (cf, mut unfinished) = (copier.cf, Some(copier));
    while let Some(mut copier) = unfinished {
        let step = move |stager: &mut Stager| Ok(copier.step(stager).map_err(explain_corruption)?.then_some(copier));
        (stager, unfinished) = stager.run_with(step).await?;
    }
    let range = stager.writer().range(cf);
    stager.finish(meta).await.map(|_| range)
}

/// Moves the entries of a downloaded file to a [`Stager`].
struct Copier {
    file: StagingPath,
    /// Opened by the first step.
    reader: Option<SstReader>,
    rewriter: Rewriter,
    cf: Cf,
}

impl Copier {
    /// Returns whether entries may be left. Blocks.
    fn step(&mut self, stager: &mut Stager) -> Result<bool, StagingError> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            // An open range starts before the `z` prefix, so that no foreign key goes unnoticed.
            None if self.rewriter.start().is_empty() => self.reader.insert(SstReader::open(self.file.path(), b"")?),
            None => self
                .reader
                .insert(SstReader::open(self.file.path(), &[&[DATA_PREFIX], self.rewriter.start()].concat())?),
        };
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            let Some((key, value)) = reader.next_entry()? else { return Ok(false) };
            bytes += key.len() + value.len();
            let key = origin_key(key).ok_or_else(|| invalid("a key of the SST lacks the prefix z"))?;
            if self.rewriter.is_past_end(key) {
                return Ok(false);
            }
            if let Some((key, value)) = self.rewriter.rewrite(key, value)? {
                stager.put(self.cf, key, value)?;
            }
        }
        Ok(true)
    }
}

fn explain_corruption(error: StagingError) -> StagingError {
    match error {
        StagingError::Engine(EngineError::Corruption(why)) => {
            invalid(&format!("the file is truncated or altered, or the encryption key is wrong: {why}"))
        }
        error => error,
    }
}

/// Only the message reaches the client.
fn refusal(why: impl Display) -> Status {
    Status::unknown(why.to_string())
}
