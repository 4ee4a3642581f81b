//! The blocking interface that each kind of storage implements, and the rules for file names.

use std::io::Read;
use std::ops::Range;

use bytes::Bytes;

use crate::{Error, Result};

/// The unit in which files are read, encrypted and rate-limited.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// S3's limit for a key.
const NAME_BYTES_MAX: usize = 1024;

/// A stored file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The name relative to the storage's root, with `/` between directories.
    pub name: String,
    /// The length in bytes.
    pub size: u64,
}

/// The files below a directory whose further names lie in a range. The default is all files.
#[derive(Clone, Debug, Default)]
pub struct Span {
    /// Empty, or a name that ends with `/`.
    pub directory: &'static str,
    /// The names are above this one.
    pub after: String,
    /// The names are below this one, unless it is empty.
    pub before: String,
}

impl Span {
    /// Returns all files below `directory`.
    pub fn of(directory: &'static str) -> Span {
        Span { directory, ..Span::default() }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        name.strip_prefix(self.directory).is_some_and(|rest| *rest > *self.after) && !self.ends_before(name)
    }

    pub(crate) fn ends_before(&self, name: &str) -> bool {
        !self.before.is_empty() && name.strip_prefix(self.directory).is_some_and(|rest| *rest >= *self.before)
    }
}

/// A relative file name that cannot leave the storage's root.
#[derive(Clone, Debug)]
pub(crate) struct Name(String);

impl Name {
    pub(crate) fn new(name: &str) -> Result<Name> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Error::invalid(format!("a file name may have at most {NAME_BYTES_MAX} bytes")));
        }
        if name.contains(char::is_control) || name.split('/').any(|part| matches!(part, "" | "." | "..")) {
            let rule = "it must be relative, without control characters and without empty, `.` or `..` components";
            return Err(Error::invalid(format!("invalid file name {name:?}: {rule}")));
        }
        Ok(Name(name.into()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

/// A sequence that blocks while it fetches an item.
pub(crate) type Source<T> = Box<dyn Iterator<Item = Result<T>> + Send>;

/// A file that is being written. Dropping it discards the file, and blocks.
pub(crate) trait Sink: Send {
    fn write(&mut self, data: Bytes) -> Result<()>;

    /// Makes the file durable and visible, replacing any file of its name.
    fn finish(&mut self) -> Result<()>;
}

/// A kind of storage. All calls block.
pub(crate) trait Backend: Send + Sync {
    fn create(&self, name: &Name) -> Result<Box<dyn Sink>>;

    /// Returns whether the file was created.
    fn put_if_absent(&self, name: &Name, data: Bytes) -> Result<bool>;

    /// Returns the file's size, and its contents in chunks of about [`CHUNK_BYTES`].
    fn open(&self, name: &Name) -> Result<(u64, Source<Bytes>)>;

    /// Returns as much of `range` as the file has.
    fn read_range(&self, name: &Name, range: Range<u64>) -> Result<Bytes>;

    fn size(&self, name: &Name) -> Result<u64>;

    /// May list more than `span`.
    fn list(&self, span: &Span) -> Result<Source<Entry>>;

    fn delete(&self, name: &Name) -> Result<()>;

    /// Removes those of the files that exist. Returns `false` if they must be removed one by one.
    fn delete_batch(&self, _names: &[Name]) -> Result<bool> {
        Ok(false)
    }

    /// Makes the next storage that is opened fetch new credentials.
    fn forget_credentials(&self) {}
}

/// Returns the contents of `file` in chunks.
pub(crate) fn read_chunks(mut file: impl Read + Send + 'static) -> Source<Bytes> {
    Box::new(std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match file.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk) {
            Ok(0) => None,
            Ok(_) => Some(Ok(chunk.into())),
            Err(error) => Some(Err(error.into())),
        }
    }))
}
