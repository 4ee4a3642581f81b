//! Streams the files of one piece to the storage, and describes them.

use std::collections::BTreeMap;

use external_storage::{Uploader, sha256};
use mvcc::Cf;
use mvcc::backup::{Selection, v2_range};
use proto::backup::{BackupResponse, File};
use proto::kvrpcpb::KeyRange;
use proto::metapb;

use super::Call;
use super::error::BackupError;
use super::piece::Chunk;
use crate::state::backup_metrics::add;

/// Dropping it discards the unfinished files.
pub(super) struct PieceUpload<'a> {
    call: &'a Call<'a>,
    /// The piece's start, and the end of the whole range.
    range: KeyRange,
    /// The name of each file without its `_CF.sst`. BR pairs files by it.
    stem: String,
    open: BTreeMap<Cf, Uploader>,
    finished: Vec<File>,
}

impl<'a> PieceUpload<'a> {
    /// Starts the piece at the start of `range`. Creates no file yet.
    pub(super) fn new(call: &'a Call<'a>, region: &metapb::Region, range: KeyRange) -> PieceUpload<'a> {
        let (store, version) = (call.service.host.node.store, region.region_epoch.unwrap_or_default().version);
        let key_hash = shard::hex(&sha256(&range.start_key)).to_ascii_lowercase();
        let time_ms = call.workers.file_time_ms(executor::unix_time().millis());
        let separator = call.job.storage.store_separator();
        let stem = format!("{store}{separator}{}_{version}_{key_hash}_{time_ms}", region.id);
        PieceUpload { call, range, stem, open: BTreeMap::new(), finished: Vec::new() }
    }

    /// Appends the chunks to their files, within the rate limit.
    pub(super) async fn write(&mut self, chunks: Vec<Chunk>) -> Result<(), BackupError> {
        let (job, metrics) = (&self.call.job, &self.call.service.backup);
        for Chunk { cf, bytes, checksum } in chunks {
            let (name, len) = (format!("{}_{}.sst", self.stem, cf.name()), bytes.len() as u64);
            self.throttle(len).await;
            let mut uploader = match self.open.remove(&cf) {
                Some(uploader) => uploader,
                None => job.storage.uploader(&name, job.cipher.as_ref()).await?,
            };
            uploader.write(bytes).await?;
            add(&metrics.written_bytes, len);
            let Some(checksum) = checksum else {
                self.open.insert(cf, uploader);
                continue;
            };
            let uploaded = uploader.finish().await?;
            add(&metrics.files, 1);
            add(&metrics.pairs, checksum.pairs);
            self.finished.push(File {
                name,
                cf: cf.name().into(),
                size: uploaded.size,
                sha256: uploaded.sha256,
                cipher_iv: uploaded.iv,
                crc64xor: checksum.checksum,
                total_kvs: checksum.pairs,
                total_bytes: checksum.bytes,
                start_version: job.versions.0,
                end_version: job.versions.1,
                ..Default::default()
            });
        }
        Ok(())
    }

    async fn throttle(&self, bytes: u64) {
        self.call.service.host.node.resources.disk_budget.pace(bytes).await;
        let rate = self.call.job.rate.as_ref().unwrap_or(&self.call.workers.default_rate);
        let wait = rate.take(executor::now(), bytes);
        if !wait.is_zero() {
            executor::sleep(wait).await;
            add(&self.call.service.backup.throttled, 1);
        }
    }

    /// Returns the response for the complete piece, which ends at `cut` or else with the range.
    pub(super) fn into_response(self, cut: Option<bytes::Bytes>) -> BackupResponse {
        let (start_key, end_key) = (self.range.start_key, cut.unwrap_or(self.range.end_key));
        let (start, end) = match self.call.job.selection {
            Selection::Raw(raw) if raw.converts_to_v2 => v2_range(&start_key, &end_key),
            _ => (start_key.clone(), end_key.clone()),
        };
        let with_range = |file| File { start_key: start.clone(), end_key: end.clone(), ..file };
        let files = self.finished.into_iter().map(with_range).collect();
        BackupResponse { error: None, start_key, end_key, files, api_version: self.call.job.api_version }
    }
}
