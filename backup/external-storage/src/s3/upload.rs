//! A multipart upload of S3.

use std::time::Duration;

use bytes::Bytes;
use object_store::MultipartId;
use object_store::aws::AmazonS3;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;

use crate::Result;
use crate::cloud::Parts;
use crate::threads::block_on;

/// An abort usually follows a failure of the server, and should not delay the error much.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Multipart {
    client: AmazonS3,
    path: Path,
    id: MultipartId,
    parts: Vec<PartId>,
    is_open: bool,
}

impl Multipart {
    pub(super) fn new(client: AmazonS3, path: Path, id: MultipartId) -> Multipart {
        Multipart { client, path, id, parts: Vec::new(), is_open: true }
    }
}

impl Parts for Multipart {
    fn put(&mut self, part: Bytes) -> Result<()> {
        self.parts.push(block_on(self.client.put_part(&self.path, &self.id, self.parts.len(), part.into()))?);
        Ok(())
    }

    fn complete(&mut self, last: Bytes) -> Result<()> {
        self.put(last)?;
        block_on(self.client.complete_multipart(&self.path, &self.id, std::mem::take(&mut self.parts)))?;
        self.is_open = false;
        Ok(())
    }
}

impl Drop for Multipart {
    fn drop(&mut self) {
        let abort =
            async { tokio::time::timeout(ABORT_TIMEOUT, self.client.abort_multipart(&self.path, &self.id)).await };
        if self.is_open && !matches!(block_on(abort), Ok(Ok(()) | Err(object_store::Error::NotFound { .. }))) {
            tracing::warn!(path = %self.path, "cannot abort an S3 upload; its parts stay in the bucket");
        }
    }
}
