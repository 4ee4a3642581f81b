//! `Download`: stages the part of a backup file that belongs to a region.
//!
//! The file is fetched into the staging directory, and then rewritten like an uploaded one. A repeated call stages
//! another copy of the same pairs. The region's epoch is checked only by the ingest, because BR answers a failed
//! download by repeating it for half a minute, and a failed ingest by looking the region up again.

use mvcc::Cf;
use proto::import_sstpb::{self as pb, SstMeta};
use proto::rpc::Status;
use shard::staging::StagingError;

use crate::import::Importer;
use crate::import::fetch::{LocalFile, STEP_BYTES, Source, refusal};
use crate::import::rewrite::Rewriter;
use crate::import::stage::{Stager, to_status};

pub(super) async fn serve(importer: &Importer, request: &pb::DownloadRequest) -> pb::DownloadResponse {
    with_file(importer, request, stage).await.map_or_else(failure, staged)
}

/// Returns the response that names the first and the last key that were staged, if any.
pub(super) fn staged(range: Option<pb::Range>) -> pb::DownloadResponse {
    pb::DownloadResponse { is_empty: range.is_none(), range, ..Default::default() }
}

/// Failures are part of the response, as BR expects.
pub(super) fn failure(Status { message, .. }: Status) -> pb::DownloadResponse {
    tracing::warn!(error = ?message, "cannot download a backup file");
    pb::DownloadResponse { error: Some(pb::Error { message, store_error: None }), ..Default::default() }
}

/// Waits for its turn, fetches the file of `request`, and passes its entries to `consume`.
pub(super) async fn with_file<T>(
    importer: &Importer,
    request: &pb::DownloadRequest,
    consume: impl AsyncFnOnce(Stager, &SstMeta, Entries) -> Result<T, Status>,
) -> Result<T, Status> {
    if !request.ssts.is_empty() {
        return Err(refusal("this call takes one file; send a request with ssts to BatchDownload"));
    }
    let meta = request.sst.as_ref().ok_or_else(|| refusal("the request has no SST meta"))?;
    let (source, stager) = Source::open(importer, request, meta).await?;
    let cf = Cf::from_name(&meta.cf_name).unwrap_or(Cf::Default);
    let rewriter = Rewriter::new(request, cf, &stager.writer().region().end_key).map_err(to_status)?;
    let (stager, file) = source.fetch(stager, (&request.name, meta), rewriter.span()).await?;
    let consumed = Box::pin(consume(stager, meta, Entries { file, rewriter, cf })).await;
    consumed
        .map_err(|status| refusal(format!("cannot restore {}/{}: {}", source.storage, request.name, status.message)))
}

async fn stage(stager: Stager, meta: &SstMeta, entries: Entries) -> Result<Option<pb::Range>, Status> {
    let cf = entries.cf;
    let step = move |entries: &mut Entries, stager: &mut Stager| {
        entries.step(STEP_BYTES, |key, value| stager.put(cf, key, value))
    };
    let stager = stager.run_steps(entries, step).await?;
    let range = stager.writer().range(cf);
    stager.finish(meta).await.map(|_| range)
}

/// The selected and rewritten entries of a downloaded file.
pub(super) struct Entries {
    file: LocalFile,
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
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some((key, value)) = self.file.next_entry()? else { return Ok(false) };
            bytes += key.len() + value.len();
            if let Some((key, value)) = self.rewriter.rewrite(key, value)? {
                visit(key, value)?;
            }
        }
        Ok(true)
    }
}
