//! A node's in-memory disk, which tracks both the visible state and the state that survives a power loss.
//!
//! File contents are modelled in `file`. Directory changes are visible at once and become durable in order, as with a
//! journal, so a power loss keeps a prefix of them. An operation that changes a directory returns once that change and
//! all earlier ones are durable.

mod file;
pub(crate) mod fs;
mod handle;
mod log_file;

pub use handle::{DiskCounters, SimDisk};
pub(crate) use log_file::SimLogFile;

use super::config::nanos;
use super::context;
use super::node::Node;
use super::process::ExitKind;
use super::promise::{Promise, promise};
use super::timer::Event;
use super::world::{TraceKind, World};
use base::Prng;
use file::File;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// The maximum number of non-durable directory changes. Beyond it the oldest becomes durable.
const NAME_CHANGES_MAX: usize = 4096;

/// A shared file. Open handles keep it alive after it is unlinked.
type FileRef = Rc<RefCell<File>>;

/// A directory entry.
#[derive(Clone)]
enum Entry {
    Dir,
    File(FileRef),
}

type Names = BTreeMap<PathBuf, Entry>;

/// A change to one directory entry; `None` removes it.
type Change = (PathBuf, Option<Entry>);

/// A file that is being created or replaced. It is not yet visible, but a power loss may leave part of it.
struct Creation {
    path: PathBuf,
    file: FileRef,
    /// Whether the file replaces the path by a rename, or is written in place.
    is_atomic: bool,
}

#[derive(Default)]
pub(super) struct Disk {
    names: Names,
    durable_names: Names,
    /// Directory changes that are not durable, oldest first.
    changes: VecDeque<Change>,
    changes_total: u64,
    creations: BTreeMap<u64, Creation>,
    creations_total: u64,
    locks: BTreeSet<PathBuf>,
    /// An injected cap on the free space.
    free_max: Option<u64>,
    fails_syncs: bool,
    extra_latency: Duration,
    /// No operation starts before this world time.
    stalled_until: u64,
    /// The least time between the starts of two reads or writes.
    operation_interval: Duration,
    /// The world time at which the next of them may start.
    next_operation: u64,
    counters: DiskCounters,
}

impl Disk {
    fn change(&mut self, path: &Path, entry: Option<Entry>) {
        apply(&mut self.names, (path.to_owned(), entry.clone()));
        self.changes.push_back((path.to_owned(), entry));
        self.changes_total += 1;
        if self.changes.len() > NAME_CHANGES_MAX {
            self.persist(1);
        }
    }

    /// Makes the oldest `count` directory changes durable.
    fn persist(&mut self, count: usize) {
        for change in self.changes.drain(..count) {
            apply(&mut self.durable_names, change);
        }
    }

    /// Makes the directory changes up to sequence number `change` durable.
    fn persist_up_to(&mut self, change: u64) {
        let persisted = self.changes_total - self.changes.len() as u64;
        self.persist(change.saturating_sub(persisted) as usize);
    }

    /// Counts a completed sync and returns its result.
    fn finish_sync(&mut self) -> io::Result<()> {
        if self.fails_syncs {
            self.counters.sync_failures_total += 1;
            return Err(io::Error::other("injected sync failure"));
        }
        self.counters.syncs_total += 1;
        Ok(())
    }

    fn is_dir(&self, path: &Path) -> bool {
        is_root(path) || matches!(self.names.get(path), Some(Entry::Dir))
    }

