//! Copies backup files from external storage to the staging directory, under the node's data key instead of the backup's.

use std::fmt::Display;

use base::keys::{data_key, origin_key};
use engine::{Engine, EngineError};
use executor::Permit;
use external_storage::{Cipher, Expected, Storage};
use proto::import_sstpb::{DownloadRequest, SstMeta};
use proto::rpc::Status;
use shard::staging::{Downloads, StagingError, StagingPath};

use crate::backup_file::{FileReader, is_simulated};
use crate::import::Importer;
use crate::import::rewrite::{Pair, Span};
use crate::import::stage::{Stager, invalid, to_status};

/// Downloads that run at once, per core of the node: one can wait for storage while another is rewritten.
pub(super) const RUNNING_PER_CORE: usize = 2;

/// The bytes that one job of the blocking pool reads. Other jobs and cancellation take effect between two.
pub(super) const STEP_BYTES: usize = 4 << 20;

/// The storage of a request whose turn has come.
pub(super) struct Source<'a> {
    pub(super) storage: Storage,
    cipher: Option<Cipher>,
    downloads: &'a Downloads,
    _turn: Permit,
}

impl<'a> Source<'a> {
    /// Checks what all kinds of download share, waits for a turn, and starts the staged files of `meta`.
    pub(super) async fn open(
        importer: &'a Importer,
        request: &DownloadRequest,
        meta: &SstMeta,
    ) -> Result<(Source<'a>, Stager), Status> {
        let context = request.context.clone().unwrap_or_default();
        importer.check_cluster(&context)?;
        if !request.sorted_rewrite_rules.is_empty() {
            return Err(refusal(
                "sorted_rewrite_rules is not supported; send a request for each rule, in rewrite_rule",
            ));
        }
        importer.check_timestamp(request.rewrite_rule.as_ref().map_or(0, |rule| rule.new_timestamp)).await?;
        let cipher = Cipher::from_info(request.cipher_info.as_ref()).map_err(refusal)?;
        let storage = Storage::open(&request.storage_backend.clone().unwrap_or_default()).await.map_err(refusal)?;
        let downloads = &importer.host.node.resources.downloads;
        let _turn = downloads.wait_for_turn(RUNNING_PER_CORE * executor::cores()).await.map_err(to_status)?;
        let stager = Stager::start_download(importer, meta).await?.limited_for(&importer.background, &context);
        Ok((Source { storage, cipher, downloads, _turn }, stager))
    }

    /// Fetches the file `name`, which `meta` describes, in order to read its entries in `span`.
    pub(super) async fn fetch(
        &self,
        stager: Stager,
        (name, meta): (&str, &SstMeta),
        span: &Span,
    ) -> Result<(Stager, LocalFile), Status> {
        stager.wait_for_quota().await?;
        let (file, limiter) = (LocalFile::new(&stager, span), self.downloads.limiter(executor::now()));
        let (decryption, limiter) = (self.cipher.as_ref().map(|key| (key, &meta.cipher_iv[..])), limiter.as_deref());
        if is_simulated() {
            let bytes =
                self.storage.download_bytes(name, expected(meta), decryption, limiter).await.map_err(refusal)?;
            return stager.run_with(move |_| file.append(&bytes).map(|()| file)).await;
        }
        let target = (file.path.path(), &file.engine.encryption());
        self.storage.download(name, target, expected(meta), decryption, limiter).await.map_err(refusal)?;
        Ok((stager, file))
    }
}

fn expected(meta: &SstMeta) -> Expected {
    let (size, crc32) = (Some(meta.length).filter(|size| *size != 0), Some(meta.crc32).filter(|crc32| *crc32 != 0));
    Expected { size, crc32, sha256: None }
}

/// A temporary file in the format of a backup file. It is deleted after it is dropped.
pub(super) struct LocalFile {
    engine: Engine,
    path: StagingPath,
    span: Span,
    /// Opened by the first read.
    reader: Option<FileReader>,
}

impl LocalFile {
    /// Reserves the path of a file.
    pub(super) fn new(stager: &Stager, span: &Span) -> LocalFile {
        let (engine, path) = (stager.writer().engine().clone(), stager.writer().temporary_path());
        LocalFile { engine, path, span: span.clone(), reader: None }
    }

    /// Adds to the bytes of the file. Blocks.
    pub(super) fn append(&self, bytes: &[u8]) -> Result<(), StagingError> {
        Ok(self.engine.append_external_file(self.path.path(), bytes)?)
    }

    /// Returns the next entry in the span, without the `z` prefix. Blocks.
    pub(super) fn next_entry(&mut self) -> Result<Option<Pair<'_>>, StagingError> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            unopened => {
                // An open range starts before the `z` prefix, so that no foreign key goes unnoticed.
                let start = if self.span.start.is_empty() { Vec::new() } else { data_key(&self.span.start) };
                unopened.insert(FileReader::open(&self.engine, self.path.path(), &start).map_err(explain_corruption)?)
            }
        };
        let Some((key, value)) = reader.next_entry().map_err(explain_corruption)? else { return Ok(None) };
        let key = origin_key(key).ok_or_else(|| invalid("a key of the SST lacks the prefix z"))?;
        Ok((!self.span.is_past_end(key)).then_some((key, value)))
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
pub(super) fn refusal(why: impl Display) -> Status {
    Status::unknown(why.to_string())
}
