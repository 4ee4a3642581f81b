//! Directory and small-file operations on the current node's disk.
//!
//! As on the blocking pool, operations run to completion even if their future is dropped. A directory change is durable
//! on return. A power loss before then may or may not keep it.

use super::file::File;
use super::{Disk, Entry, is_root, normalize, submit};
use crate::backend::sim::context;
use crate::backend::sim::node::Node;
use crate::backend::sim::promise::promise;
use crate::backend::sim::world::{TraceKind, World};
use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Creates a directory and its missing parents.
///
/// # Errors
/// `NotADirectory` if a path component is a file, or `StorageFull`.
pub(crate) async fn create_dir_all(path: &Path) -> io::Result<()> {
    let path = normalize(path);
    submit(move |disk| {
        let mut missing: Vec<&Path> = Vec::new();
        for dir in path.ancestors().take_while(|dir| !is_root(dir)) {
            match disk.names.get(dir) {
                Some(Entry::Dir) => break,
                Some(Entry::File(_)) => return Err(ErrorKind::NotADirectory.into()),
                None => missing.push(dir),
            }
        }
        if disk.is_full() && !missing.is_empty() {
            return Err(ErrorKind::StorageFull.into());
        }
        for dir in missing.into_iter().rev() {
            disk.change(dir, Some(Entry::Dir));
        }
        Ok(())
    })
    .await
}

/// Reads a whole file.
///
/// # Errors
/// `NotFound`, or `IsADirectory`.
pub(crate) async fn read(path: &Path) -> io::Result<Vec<u8>> {
    let path = normalize(path);
    submit(move |disk| {
        let file = disk.file(&path)?;
        disk.counters.reads_total += 1;
        let file = file.borrow();
        Ok(file.read(0, file.len() as usize))
    })
    .await
}

/// Replaces a file atomically.
///
/// # Errors
/// `NotFound` if its directory is missing, `IsADirectory`, `StorageFull`, or a sync failure.
pub(crate) async fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let core = context::current();
    let path = normalize(path);
    core.world.record_bytes(bytes);
    let creation = {
        let mut disk = core.node.disk.borrow_mut();
        disk.check_create(&path, bytes.len() as u64, core.world.config.disk_capacity_bytes)?;
        disk.counters.count_write(bytes.len());
        disk.start_creation(&path, Rc::new(RefCell::new(File::from_bytes(bytes))), true)
    };
    core.world.complete_creation(&core.node, creation).await
}

/// Creates a file of zeros.
///
/// # Errors
/// `AlreadyExists`, `NotFound` if its directory is missing, `StorageFull`, or a sync failure.
pub(crate) async fn allocate(path: &Path, len: u64) -> io::Result<()> {
    let core = context::current();
    let path = normalize(path);
    let creation = {
        let mut disk = core.node.disk.borrow_mut();
        disk.check_create(&path, len, core.world.config.disk_capacity_bytes)?;
        if disk.names.contains_key(&path) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        disk.start_creation(&path, Rc::new(RefCell::new(File::zeroed(len))), false)
    };
    core.world.complete_creation(&core.node, creation).await
}

/// Removes a file.
///
/// # Errors
/// `NotFound`, or `IsADirectory`.
pub(crate) async fn remove_file(path: &Path) -> io::Result<()> {
    let path = normalize(path);
    submit(move |disk| {
        disk.file(&path)?;
        disk.change(&path, None);
        Ok(())
    })
    .await
}

/// Removes a directory and its contents, children first.
///
/// # Errors
/// `NotFound`, or `NotADirectory`.
pub(crate) async fn remove_dir_all(path: &Path) -> io::Result<()> {
    let path = normalize(path);
    submit(move |disk| {
        disk.check_dir(&path)?;
        let descendants: Vec<PathBuf> = disk.descendants(&path).map(|(name, _)| name.clone()).collect();
        descendants.iter().rev().for_each(|name| disk.change(name, None));
        disk.change(&path, None);
        Ok(())
    })
    .await
}

/// Returns the sorted names in a directory.
///
/// # Errors
/// `NotFound`, or `NotADirectory`.
pub(crate) async fn read_dir(path: &Path) -> io::Result<Vec<String>> {
    let path = normalize(path);
    submit(move |disk| {
        disk.check_dir(&path)?;
        let children = disk.descendants(&path).filter(|(name, _)| name.parent() == Some(&path));
        let names = children.filter_map(|(name, _)| Some(name.file_name()?.to_string_lossy().into_owned()));
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        Ok(names)
    })
    .await
}

/// Returns whether a file or directory exists at `path`. Never fails.
pub(crate) async fn exists(path: &Path) -> io::Result<bool> {
    let path = normalize(path);
    submit(move |disk| Ok(disk.is_dir(&path) || disk.names.contains_key(&path))).await
}

/// A directory lock, released when it is dropped or its process exits.
pub(crate) struct SimDirLock {
    node: Rc<Node>,
    generation: u32,
    path: PathBuf,
}

/// Locks a directory, and creates the file `LOCK` in it.
///
/// # Errors
/// `WouldBlock` if the lock is held, or `NotFound` if the directory is missing.
pub(crate) async fn lock_dir(path: &Path) -> io::Result<SimDirLock> {
    let core = context::current();
    let (path, dir) = (normalize(path), normalize(path));
    submit(move |disk| {
        disk.check_dir(&dir)?;
        let file = dir.join("LOCK");
        if !disk.names.contains_key(&file) {
            disk.change(&file, Some(Entry::File(Rc::default())));
        }
        if disk.locks.insert(dir) { Ok(()) } else { Err(ErrorKind::WouldBlock.into()) }
    })
    .await?;
    Ok(SimDirLock { node: core.node.clone(), generation: core.generation, path })
}

impl Drop for SimDirLock {
    fn drop(&mut self) {
        if self.node.generation.get() == self.generation {
            self.node.disk.borrow_mut().locks.remove(&self.path);
        }
    }
}

/// Returns the disk's capacity and available space in bytes. Never fails.
pub(crate) async fn disk_space(_path: &Path) -> io::Result<(u64, u64)> {
    let capacity = context::with(|core| core.world.config.disk_capacity_bytes);
    submit(move |disk| Ok((capacity, disk.free_bytes(capacity)))).await
}

impl Disk {
    fn check_dir(&self, path: &Path) -> io::Result<()> {
        if self.is_dir(path) {
            return Ok(());
        }
        let known = self.names.contains_key(path);
        Err(if known { ErrorKind::NotADirectory } else { ErrorKind::NotFound }.into())
    }
}

impl World {
    /// Completes a pending file creation after the disk's latency. Fails if the disk fails syncs.
    pub(super) async fn complete_creation(&self, node: &Rc<Node>, creation: u64) -> io::Result<()> {
        self.record(TraceKind::Disk, creation);
        let (promise, completion) = promise();
        let owner = node.clone();
        let after = self.disk_delay(node).saturating_add(self.sync_after_write_delay(node));
        self.schedule_disk(node, after, move |_| {
            let mut disk = owner.disk.borrow_mut();
            let synced = disk.finish_sync();
            if synced.is_ok() {
                disk.finish_creation(creation);
            } else {
                disk.creations.remove(&creation);
            }
            drop(disk);
            promise.fulfill(synced);
        });
        completion.await
    }
}