    fn file(&self, path: &Path) -> io::Result<FileRef> {
        match self.names.get(path) {
            Some(Entry::File(file)) => Ok(file.clone()),
            Some(Entry::Dir) => Err(ErrorKind::IsADirectory.into()),
            None if is_root(path) => Err(ErrorKind::IsADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    fn descendants<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = (&'a PathBuf, &'a Entry)> + 'a {
        self.names
            .range::<Path, _>((std::ops::Bound::Excluded(path), std::ops::Bound::Unbounded))
            .take_while(move |(name, _)| name.starts_with(path))
    }

    fn used_bytes(&self) -> u64 {
        let lens = self.names.values().map(|entry| match entry {
            Entry::File(file) => file.borrow().len(),
            Entry::Dir => 0,
        });
        lens.sum::<u64>() + self.creations.values().map(|creation| creation.file.borrow().len()).sum::<u64>()
    }

    fn free_bytes(&self, capacity: u64) -> u64 {
        capacity.saturating_sub(self.used_bytes()).min(self.free_max.unwrap_or(u64::MAX))
    }

    fn is_full(&self) -> bool {
        self.free_max == Some(0)
    }

    /// Checks that a file of `len` bytes can be created: its directory must exist, and the disk must have space.
    fn check_create(&self, path: &Path, len: u64, capacity: u64) -> io::Result<()> {
        if !path.parent().is_some_and(|dir| self.is_dir(dir)) {
            return Err(ErrorKind::NotFound.into());
        }
        if self.is_dir(path) {
            return Err(ErrorKind::IsADirectory.into());
        }
        // A full disk has no space even for the directory entry.
        if self.is_full() || len > self.free_bytes(capacity) {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn start_creation(&mut self, path: &Path, file: FileRef, is_atomic: bool) -> u64 {
        self.creations_total += 1;
        let path = path.to_owned();
        self.creations.insert(self.creations_total, Creation { path, file, is_atomic });
        self.creations_total
    }

    /// Makes the file visible and durable, along with all earlier directory changes.
    fn finish_creation(&mut self, creation: u64) {
        if let Some(Creation { path, file, .. }) = self.creations.remove(&creation) {
            self.change(&path, Some(Entry::File(file)));
            self.persist_up_to(self.changes_total);
        }
    }

    /// Simulates a power loss: keeps a random prefix of the directory changes and random parts of the unsynced writes.
    /// Returns a hash of the surviving files.
    fn crash(&mut self, prng: &mut Prng) -> u64 {
        self.locks.clear();
        self.persist(prng.below(self.changes.len() as u64 + 1) as usize);
        self.changes.clear();
        self.names = self.durable_names.clone();
        self.interrupt_creations(prng);
        self.persist(self.changes.len());
        let mut fingerprint = 0u64;
        for entry in self.durable_names.values() {
            if let Entry::File(file) = entry {
                let survivor = file.borrow().after_crash(prng);
                fingerprint = fingerprint.rotate_left(1) ^ survivor.fingerprint();
                *file.borrow_mut() = survivor;
            }
        }
        fingerprint
    }

    /// Leaves each pending creation missing, complete or partial. A partial replacement leaves its temporary file
    /// behind, and any other partial file is truncated.
    fn interrupt_creations(&mut self, prng: &mut Prng) {
        for creation in std::mem::take(&mut self.creations).into_values() {
            let Creation { mut path, file, is_atomic } = creation;
            let len = file.borrow().len();
            // 0: the file is missing. 1: it is partial. 2: it is complete.
            let outcome = prng.below(3);
            if outcome == 0 || !path.parent().is_some_and(|dir| self.is_dir(dir)) {
                continue;
            }
            if outcome == 1 && is_atomic {
                path.as_mut_os_string().push(".tmp");
                file.borrow_mut().truncate(prng.below(len + 1));
            } else if outcome == 1 {
                file.borrow_mut().truncate(prng.below(len / 4096 + 1) * 4096);
            }
            self.change(&path, Some(Entry::File(file)));
        }
    }
}

fn apply(names: &mut Names, (path, entry): Change) {
    match entry {
        Some(entry) => names.insert(path, entry),
        None => names.remove(&path),
    };
}

/// Resolves `.` and `..` in a path. Both the absolute and the relative root exist on every disk.
fn normalize(path: &Path) -> PathBuf {
    let mut out = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                out.pop();
            }
            other => out.push(other),
        }
    }
    out
}

/// Runs `work` on the current node's disk after its latency, and syncs any directory changes before it completes.
fn submit<T: 'static>(work: impl FnOnce(&mut Disk) -> io::Result<T> + 'static) -> impl Future<Output = io::Result<T>> {
    let core = context::current();
    let (world, node) = (&core.world, core.node.clone());
    let (promise, completion) = promise();
    let after = world.disk_delay(&node);
    world.record(TraceKind::Disk, after & 0xFFFF_FFFF);
    world.schedule_disk(&core.node, after, move |world| {
        let mut disk = node.disk.borrow_mut();
        let before = disk.changes_total;
        let result = work(&mut disk);
        let changes = disk.changes_total;
        drop(disk);
        if changes == before {
            return promise.fulfill(result);
        }
        let (after, owner) = (world.sync_delay(&node), node.clone());
        world.schedule_disk(&node, after, move |_| {
            let mut disk = owner.disk.borrow_mut();
            let synced = disk.finish_sync().map(|()| disk.persist_up_to(changes));
            drop(disk);
            promise.fulfill(synced.and(result));
        });
    });
    completion
}

