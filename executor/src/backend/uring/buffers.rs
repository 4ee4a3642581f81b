//! Provided buffers: the memory from which the kernel picks a buffer for each multishot receive.
//!
//! A buffer returns to the kernel while its completion is handled, so an unread connection cannot hold any.

use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::IoUring;
use io_uring::types::BufRingEntry;

use crate::system::ring_setup::BufferRingMemory;
use crate::types::AlignedBuf;

/// The id of a ring's only buffer group.
pub(super) const GROUP: u16 = 0;

pub(super) struct ProvidedBuffers {
    /// The kernel and this core share both regions, so they are accessed through raw pointers only.
    entries: *mut BufRingEntry,
    data: *mut u8,
    _memory: (BufferRingMemory, AlignedBuf),
    count: u16,
    buffer_bytes: usize,
    tail: Cell<u16>,
}

impl ProvidedBuffers {
    /// Registers `count` buffers, a power of two. The result must outlive all receives on `uring`.
    pub(super) fn register(uring: &IoUring, count: u16, buffer_bytes: usize) -> io::Result<ProvidedBuffers> {
        let mut entry_memory = BufferRingMemory::new(count);
        let mut data_memory = AlignedBuf::zeroed(usize::from(count) * buffer_bytes);
        let (entries, data) = (entry_memory.entries(), data_memory.as_mut_ptr());
        // SAFETY: the result owns the memory.
        unsafe { entry_memory.register(uring, GROUP) }?;
        let memory = (entry_memory, data_memory);
        let buffers = ProvidedBuffers { entries, data, _memory: memory, count, buffer_bytes, tail: Cell::new(0) };
        (0..count).for_each(|id| buffers.provide(id));
        Ok(buffers)
    }

    /// Passes the first `len` bytes of the completed buffer `id` to `read`, then returns the buffer to the kernel.
    pub(super) fn consume(&self, id: u16, len: usize, read: impl FnOnce(&[u8])) {
        assert!(id < self.count && len <= self.buffer_bytes, "the completion refers to an invalid provided buffer");
        // SAFETY: the range is inside the data region, and the kernel does not write it until it is provided again.
        read(unsafe { std::slice::from_raw_parts(self.address(id), len) });
        self.provide(id);
    }

    fn address(&self, id: u16) -> *mut u8 {
        self.data.wrapping_add(usize::from(id) * self.buffer_bytes)
    }

    fn provide(&self, id: u16) {
        let tail = self.tail.get();
        // SAFETY: the index is below `count`, and the kernel does not read an entry at or beyond the published tail.
        let entry = unsafe { &mut *self.entries.add(usize::from(tail & (self.count - 1))) };
        entry.set_addr(self.address(id) as u64);
        entry.set_len(self.buffer_bytes as u32);
        entry.set_bid(id);
        self.tail.set(tail.wrapping_add(1));
        // SAFETY: the tail is an aligned field of the first entry, which the kernel reads atomically.
        let published = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.entries).cast_mut()) };
        published.store(self.tail.get(), Ordering::Release);
    }
}
