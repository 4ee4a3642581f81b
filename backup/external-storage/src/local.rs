//! Storage in a directory.
//!
//! A file is written under a temporary name, synced and renamed, so it is either whole or absent after a crash. The
//! root may be a symbolic link, but no link below it is followed.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, ReadDir};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::backend::{Backend, Entry, Name, Sink, Source, Span, read_chunks};
use crate::{Error, Result, random_iv};

/// The suffix of files that are being written.
const TEMPORARY_SUFFIX: &str = ".partial";
/// A file is synced after this many bytes. On a node's disk, one large writeback would delay the Raft log's syncs.
const SYNC_BYTES: usize = 2 << 20;

pub(crate) struct Local {
    root: PathBuf,
}

impl Local {
    pub(crate) fn new(root: &str) -> Result<Local> {
        if !Path::new(root).is_absolute() {
            return Err(Error::invalid(format!("the storage directory {root:?} must be an absolute path")));
        }
        Ok(Local { root: root.into() })
    }

    /// Returns the path of `name`, unless it leads through a symbolic link.
    fn resolve(&self, name: &Name) -> Result<PathBuf> {
        let mut path = self.root.clone();
        for part in name.as_str().split('/') {
            path.push(part);
            if path.is_symlink() {
                return Err(Error::invalid(format!("{} is a symbolic link, which is not followed", path.display())));
            }
        }
        Ok(path)
    }

    /// Opens a file for reading, and returns its size.
    fn open_file(&self, name: &Name) -> Result<(u64, File)> {
        // Without `O_NONBLOCK`, opening a named pipe would wait for a writer.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(self.resolve(name)?)?;
        Ok((regular_size(&file.metadata()?)?, file))
    }

    fn start(&self, name: &Name) -> Result<LocalSink> {
        let target = self.resolve(name)?;
        create_dirs(parent(&target))?;
        let temporary = target.with_file_name(format!(".{}{TEMPORARY_SUFFIX}", hex::encode(random_iv()?)));
        Ok(LocalSink { file: NewFile::create(temporary)?, target, unsynced_bytes: 0 })
    }
}

impl Backend for Local {
    fn create(&self, name: &Name) -> Result<Box<dyn Sink>> {
        Ok(Box::new(self.start(name)?))
    }

    fn put_if_absent(&self, name: &Name, data: Bytes) -> Result<bool> {
        let mut sink = self.start(name)?;
        sink.write(data)?;
        match sink.finish_if_absent() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            finished => Ok(finished.map(|()| true)?),
        }
    }

    fn open(&self, name: &Name) -> Result<(u64, Source<Bytes>)> {
        self.open_file(name).map(|(size, file)| (size, read_chunks(file)))
    }

    fn read_range(&self, name: &Name, range: Range<u64>) -> Result<Bytes> {
        let (size, file) = self.open_file(name)?;
        let mut data = vec![0; range.end.min(size).saturating_sub(range.start) as usize];
        file.read_exact_at(&mut data, range.start)?;
        Ok(data.into())
    }

    fn size(&self, name: &Name) -> Result<u64> {
        regular_size(&self.resolve(name)?.symlink_metadata()?)
    }

    fn list(&self, span: &Span) -> Result<Source<Entry>> {
        let directory = match span.directory.strip_suffix('/') {
            Some(name) => self.resolve(&Name::new(name)?)?,
            None => self.root.clone(),
        };
        let open = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            root => vec![(span.directory.into(), root?)],
        };
        let mut walk = Walk { open, span: span.clone() };
        Ok(Box::new(std::iter::from_fn(move || walk.next_file().map_err(Error::from).transpose())))
    }

    fn delete(&self, name: &Name) -> Result<()> {
        let path = self.resolve(name)?;
        fs::remove_file(&path)?;
        Ok(sync_parent(&path)?)
    }

    fn delete_batch(&self, names: &[Name]) -> Result<bool> {
        let mut directories = BTreeSet::new();
        for name in names {
            let path = self.resolve(name)?;
            match fs::remove_file(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                removed => removed?,
            }
            directories.insert(parent(&path).to_owned());
        }
        directories.iter().try_for_each(|directory| File::open(directory)?.sync_all())?;
        Ok(true)
    }
}

/// A file that is removed when it is dropped, unless it was kept.
pub(crate) struct NewFile {
    file: File,
    path: PathBuf,
    is_kept: bool,
}

impl NewFile {
    /// Fails if `path` exists.
    pub(crate) fn create(path: PathBuf) -> io::Result<NewFile> {
        Ok(NewFile { file: create_closed(&path)?, path, is_kept: false })
    }

    pub(crate) fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.write_all(data)
    }

    pub(crate) fn keep(&mut self) {
        self.is_kept = true;
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_kept
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a temporary file");
        }
    }
}

struct LocalSink {
    file: NewFile,
    target: PathBuf,
    unsynced_bytes: usize,
}

impl LocalSink {
    fn rename(&mut self) -> io::Result<()> {
        fs::rename(&self.file.path, &self.target)?;
        self.file.keep();
        Ok(())
    }

    fn finish_if_absent(&mut self) -> io::Result<()> {
        self.file.file.sync_all()?;
        match fs::hard_link(&self.file.path, &self.target) {
            // Some network filesystems have no hard links. There, an empty file reserves the name first.
            Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied) => {
                create_closed(&self.target)?;
                self.rename()?;
            }
            linked => linked?,
        }
        sync_parent(&self.target)
    }
}

impl Sink for LocalSink {
    fn write(&mut self, data: Bytes) -> Result<()> {
        self.file.write(&data)?;
        self.unsynced_bytes += data.len();
        if self.unsynced_bytes >= SYNC_BYTES {
            self.unsynced_bytes = 0;
            self.file.file.sync_data()?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        self.file.file.sync_all()?;
        self.rename()?;
        Ok(sync_parent(&self.target)?)
    }
}

/// A depth-first walk over the finished regular files below a directory.
struct Walk {
    /// The directories from the root to the current one, each with the prefix of its files' names.
    open: Vec<(String, ReadDir)>,
    span: Span,
}

impl Walk {
    fn next_file(&mut self) -> io::Result<Option<Entry>> {
        while let Some((prefix, directory)) = self.open.last_mut() {
            let Some(entry) = directory.next().transpose()? else {
                self.open.pop();
                continue;
            };
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            let is_file = || entry.file_type().is_ok_and(|kind| kind.is_file());
            if self.span.ends_before(&name) || (!self.span.contains(&name) && is_file()) {
                continue;
            }
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            if metadata.is_dir() {
                self.open.push((name + "/", fs::read_dir(entry.path())?));
            } else if metadata.is_file() && !name.ends_with(TEMPORARY_SUFFIX) {
                return Ok(Some(Entry { name, size: metadata.len() }));
            }
        }
        Ok(None)
    }
}

fn regular_size(metadata: &fs::Metadata) -> Result<u64> {
    if metadata.is_file() { Ok(metadata.len()) } else { Err(Error::invalid("it is not a regular file")) }
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

/// Creates a file that other users cannot open. The umask is not enough, because a default ACL overrides it.
fn create_closed(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(0o660).open(path)
}

/// Durably creates a directory and its missing parents.
fn create_dirs(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|directory| !directory.exists()).collect();
    fs::DirBuilder::new().recursive(true).mode(0o770).create(path)?;
    missing.into_iter().try_for_each(sync_parent)
}
