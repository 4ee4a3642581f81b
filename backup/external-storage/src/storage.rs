//! The asynchronous interface to a directory or bucket.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::backup::StorageBackend;
use proto::backup::storage_backend::Backend as Kind;

use crate::backend::{Backend, Entry, Name, Sink, Source, Span};
use crate::cloud::Prefixed;
use crate::local::Local;
use crate::noop::Noop;
use crate::threads::{self, Remote};
use crate::{Error, ErrorKind, Result, azure, gcs, location, s3, sim};

/// The most entries in a page of a [`Listing`].
const PAGE_ENTRIES: usize = 1000;
/// The requests at a time to a server that cannot delete in batches.
const DELETES_IN_FLIGHT: usize = 16;

/// A directory or a prefix of a bucket. Clones are cheap, and may move to other cores.
///
/// File names are relative, with `/` between directories. A name with `..`, or one that leads through a symbolic link,
/// is refused. A file becomes visible only when it is complete and durable. `Display` gives the URL without secrets.
#[derive(Clone, derive_more::Display, derive_more::Debug)]
#[display("{url}")]
#[debug("Storage({url})")]
pub struct Storage {
    backend: Arc<dyn Backend>,
    url: Arc<str>,
    store_separator: char,
}

impl Storage {
    /// Checks the settings of `backend`. Makes no request, and creates no directory before the first write.
    ///
    /// Settings without credentials use this process's environment variables, or else the identity of its machine.
    pub async fn open(backend: &StorageBackend) -> Result<Storage> {
        let backend = backend.backend.clone().ok_or_else(|| Error::invalid("the request names no storage"))?;
        let url: Arc<str> = location::display(&backend).into();
        let store_separator = if matches!(backend, Kind::Gcs(_) | Kind::AzureBlobStorage(_)) { '_' } else { '/' };
        if sim::is_active() {
            return Ok(Storage { backend: Arc::new(sim::Directory(url.to_string())), url, store_separator });
        }
        let opened = threads::run(move || -> Result<Arc<dyn Backend>> {
            Ok(match backend {
                Kind::Local(local) => Arc::new(Local::new(&local.path)?),
                Kind::S3(s3) => Arc::new(Prefixed::new(&s3.prefix, s3::Client::open(s3.clone())?)?),
                Kind::Gcs(gcs) => Arc::new(Prefixed::new(&gcs.prefix, gcs::Client::open(&gcs)?)?),
                Kind::AzureBlobStorage(azure) => Arc::new(Prefixed::new(&azure.prefix, azure::Client::open(&azure)?)?),
                Kind::Noop(_) => Arc::new(Noop),
                Kind::Hdfs(_) | Kind::CloudDynamic(_) => return Err(location::unsupported()),
            })
        });
        let backend = opened.await.map_err(|error| error.context(format!("cannot use {url}")))?;
        Ok(Storage { backend, url, store_separator })
    }

    /// Returns what follows the store's ID in the name of a backup's data file, as in TiKV.
    pub fn store_separator(&self) -> char {
        self.store_separator
    }

