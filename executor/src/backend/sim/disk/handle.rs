//! The handle through which tests inspect a node's disk and inject faults.

use super::Entry;
use crate::backend::sim::config::nanos;
use crate::backend::sim::node::Node;
use crate::backend::sim::world::{TraceKind, World};
use memchr::memmem::Finder;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// The operations of a disk since its node was added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Writes of log files and whole small files.
    pub writes_total: u64,
    /// Bytes in those writes.
    pub write_bytes_total: u64,
    /// Reads.
    pub reads_total: u64,
    /// Successful syncs, including writes with `LogSync::Dsync` and the creation or replacement of files.
    pub syncs_total: u64,
    /// Syncs that failed.
    pub sync_failures_total: u64,
}

impl DiskCounters {
    pub(super) fn count_write(&mut self, len: usize) {
        self.writes_total += 1;
        self.write_bytes_total += len as u64;
    }
}

/// A handle to inspect a node's disk and inject faults. The disk outlives the node's process.
#[derive(Clone)]
pub struct SimDisk {
    world: Rc<World>,
    node: Rc<Node>,
}

impl SimDisk {
    pub(in crate::backend::sim) fn new(world: &Rc<World>, node: Rc<Node>) -> SimDisk {
        SimDisk { world: world.clone(), node }
    }

    /// Returns all files with their lengths, sorted by path.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let disk = self.node.disk.borrow();
        let files = disk.names.iter().filter_map(|(path, entry)| match entry {
            Entry::File(file) => Some((path.clone(), file.borrow().len())),
            Entry::Dir => None,
        });
        files.collect()
    }

    /// Returns the file's current contents, or `None` if it does not exist.
    pub fn bytes(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        let file = self.node.disk.borrow().file(&super::normalize(path.as_ref())).ok()?;
        let file = file.borrow();
        Some(file.read(0, file.len() as usize))
    }

    /// Returns the contents that would remain if a power loss dropped every unsynced write, or `None` if the file's
    /// directory entry is not durable.
    pub fn durable_bytes(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        match self.node.disk.borrow().durable_names.get(&super::normalize(path.as_ref()))? {
            Entry::File(file) => Some(file.borrow().read_durable()),
            Entry::Dir => None,
        }
    }

    /// Returns whether the [`durable_bytes`](SimDisk::durable_bytes) of any file contain `bytes`, which must be at most
    /// 4096 non-zero bytes. Does not copy the files.
    pub fn contains_durable(&self, bytes: &[u8]) -> bool {
        let (disk, finder) = (self.node.disk.borrow(), Finder::new(bytes));
        let mut files = disk.durable_names.iter().filter_map(|(path, entry)| match entry {
            Entry::File(file) => Some((path, file)),
            Entry::Dir => None,
        });
        // Check the path last: paths are slow to compare, and few files contain the bytes.
        files.any(|(path, file)| file.borrow().contains_durable(&finder) && disk.file(path).is_ok())
    }

    /// Returns the number of non-durable writes to the file, or 0 if it does not exist.
    pub fn unsynced_writes(&self, path: impl AsRef<Path>) -> usize {
        let file = self.node.disk.borrow().file(&super::normalize(path.as_ref()));
        file.map_or(0, |file| file.borrow().unsynced_writes())
    }

    /// Permanently overwrites bytes of the file, ignoring any past its end. Returns false if it does not exist.
    pub fn corrupt(&self, path: impl AsRef<Path>, offset: u64, bytes: &[u8]) -> bool {
        let file = self.node.disk.borrow().file(&super::normalize(path.as_ref()));
        self.world.record(TraceKind::Disk, offset);
        self.world.record_bytes(bytes);
        file.map(|file| file.borrow_mut().corrupt(offset, bytes)).is_ok()
    }

    /// Takes a file or a directory tree away, like a volume that is not mounted, and returns a function that puts it
    /// back. Call both while the node has no power.
    pub fn detach(&self, path: &Path) -> Box<dyn FnOnce()> {
        let (path, node) = (super::normalize(path), self.node.clone());
        let mut disk = self.node.disk.borrow_mut();
        let mut detached = disk.names.clone();
        detached.retain(|name, _| name.starts_with(&path));
        disk.names.retain(|name, _| !name.starts_with(&path));
        disk.durable_names.retain(|name, _| !name.starts_with(&path));
        Box::new(move || {
            let mut disk = node.disk.borrow_mut();
            disk.durable_names.extend(detached.clone());
            disk.names.extend(detached);
        })
    }

    /// Copies what a power loss would leave for certain, and returns a function that replaces the whole disk with that
    /// copy. Call the function while the node has no power.
    pub fn copy(&self) -> Box<dyn FnOnce()> {
        let (node, mut names) = (self.node.clone(), self.node.disk.borrow().durable_names.clone());
        for entry in names.values_mut() {
            if let Entry::File(file) = entry {
                let copy = file.borrow().durable_copy();
                *file = Rc::new(copy.into());
            }
        }
        Box::new(move || {
            let mut disk = node.disk.borrow_mut();
            (disk.names, disk.durable_names) = (names.clone(), names);
        })
    }

    /// Returns the disk's counters.
    pub fn counters(&self) -> DiskCounters {
        self.node.disk.borrow().counters
    }

    /// While `full`, no file can be created or replaced. Preallocated files can still be written.
    pub fn set_full(&self, full: bool) {
        self.node.disk.borrow_mut().free_max = full.then_some(0);
    }

    /// Caps the free space at `bytes`, regardless of later writes and removals. [`SimDisk::set_full`] resets the cap.
    pub fn limit_free_space(&self, bytes: u64) {
        self.node.disk.borrow_mut().free_max = Some(bytes);
    }

    /// Adds `by` to the latency of every later operation.
    pub fn slow(&self, by: Duration) {
        self.node.disk.borrow_mut().extra_latency = by;
    }

    /// Makes reads and writes queue beyond `per_second`, as on a cloud volume. 0 removes the limit.
    pub fn limit_operations(&self, per_second: u32) {
        self.node.disk.borrow_mut().operation_interval =
            Duration::from_secs(1).checked_div(per_second).unwrap_or_default();
    }

    /// Stalls the disk for `duration`. Operations issued during the stall wait until it ends.
    pub fn stall(&self, duration: Duration) {
        self.node.disk.borrow_mut().stalled_until = self.world.now().saturating_add(nanos(duration));
    }

    /// While `fail` is set, every sync fails, and the writes that it covered may be lost.
    pub fn fail_syncs(&self, fail: bool) {
        self.node.disk.borrow_mut().fails_syncs = fail;
    }
}
