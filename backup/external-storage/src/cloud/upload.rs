//! Writes one object: with a single request if it is small, and otherwise in parts.

use std::sync::Arc;

use bytes::Bytes;

use super::{Bucket, Parts, adapting};
use crate::backend::Sink;
use crate::{ErrorKind, Result};

/// The size of a part, and so the memory of an upload. S3's 10,000 parts then hold 78 GiB. Google needs a multiple of
/// 256 KiB.
const PART_BYTES: usize = 8 << 20;

pub(super) struct Upload {
    bucket: Arc<dyn Bucket>,
    key: String,
    mark: String,
    /// At most a part.
    buffer: Vec<u8>,
    parts: Option<Box<dyn Parts>>,
}

impl Upload {
    pub(super) fn new(bucket: Arc<dyn Bucket>, key: String, mark: String) -> Upload {
        Upload { bucket, key, mark, buffer: Vec::new(), parts: None }
    }

    fn put_part(&mut self) -> Result<()> {
        let part = Bytes::from(std::mem::take(&mut self.buffer));
        if let Some(parts) = &mut self.parts {
            return parts.put(part);
        }
        let start = || {
            let mut parts = self.bucket.start_upload(&self.key, &self.mark)?;
            parts.put(part.clone()).map(|()| parts)
        };
        self.parts = Some(adapting(&*self.bucket, start)?);
        Ok(())
    }
}

impl Sink for Upload {
    fn write(&mut self, mut data: Bytes) -> Result<()> {
        while !data.is_empty() {
            if self.buffer.len() == PART_BYTES {
                self.put_part()?;
            }
            // Some servers require that all parts but the last have the same size.
            let free_bytes = PART_BYTES - self.buffer.len();
            self.buffer.extend_from_slice(&data.split_to(free_bytes.min(data.len())));
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        let last = Bytes::from(std::mem::take(&mut self.buffer));
        let finished = match &mut self.parts {
            Some(parts) => parts.complete(last),
            None => match adapting(&*self.bucket, || self.bucket.put(&self.key, last.clone(), &self.mark, true)) {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error),
                put => return put.map(drop),
            },
        };
        // A server that has completed the upload, or that retains the object, may refuse the repeated request.
        finished.or_else(|error| match self.bucket.head(&self.key) {
            Ok(head) if head.mark.as_ref() == Some(&self.mark) => Ok(()),
            _ => Err(error),
        })
    }
}
