//! What all object storage has in common: file names under a prefix, uploads in parts, HTTP, retries and access tokens.

pub(crate) mod grant;
pub(crate) mod http;
pub(crate) mod jwt;
pub(crate) mod objects;
pub(crate) mod recipients;
pub(crate) mod rest;
pub(crate) mod retry;
pub(crate) mod settings;
pub(crate) mod tokens;
mod upload;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use self::upload::Upload;
use crate::backend::{Backend, Entry, Name, Sink, Source, Span};
use crate::{Error, ErrorKind, Result, random_iv};

/// The metadata in which an object has the random mark of the write that made it. If an answer is lost, the repeated
/// request fails or finds the object, and the mark tells whose that is. Azure allows no `-` in the name.
pub(crate) const MARK: &str = "basaltwrite";

/// What a server knows of an object.
pub(crate) struct Head {
    pub(crate) size: u64,
    pub(crate) mark: Option<String>,
}

/// An upload in parts. Dropping it unfinished discards the parts, and blocks.
pub(crate) trait Parts: Send {
    fn put(&mut self, part: Bytes) -> Result<()>;

    /// Appends `last`, which is not empty, and creates the object.
    fn complete(&mut self, last: Bytes) -> Result<()>;
}

/// A provider's requests for the objects of one bucket. All calls block.
pub(crate) trait Bucket: Send + Sync {
    /// Returns `false` if the object exists and `may_replace` is not set.
    fn put(&self, key: &str, data: Bytes, mark: &str, may_replace: bool) -> Result<bool>;

    fn start_upload(&self, key: &str, mark: &str) -> Result<Box<dyn Parts>>;

    fn head(&self, key: &str) -> Result<Head>;

    fn open(&self, key: &str) -> Result<(u64, Source<Bytes>)>;

    /// Fails with [`ErrorKind::Invalid`] if `range` starts behind the object.
    fn read_range(&self, key: &str, range: Range<u64>) -> Result<Bytes>;

    /// Lists the keys that start with `directory`, in order. May skip those up to `after`.
    fn list(&self, directory: &str, after: Option<&str>) -> Result<Source<Entry>>;

    fn delete(&self, key: &str) -> Result<()>;

    /// As [`Backend::delete_batch`].
    fn delete_batch(&self, _keys: &[String]) -> Result<bool> {
        Ok(false)
    }

    /// As [`Backend::forget_credentials`].
    fn forget_credentials(&self) {}
}

/// The files under a prefix of a bucket.
pub(crate) struct Prefixed {
    bucket: Arc<dyn Bucket>,
    /// Empty, or ends with `/`.
    prefix: String,
}

impl Prefixed {
    pub(crate) fn new(prefix: &str, bucket: Arc<dyn Bucket>) -> Result<Prefixed> {
        let prefix = match prefix.trim_matches('/') {
            "" => String::new(),
            prefix => format!("{}/", Name::new(prefix).map_err(|error| error.context("bad prefix"))?.as_str()),
        };
        Ok(Prefixed { bucket, prefix })
    }

    fn key(&self, name: &Name) -> String {
        format!("{}{}", self.prefix, name.as_str())
    }
}

fn new_mark() -> Result<String> {
    random_iv().map(hex::encode)
}

impl Backend for Prefixed {
    fn create(&self, name: &Name) -> Result<Box<dyn Sink>> {
        Ok(Box::new(Upload::new(self.bucket.clone(), self.key(name), new_mark()?)))
    }

    fn put_if_absent(&self, name: &Name, data: Bytes) -> Result<bool> {
        let (key, mark) = (self.key(name), new_mark()?);
        // Some compatible servers ignore the condition of a put.
        match self.bucket.head(&key) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => return found.map(|_| false),
        }
        if self.bucket.put(&key, data, &mark, false)? {
            return Ok(true);
        }
        match self.bucket.head(&key) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(Error::new(ErrorKind::Unavailable, "the write conflicts with another request; try again"))
            }
            head => Ok(head?.mark == Some(mark)),
        }
    }

    fn open(&self, name: &Name) -> Result<(u64, Source<Bytes>)> {
        self.bucket.open(&self.key(name))
    }

    fn read_range(&self, name: &Name, range: Range<u64>) -> Result<Bytes> {
        if range.is_empty() {
            return self.size(name).map(|_| Bytes::new());
        }
        let start = range.start;
        match self.bucket.read_range(&self.key(name), range) {
            Err(error) if error.kind() == ErrorKind::Invalid && self.size(name)? <= start => Ok(Bytes::new()),
            read => read,
        }
    }

    fn size(&self, name: &Name) -> Result<u64> {
        Ok(self.bucket.head(&self.key(name))?.size)
    }

    fn list(&self, span: &Span) -> Result<Source<Entry>> {
        let (prefix, span) = (self.prefix.clone(), span.clone());
        let directory = format!("{prefix}{}", span.directory);
        let after = (!span.after.is_empty()).then(|| format!("{directory}{}", span.after));
        let relative = move |Entry { name, size }| Entry { name: name.trim_prefix(&prefix).into(), size };
        let entries = self.bucket.list(&directory, after.as_deref())?.map(move |entry| entry.map(&relative));
        Ok(Box::new(entries.take_while(move |entry| !entry.as_ref().is_ok_and(|entry| span.ends_before(&entry.name)))))
    }

    fn delete(&self, name: &Name) -> Result<()> {
        self.bucket.delete(&self.key(name))
    }

    fn delete_batch(&self, names: &[Name]) -> Result<bool> {
        self.bucket.delete_batch(&Vec::from_iter(names.iter().map(|name| self.key(name))))
    }

    fn forget_credentials(&self) {
        self.bucket.forget_credentials();
    }
}
