//! `LogFile` on a simulated disk.

use super::file::{File, PAGE};
use super::{FileRef, normalize, start_sync, submit};
use crate::backend::sim::context::{self, Core};
use crate::backend::sim::node::Node;
use crate::backend::sim::promise::{Completion, promise};
use crate::backend::sim::world::{TraceKind, World};
use crate::types::metrics::add;
use crate::types::{AlignedBuf, LocalFuture, LogSync};
use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::rc::Rc;

/// A fixed-length file, written in whole pages. Operations run to completion even if their future is dropped, and
/// concurrent ones may complete in any order.
pub(crate) struct SimLogFile {
    world: Rc<World>,
    node: Rc<Node>,
    file: FileRef,
    /// Cached, because only a crash changes a file's length, and a crash also drops the process's file handles.
    len: u64,
    sync: LogSync,
}

impl SimLogFile {
    /// Creates a file of zeros. The file and its name are durable on return.
    ///
    /// # Errors
    /// `AlreadyExists`, `NotFound` if its directory is missing, `StorageFull`, or `InvalidInput` for an unaligned
    /// length.
    pub(crate) async fn create(path: &Path, len_bytes: u64, sync: LogSync) -> io::Result<SimLogFile> {
        let core = context::current();
        let path = normalize(path);
        let file = Rc::new(RefCell::new(File::zeroed(len_bytes)));
        let creation = {
            let mut disk = core.node.disk.borrow_mut();
            disk.check_create(&path, len_bytes, core.world.config.disk_capacity_bytes)?;
            if disk.names.contains_key(&path) || disk.creations.values().any(|creation| creation.path == path) {
                return Err(ErrorKind::AlreadyExists.into());
            }
            if !len_bytes.is_multiple_of(PAGE as u64) {
                return Err(ErrorKind::InvalidInput.into());
            }
            disk.start_creation(&path, file.clone(), false)
        };
        core.world.complete_creation(&core.node, creation).await?;
        Ok(SimLogFile::new(&core, file, sync))
    }

    /// Opens a file. Its usable length is its size, rounded down to a multiple of 4096.
    ///
    /// # Errors
    /// `NotFound`, or `IsADirectory`.
    pub(crate) async fn open(path: &Path, sync: LogSync) -> io::Result<SimLogFile> {
        let core = context::current();
        let path = normalize(path);
        let file = submit(move |disk| disk.file(&path)).await?;
        Ok(SimLogFile::new(&core, file, sync))
    }

    fn new(core: &Core, file: FileRef, sync: LogSync) -> SimLogFile {
        let len = file.borrow().len() / PAGE as u64 * PAGE as u64;
        SimLogFile { world: core.world.clone(), node: core.node.clone(), file, len, sync }
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.len
    }

    fn check(&self, offset: u64, len: usize) -> io::Result<()> {
        let end = offset.checked_add(len as u64);
        let inside = end.is_some_and(|end| end <= self.len_bytes());
        if inside && offset.is_multiple_of(PAGE as u64) {
            return Ok(());
        }
        Err(ErrorKind::InvalidInput.into())
    }

    /// Starts a write at once and returns the buffer on completion. With `LogSync::Dsync` the write is then durable.
    ///
    /// # Errors
    /// `InvalidInput` if the range is unaligned or extends past the file.
    pub(crate) fn write_at(&self, offset: u64, bytes: AlignedBuf) -> LocalFuture<io::Result<AlignedBuf>> {
        self.write(offset, bytes, false)
    }

    /// Like [`SimLogFile::write_at`], but makes the write durable before it completes.
    pub(crate) fn write_durable(&self, offset: u64, bytes: AlignedBuf) -> LocalFuture<io::Result<AlignedBuf>> {
        self.write(offset, bytes, true)
    }

    fn write(&self, offset: u64, bytes: AlignedBuf, synced: bool) -> LocalFuture<io::Result<AlignedBuf>> {
        let started = self.check(offset, bytes.len()).map(|()| self.start_write(offset, &bytes, synced));
        Box::pin(async move { started?.await.map(|()| bytes) })
    }

    /// Starts a write. With `synced`, a sync follows it unless the file uses `LogSync::Dsync`.
    fn start_write(&self, offset: u64, bytes: &AlignedBuf, synced: bool) -> Completion<io::Result<()>> {
        let (world, node) = (&self.world, &self.node);
        context::with(|core| {
            add(&core.metrics.log_writes_total, 1);
            add(&core.metrics.log_bytes_total, bytes.len() as u64);
            add(&core.metrics.log_durable_total, u64::from(synced || self.sync == LogSync::Dsync));
        });
        world.record(TraceKind::Write, offset);
        world.record_bytes(bytes.as_slice());
        let write = self.file.borrow_mut().start_write(offset, bytes.as_slice());
        node.disk.borrow_mut().counters.count_write(bytes.len());
        let dsync = self.sync == LogSync::Dsync;
        let mut after = world.disk_delay(node);
        if dsync {
            after = after.saturating_add(world.sync_after_write_delay(node));
        }
        let (promise, completion) = promise();
        let (owner, file) = (node.clone(), self.file.clone());
        world.schedule_disk(node, after, move |world| {
            let result = if dsync { owner.disk.borrow_mut().finish_sync() } else { Ok(()) };
            file.borrow_mut().complete_write(write, dsync && result.is_ok());
            if synced && !dsync {
                return start_sync(world, &owner, &file, promise);
            }
            promise.fulfill(result);
        });
        completion
    }

    /// Starts a sync of the writes that have completed. A no-op with `LogSync::Dsync`.
    ///
    /// # Errors
    /// Fails while the disk fails syncs. No later sync then makes the covered writes durable.
    pub(crate) fn sync(&self) -> impl Future<Output = io::Result<()>> + 'static {
        let (promise, completion) = promise();
        match self.sync {
            LogSync::Dsync => promise.fulfill(Ok(())),
            LogSync::Fdatasync => {
                context::with(|core| add(&core.metrics.log_durable_total, 1));
                start_sync(&self.world, &self.node, &self.file, promise);
            }
        }
        completion
    }

    /// Starts a read of `len` bytes, rounded up to a multiple of 4096.
    ///
    /// # Errors
    /// `InvalidInput` if the range is unaligned or extends past the file.
    pub(crate) fn read_at(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<AlignedBuf>> + 'static {
        let mut bytes = AlignedBuf::zeroed(len);
        let checked = self.check(offset, bytes.len());
        let (promise, completion) = promise();
        if checked.is_ok() {
            self.node.disk.borrow_mut().counters.reads_total += 1;
            let file = self.file.clone();
            let after = self.world.disk_delay(&self.node);
            self.world.schedule_disk(&self.node, after, move |_| {
                file.borrow().read_into(offset, bytes.as_mut_slice());
                promise.fulfill(bytes);
            });
        }
        async move {
            checked?;
            Ok(completion.await)
        }
    }
}