/// Starts a sync of the completed writes, and fulfills `promise` with its result.
fn start_sync(world: &World, node: &Rc<Node>, file: &FileRef, promise: Promise<io::Result<()>>) {
    let covered = file.borrow().start_sync();
    let after = world.sync_delay(node);
    world.record(TraceKind::Sync, covered);
    let (owner, file) = (node.clone(), file.clone());
    world.schedule_disk(node, after, move |_| {
        let synced = owner.disk.borrow_mut().finish_sync();
        file.borrow_mut().complete_sync(covered, synced.is_err());
        promise.fulfill(synced);
    });
}

fn is_root(path: &Path) -> bool {
    path.as_os_str().is_empty() || path.parent().is_none()
}

impl World {
    /// Samples the latency of a small disk operation, in nanoseconds.
    fn disk_delay(&self, node: &Node) -> u64 {
        let latency = self.config.disk.sample(&mut self.rngs.disk.borrow_mut());
        let (stall, mut disk) = (self.remaining_stall(node), node.disk.borrow_mut());
        let start = disk.next_operation.max(self.now());
        disk.next_operation = start + nanos(disk.operation_interval);
        latency + nanos(disk.extra_latency) + stall + (start - self.now())
    }

    /// Samples the latency of a sync.
    fn sync_delay(&self, node: &Node) -> u64 {
        self.sync_after_write_delay(node) + self.remaining_stall(node)
    }

    /// Samples the latency of a sync that follows a write. The write has already waited for any stall.
    fn sync_after_write_delay(&self, node: &Node) -> u64 {
        let latency = self.config.disk_sync.sample(&mut self.rngs.disk.borrow_mut());
        latency + nanos(node.disk.borrow().extra_latency)
    }

    fn remaining_stall(&self, node: &Node) -> u64 {
        node.disk.borrow().stalled_until.saturating_sub(self.now())
    }

    /// Schedules a disk completion. It runs even if no task awaits it, unless the power fails first.
    fn schedule_disk(&self, node: &Node, after: u64, done: impl FnOnce(&Rc<World>) + 'static) {
        self.after(after, Event::Disk { node: node.index, done: Box::new(done) });
    }

    /// Applies the effects of a process's exit to its disk. Does not complete the operations in flight.
    pub(super) fn apply_exit_to_disk(&self, node: &Node, exit: ExitKind) {
        let mut disk = node.disk.borrow_mut();
        let mut prng = self.rngs.disk.borrow_mut();
        disk.locks.clear();
        match exit {
            ExitKind::PowerLoss => self.record(TraceKind::Crash, disk.crash(&mut prng) >> 8),
            // A pool thread may have finished the creation just before the kill.
            ExitKind::Killed if prng.one_in(2) => disk.interrupt_creations(&mut prng),
            ExitKind::Exit | ExitKind::Killed => {}
        }
    }
}
