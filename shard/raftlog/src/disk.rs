//! The log's file abstraction. Production uses the executor's files; tests lose and tear unsynced writes.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Instant;
use executor::{AlignedBuf, FillRate, LogFile, LogSync};

const SUFFIX: &str = ".raftlog";
const PROBE: &str = "probe.tmp";
/// Number and size of the writes that the probe times for each sync method.
const PROBE_WRITES: u64 = 16;
const PROBE_BYTES: usize = 4096;

/// Returns the name of a segment file. File numbers are unrelated to segment numbers, which the blocks record.
pub(crate) fn file_name(number: u64) -> String {
    format!("{number:010}{SUFFIX}")
}

/// Parses the number of a segment file. Returns `None` for other names.
pub(crate) fn file_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    (digits.len() == 10).then(|| digits.parse().ok()).flatten()
}

/// A directory of segment files, and a clock.
pub trait Disk {
    /// A segment file.
    type File: DiskFile;
    /// Lists the names of all files in the directory.
    fn list(&self) -> impl Future<Output = io::Result<Vec<String>>>;
    /// Creates a file of `len` zero bytes, and syncs both the file and the directory.
    fn create(&self, name: &str, len: u64, rate: FillRate) -> impl Future<Output = io::Result<Self::File>>;
    /// Opens a file.
    fn open(&self, name: &str) -> impl Future<Output = io::Result<Self::File>>;
    /// Removes a file.
    fn remove(&self, name: &str) -> impl Future<Output = io::Result<()>>;
    /// Returns the current time.
    fn now(&self) -> Instant;
}

/// A segment file. All offsets and lengths are multiples of 4 KiB.
pub trait DiskFile {
    /// Returns the file size.
    fn len_bytes(&self) -> u64;
    /// Writes the buffer and makes it durable. A crash before it returns may persist any subset of the sectors.
    fn write_durable(&self, offset: u64, buffer: AlignedBuf) -> impl Future<Output = io::Result<AlignedBuf>>;
    /// Reads `len` bytes.
    fn read_at(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<AlignedBuf>>;
}

/// A [`Disk`] backed by the executor's files.
#[derive(Clone, Debug)]
pub struct LogFiles {
    dir: PathBuf,
    sync: LogSync,
    no_sync: bool,
    /// Whether the last creation of a file ran out of space.
    was_full: Cell<bool>,
}

/// A segment file of [`LogFiles`].
#[derive(Debug)]
pub struct SegmentFile {
    file: LogFile,
    no_sync: bool,
}

/// The mean latency of a durable write with each sync method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncProbe {
    /// A write followed by an fdatasync.
    pub fdatasync: Duration,
    /// A write to an `O_DSYNC` file.
    pub dsync: Duration,
}

impl SyncProbe {
    /// Chooses `O_DSYNC` unless it was more than twice as slow; the probe is too short to measure a smaller difference.
    /// `O_DSYNC` needs one I/O operation per write, whereas `fdatasync` needs two operations and a thread.
    pub fn choice(&self) -> LogSync {
        if self.dsync <= 2 * self.fdatasync { LogSync::Dsync } else { LogSync::Fdatasync }
    }
}

impl LogFiles {
    /// Uses the directory `dir`, and creates it if it is missing. `no_sync` injects a bug: writes are not synced.
    pub async fn new(dir: &Path, sync: LogSync, no_sync: bool) -> io::Result<LogFiles> {
        executor::fs::create_dir_all(dir).await?;
        let sync = if no_sync { LogSync::Fdatasync } else { sync };
        Ok(LogFiles { dir: dir.to_owned(), sync, no_sync, was_full: Cell::new(false) })
    }

    fn segment(&self, file: LogFile) -> SegmentFile {
        SegmentFile { file, no_sync: self.no_sync }
    }

    /// Times a few durable 4 KiB writes with each sync method, using a scratch file in `dir`.
    pub async fn probe(dir: &Path) -> io::Result<SyncProbe> {
        executor::fs::create_dir_all(dir).await?;
        let path = dir.join(PROBE);
        if executor::fs::exists(&path).await? {
            executor::fs::remove_file(&path).await?;
        }
        let len = PROBE_WRITES * PROBE_BYTES as u64;
        let fdatasync = mean_write_latency(&LogFile::create(&path, len, LogSync::Fdatasync).await?).await?;
        let dsync = mean_write_latency(&LogFile::open(&path, LogSync::Dsync).await?).await?;
        executor::fs::remove_file(&path).await?;
        Ok(SyncProbe { fdatasync, dsync })
    }
}

async fn mean_write_latency(file: &LogFile) -> io::Result<Duration> {
    let mut buffer = AlignedBuf::zeroed(PROBE_BYTES);
    let start = executor::now();
    for write in 0..PROBE_WRITES {
        buffer = file.write_durable(write * PROBE_BYTES as u64, buffer).await?;
    }
    Ok(executor::now().since(start) / PROBE_WRITES as u32)
}

impl Disk for LogFiles {
    type File = SegmentFile;

    async fn list(&self) -> io::Result<Vec<String>> {
        executor::fs::read_dir(&self.dir).await
    }

    async fn create(&self, name: &str, len: u64, rate: FillRate) -> io::Result<SegmentFile> {
        // An attempt that fails takes all free space for a moment, and can make a flush fail. A spare, which is filled
        // slowly, must also leave some space for the flush that frees the other segments.
        let needed = if matches!(rate, FillRate::Throttled) { 2 * len } else { len };
        if self.was_full.get() && executor::fs::disk_space(&self.dir).await.is_ok_and(|(_, free)| free < needed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let created = LogFile::create_with(&self.dir.join(name), len, self.sync, rate).await;
        self.was_full.set(created.as_ref().is_err_and(crate::purge::is_full));
        created.map(|file| self.segment(file))
    }

    async fn open(&self, name: &str) -> io::Result<SegmentFile> {
        LogFile::open(&self.dir.join(name), self.sync).await.map(|file| self.segment(file))
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        executor::fs::remove_file(&self.dir.join(name)).await
    }

    fn now(&self) -> Instant {
        executor::now()
    }
}

impl DiskFile for SegmentFile {
    fn len_bytes(&self) -> u64 {
        self.file.len_bytes()
    }

    async fn write_durable(&self, offset: u64, buffer: AlignedBuf) -> io::Result<AlignedBuf> {
        if self.no_sync {
            self.file.write_at(offset, buffer).await
        } else {
            self.file.write_durable(offset, buffer).await
        }
    }

    async fn read_at(&self, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        self.file.read_at(offset, len).await
    }
}
