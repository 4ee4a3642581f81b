//! Writes one S3 object: with a single request if it is small, and otherwise in parts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{MultipartId, PutMode, PutMultipartOptions, PutPayload};

use super::Bucket;
use crate::Result;
use crate::backend::Sink;
use crate::threads::block_on;

/// The size of a part, and so the memory of an upload. S3's 10,000 parts then hold 78 GiB.
const PART_BYTES: usize = 8 << 20;

/// An abort usually follows a failure of the server, and should not delay the error much.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Upload {
    bucket: Arc<Bucket>,
    path: Path,
    /// Less than a part.
    buffer: Vec<u8>,
    /// Set from the first part until completion.
    multipart: Option<MultipartId>,
    parts: Vec<PartId>,
}

impl Upload {
    pub(super) fn new(bucket: Arc<Bucket>, path: Path) -> Upload {
        Upload { bucket, path, buffer: Vec::new(), multipart: None, parts: Vec::new() }
    }

    fn take_buffer(&mut self) -> PutPayload {
        std::mem::take(&mut self.buffer).into()
    }

    fn put_part(&mut self) -> Result<()> {
        let payload = self.take_buffer();
        let id = match &self.multipart {
            Some(id) => id,
            None => {
                let options = PutMultipartOptions { attributes: self.bucket.attributes.clone(), ..Default::default() };
                self.multipart.insert(block_on(self.bucket.creator.create_multipart_opts(&self.path, options))?)
            }
        };
        self.parts.push(block_on(self.bucket.client.put_part(&self.path, id, self.parts.len(), payload))?);
        Ok(())
    }
}

impl Sink for Upload {
    fn write(&mut self, mut data: Bytes) -> Result<()> {
        while !data.is_empty() {
            // Some servers require that all parts but the last have the same size.
            let free_bytes = PART_BYTES - self.buffer.len();
            self.buffer.extend_from_slice(&data.split_to(free_bytes.min(data.len())));
            if self.buffer.len() == PART_BYTES {
                self.put_part()?;
            }
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        let Some(id) = self.multipart.clone() else {
            let payload = self.take_buffer();
            return Ok(self.bucket.put(&self.path, payload, PutMode::Overwrite)?);
        };
        if !self.buffer.is_empty() {
            self.put_part()?;
        }
        block_on(self.bucket.client.complete_multipart(&self.path, &id, std::mem::take(&mut self.parts)))?;
        self.multipart = None;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(id) = &self.multipart else { return };
        let abort =
            async { tokio::time::timeout(ABORT_TIMEOUT, self.bucket.client.abort_multipart(&self.path, id)).await };
        if !matches!(block_on(abort), Ok(Ok(()))) {
            tracing::warn!(path = %self.path, "cannot abort an S3 upload; its parts stay in the bucket");
        }
    }
}
