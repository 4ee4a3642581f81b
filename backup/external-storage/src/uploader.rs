//! Writes a backup file as it is produced, with encryption and a checksum.

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;

use crate::backend::{Backend, Name, Sink};
use crate::cipher::Keystream;
use crate::threads::Remote;
use crate::{Cipher, Result, Storage, random_iv};

/// Bytes that are encrypted and hashed before the thread yields its CPU to a core: about 100 µs of work.
const SLICE_BYTES: usize = 64 << 10;

/// What a backup's metadata records of an uploaded file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uploaded {
    /// The length in bytes.
    pub size: u64,
    /// The SHA-256 of the stored bytes.
    pub sha256: Bytes,
    /// The initialization vector; empty without encryption.
    pub iv: Bytes,
}

/// Like [`Writer`](crate::Writer), for a file that a backup's metadata describes.
pub struct Uploader {
    upload: Remote<Upload>,
    iv: Bytes,
    failure: String,
}

struct Upload {
    keystream: Option<Keystream>,
    sink: Box<dyn Sink>,
    size: u64,
    sha256: digest::Context,
}

impl Storage {
    /// Starts the file `name`, which is encrypted with `cipher` and a random IV.
    pub async fn uploader(&self, name: &str, cipher: Option<&Cipher>) -> Result<Uploader> {
        let iv = if cipher.is_some() { Bytes::copy_from_slice(&random_iv()?) } else { Bytes::new() };
        let keystream = cipher.map(|cipher| cipher.keystream(&iv)).transpose()?;
        let start = move |backend: &dyn Backend, name: &Name| {
            let (sink, sha256) = (backend.create(name)?, digest::Context::new(&SHA256));
            Ok(Remote::new(Upload { keystream, sink, size: 0, sha256 }))
        };
        Ok(Uploader { upload: self.call("write", name, start).await?, iv, failure: self.failure("write", name) })
    }
}

impl Uploader {
    /// Appends `data`. Each call switches threads, so pieces should be large.
    pub async fn write(&mut self, data: Bytes) -> Result<()> {
        self.upload.run(move |upload| upload.write(data)).await.map_err(|error| error.context(&self.failure))
    }

    /// Makes the file durable and visible, replacing any file of its name.
    pub async fn finish(mut self) -> Result<Uploaded> {
        let finish = move |upload: &mut Upload| {
            upload.sink.finish()?;
            let sha256 = Bytes::copy_from_slice(upload.sha256.clone().finish().as_ref());
            Ok(Uploaded { size: upload.size, sha256, iv: self.iv })
        };
        self.upload.run(finish).await.map_err(|error| error.context(&self.failure))
    }
}

impl Upload {
    fn write(&mut self, data: Bytes) -> Result<()> {
        let mut data = Vec::from(data);
        for slice in data.chunks_mut(SLICE_BYTES) {
            if let Some(keystream) = &mut self.keystream {
                keystream(slice);
            }
            self.sha256.update(slice);
            executor::yield_cpu();
        }
        self.size += data.len() as u64;
        self.sink.write(data.into())
    }
}
