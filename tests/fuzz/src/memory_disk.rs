//! In-memory segment files whose operations complete immediately.

use base::Instant;
use executor::{AlignedBuf, FillRate};
use raftlog::{Disk, DiskFile};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

#[derive(Clone, Default)]
pub(crate) struct MemoryDisk(Rc<RefCell<BTreeMap<String, MemoryFile>>>);

#[derive(Clone)]
pub(crate) struct MemoryFile(Rc<RefCell<Vec<u8>>>);

impl MemoryDisk {
    pub(crate) fn insert(&self, name: &str, bytes: Vec<u8>) -> MemoryFile {
        let file = MemoryFile(Rc::new(RefCell::new(bytes)));
        self.0.borrow_mut().insert(name.to_owned(), file.clone());
        file
    }

    /// Returns the content of each file, sorted by name.
    pub(crate) fn contents(&self) -> Vec<Vec<u8>> {
        self.0.borrow().values().map(|file| file.0.borrow().clone()).collect()
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    async fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.borrow().keys().cloned().collect())
    }

    async fn create(&self, name: &str, len: u64, _: FillRate) -> io::Result<MemoryFile> {
        Ok(self.insert(name, vec![0; len as usize]))
    }

    async fn open(&self, name: &str) -> io::Result<MemoryFile> {
        self.0.borrow().get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        self.0.borrow_mut().remove(name).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn now(&self) -> Instant {
        Instant(0)
    }
}

/// An access beyond the end of a file is a bug in the Raft log, so it panics.
impl DiskFile for MemoryFile {
    fn len_bytes(&self) -> u64 {
        self.0.borrow().len() as u64
    }

    async fn write_durable(&self, offset: u64, buffer: AlignedBuf) -> io::Result<AlignedBuf> {
        self.0.borrow_mut()[offset as usize..][..buffer.len()].copy_from_slice(buffer.as_slice());
        Ok(buffer)
    }

    async fn read_at(&self, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        let mut buffer = AlignedBuf::zeroed(len);
        buffer.as_mut_slice().copy_from_slice(&self.0.borrow()[offset as usize..][..len]);
        Ok(buffer)
    }
}