    /// Writes a whole file, replacing any file of that name.
    ///
    /// # Errors
    /// [`ErrorKind::PermissionDenied`] also if the bucket retains a file of that name with other contents.
    pub async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        let write = async {
            let mut writer = self.writer(name).await?;
            writer.write(data.clone()).await?;
            writer.finish().await
        };
        let Err(error) = write.await else { return Ok(()) };
        let is_refused = error.kind() == ErrorKind::PermissionDenied;
        if is_refused && self.get(name, data.len()).await == Ok(data) { Ok(()) } else { Err(error) }
    }

    /// Writes a small file unless it exists. Returns whether it was written.
    pub async fn put_if_absent(&self, name: &str, data: Bytes) -> Result<bool> {
        self.call("write", name, move |backend, name| backend.put_if_absent(name, data)).await
    }

    /// Starts a file that is written in pieces.
    pub async fn writer(&self, name: &str) -> Result<Writer> {
        let sink = self.call("write", name, |backend, name| backend.create(name).map(Remote::new)).await?;
        Ok(Writer { sink, failure: self.failure("write", name) })
    }

    /// Reads a whole file.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`] if the file is longer than `bytes_max`.
    pub async fn get(&self, name: &str, bytes_max: usize) -> Result<Bytes> {
        let mut reader = self.reader(name).await?;
        let mut data = Vec::new();
        while let Some(chunk) = reader.next().await? {
            if reader.size > bytes_max as u64 || chunk.len() > bytes_max - data.len() {
                let why = format!("it is longer than the limit of {bytes_max} bytes");
                return Err(Error::new(ErrorKind::Corrupt, why).context(&reader.failure));
            }
            data.reserve_exact((reader.size as usize).saturating_sub(data.len()));
            data.extend_from_slice(&chunk);
        }
        Ok(data.into())
    }

    /// Reads `length` bytes at `offset`, or fewer at the end of the file.
    pub async fn get_range(&self, name: &str, offset: u64, length: u64) -> Result<Bytes> {
        self.call("read", name, move |backend, name| backend.read_range(name, offset..offset.saturating_add(length)))
            .await
    }

    /// Opens a file that is read in pieces.
    pub async fn reader(&self, name: &str) -> Result<Reader> {
        let open =
            |backend: &dyn Backend, name: &Name| backend.open(name).map(|(size, data)| (size, Remote::new(data)));
        let (size, chunks) = self.call("read", name, open).await?;
        Ok(Reader { size, chunks, failure: self.failure("read", name) })
    }

    /// Returns the length of a file in bytes, or `None` if it does not exist.
    pub async fn size(&self, name: &str) -> Result<Option<u64>> {
        if_found(self.call("look up", name, |backend, name| backend.size(name)).await)
    }

    /// Returns whether a file exists.
    pub async fn exists(&self, name: &str) -> Result<bool> {
        Ok(self.size(name).await?.is_some())
    }

    /// Lists all files, including those in subdirectories, in no particular order. A missing directory has none.
    pub async fn list(&self) -> Result<Listing> {
        self.list_in(Span::default()).await
    }

    /// Lists the files of `span`. In a bucket that sorts its names, other files cost at most one more request.
    pub async fn list_in(&self, span: Span) -> Result<Listing> {
        let (backend, failure) = (self.backend.clone(), format!("cannot list {self}"));
        let open = move || -> Result<_> {
            let entries = backend.list(&span)?;
            let is_wanted =
                move |entry: &Result<Entry>| entry.as_ref().ok().is_none_or(|entry| span.contains(&entry.name));
            Ok(Remote::new((Box::new(entries.filter(is_wanted)) as Source<Entry>).fuse()))
        };
        let entries = threads::run(open).await;
        Ok(Listing { entries: entries.map_err(|error| error.context(&failure))?, failure })
    }

    /// Removes a file if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        if_found(self.call("delete", name, |backend, name| backend.delete(name)).await).map(drop)
    }

    /// Removes those of the files that exist, in batches if the storage allows.
    pub async fn delete_all(&self, names: &[&str]) -> Result<()> {
        let Some(first) = names.first() else { return Ok(()) };
        let checked = names.iter().map(|name| Name::new(name)).collect::<Result<Vec<_>>>()?;
        if self.call("delete the files from", first, move |backend, _| backend.delete_batch(&checked)).await? {
            return Ok(());
        }
        stream::iter(names).map(|name| self.delete(name)).buffer_unordered(DELETES_IN_FLIGHT).try_collect().await
    }

    /// Runs `call` on a storage thread. `verb` describes it in errors.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        verb: &str,
        name: &str,
        call: impl FnOnce(&dyn Backend, &Name) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (backend, checked) = (self.backend.clone(), Name::new(name)?);
        let work = move || {
            call(&*backend, &checked).inspect_err(|error| {
                if error.kind() != ErrorKind::NotFound {
                    backend.forget_credentials();
                }
            })
        };
        threads::run(work).await.map_err(|error| error.context(self.failure(verb, name)))
    }

    pub(crate) fn failure(&self, verb: &str, name: &str) -> String {
        format!("cannot {verb} {self}/{name}")
    }
}

fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A file that is being written. It is discarded after an error, or if it is dropped unfinished. Holds at most 8 MiB.
pub struct Writer {
    sink: Remote<Box<dyn Sink>>,
    failure: String,
}

impl Writer {
    /// Appends `data`. Each call switches threads, so pieces should have about 1 MiB.
    pub async fn write(&mut self, data: Bytes) -> Result<()> {
        self.sink.run(move |sink| sink.write(data)).await.map_err(|error| error.context(&self.failure))
    }

    /// Makes the file durable and visible, replacing any file of its name.
    pub async fn finish(mut self) -> Result<()> {
        self.sink.run(|sink| sink.finish()).await.map_err(|error| error.context(&self.failure))
    }
}

/// A file that is being read.
pub struct Reader {
    size: u64,
    chunks: Remote<Source<Bytes>>,
    failure: String,
}

impl Reader {
    /// Returns the file's length in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next piece, of about 1 MiB, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        self.chunks.run(|chunks| chunks.next().transpose()).await.map_err(|error| error.context(&self.failure))
    }
}

/// The files of a [`Storage`], in pages.
pub struct Listing {
    entries: Remote<std::iter::Fuse<Source<Entry>>>,
    failure: String,
}

impl Listing {
    /// Returns up to 1,000 more files, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        let page = self.entries.run(|entries| entries.take(PAGE_ENTRIES).collect::<Result<Vec<Entry>>>()).await;
        Ok(Some(page.map_err(|error| error.context(&self.failure))?).filter(|page| !page.is_empty()))
    }
}
