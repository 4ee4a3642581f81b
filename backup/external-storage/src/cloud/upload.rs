//! Writes one object: with a single request if it is small, and otherwise in parts.

use std::sync::Arc;

use bytes::Bytes;

use super::{Bucket, Parts};
use crate::Result;
use crate::backend::Sink;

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
}

impl Sink for Upload {
    fn write(&mut self, mut data: Bytes) -> Result<()> {
        while !data.is_empty() {
            if self.buffer.len() == PART_BYTES {
                let parts = match &mut self.parts {
                    Some(parts) => parts,
                    none => none.insert(self.bucket.start_upload(&self.key, &self.mark)?),
                };
                parts.put(std::mem::take(&mut self.buffer).into())?;
            }
            // Some servers require that all parts but the last have the same size.
            let free_bytes = PART_BYTES - self.buffer.len();
            self.buffer.extend_from_slice(&data.split_to(free_bytes.min(data.len())));
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        let last = std::mem::take(&mut self.buffer).into();
        let Some(parts) = &mut self.parts else {
            return self.bucket.put(&self.key, last, &self.mark, true).map(drop);
        };
        // A server that has completed the upload may refuse the repeated request.
        parts.complete(last).or_else(|error| match self.bucket.head(&self.key) {
            Ok(head) if head.mark.as_ref() == Some(&self.mark) => Ok(()),
            _ => Err(error),
        })
    }
}
