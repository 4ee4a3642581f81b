//! What all object storage has in common: file names under a prefix, uploads in parts, HTTP, retries and access tokens.

pub(crate) mod attempt;
pub(crate) mod grant;
pub(crate) mod http;
pub(crate) mod jwt;
mod listing;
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

    /// Lists the keys that start with `directory`, in the server's order. May skip those that it puts before `after`.
    fn list(&self, directory: &str, after: Option<&str>) -> Result<Source<Entry>>;

    fn delete(&self, key: &str) -> Result<()>;

    /// As [`Backend::delete_batch`].
    fn delete_batch(&self, _keys: &[String]) -> Result<bool> {
        Ok(false)
    }

    /// Changes later writes so that they avoid `refusal`. Returns whether that is possible.
    fn adapt_to(&self, _refusal: &Error) -> bool {
        false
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

/// Repeats `write` once if the bucket can adapt to its refusal.
fn adapting<T>(bucket: &dyn Bucket, write: impl Fn() -> Result<T>) -> Result<T> {
    write().or_else(|refusal| if bucket.adapt_to(&refusal) { write() } else { Err(refusal) })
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
        // Some compatible servers ignore the condition of a put, and others refuse it.
        match self.bucket.head(&key) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => return found.map(|_| false),
        }
        let put = |may_replace| adapting(&*self.bucket, || self.bucket.put(&key, data.clone(), &mark, may_replace));
        match put(false) {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            Err(error) if error.kind() == ErrorKind::Unsupported => drop(put(true)?),
            // Retention refuses the repetition of a put whose answer was lost.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                return self.bucket.head(&key).map(|head| head.mark == Some(mark)).map_err(|_| error);
            }
            Err(error) => return Err(error),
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
        listing::of_span(&*self.bucket, &self.prefix, span)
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
