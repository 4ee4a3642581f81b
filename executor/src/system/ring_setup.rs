//! Creates io_uring rings and probes the kernel's features.

use std::io;
use std::time::Duration;

use io_uring::types::BufRingEntry;
use io_uring::{IoUring, Probe, opcode};

use crate::types::AlignedBuf;

/// The features that a ring uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RingMode {
    /// Linux 6.1: multishot receive into provided buffers, deferred completions, and messages between rings.
    Full,
    /// Linux 5.8: one receive at a time into the connection's own buffer.
    Basic,
}

/// Creates a ring for the calling thread.
pub(crate) fn create(mode: RingMode, submissions: u32, completions: u32) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(completions);
    if mode == RingMode::Full {
        // The kernel then runs completion work when the core polls for completions, instead of interrupting it.
        builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().setup_submit_all();
    }
    retry_without_memory(|| builder.build(submissions))
}

/// A closed ring, such as a probe's, counts against the locked memory limit until the kernel has torn it down.
fn retry_without_memory<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..20 {
        match attempt() {
            Err(error) if error.raw_os_error() == Some(libc::ENOMEM) => std::thread::sleep(Duration::from_millis(10)),
            result => return result,
        }
    }
    attempt()
}

/// The memory of a ring of provided buffers. The kernel wants whole pages, which have up to 64 KiB on aarch64.
pub(crate) struct BufferRingMemory {
    memory: AlignedBuf,
    page_bytes: usize,
    count: u16,
}

impl BufferRingMemory {
    /// Allocates `count` zeroed entries.
    pub(crate) fn new(count: u16) -> BufferRingMemory {
        // SAFETY: no pointer is involved.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        BufferRingMemory::with_page_size(count, usize::try_from(page_bytes).expect("Linux has a page size"))
    }

    fn with_page_size(count: u16, page_bytes: usize) -> BufferRingMemory {
        let bytes = (usize::from(count) * size_of::<BufRingEntry>()).next_multiple_of(page_bytes);
        BufferRingMemory { memory: AlignedBuf::zeroed(bytes + page_bytes), page_bytes, count }
    }

    /// Returns the first entry, which stays in place when `self` moves.
    pub(crate) fn entries(&mut self) -> *mut BufRingEntry {
        self.memory.as_mut_ptr().map_addr(|start| start.next_multiple_of(self.page_bytes)).cast()
    }

    /// Registers the entries as the buffer group `group`.
    ///
    /// # Safety
    /// `self` must outlive all receives on `ring`.
    pub(crate) unsafe fn register(&mut self, ring: &IoUring, group: u16) -> io::Result<()> {
        let entries = self.entries() as u64;
        // SAFETY: `entries` is page-aligned and holds `count` entries. The kernel reads them only for receives.
        retry_without_memory(|| unsafe { ring.submitter().register_buf_ring_with_flags(entries, self.count, group, 0) })
    }
}

/// Checks that [`RingMode::Full`] works. The error names the feature that does not.
pub(crate) fn check_full() -> Result<(), String> {
    // Declared first, so that it outlives the ring.
    let mut entries = BufferRingMemory::new(1);
    let ring =
        create(RingMode::Full, 2, 4).map_err(|error| format!("deferred completions are unavailable: {error}"))?;
    // SAFETY: no receive is ever submitted.
    unsafe { entries.register(&ring, 0) }.map_err(|error| format!("provided buffer rings are unavailable: {error}"))?;
    match missing_operation(&ring, &[opcode::MsgRingData::CODE]) {
        Ok(None) => Ok(()),
        _ => Err("messages between rings are not supported".to_owned()),
    }
}

/// Returns the first of `operations` that the kernel does not support.
pub(crate) fn missing_operation(ring: &IoUring, operations: &[u8]) -> io::Result<Option<u8>> {
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe)?;
    Ok(operations.iter().copied().find(|operation| !probe.is_supported(*operation)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_ring_owns_whole_pages_of_any_size() {
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            for mut ring in [64; 32].map(|count| BufferRingMemory::with_page_size(count, page_bytes)) {
                let start = ring.entries().addr();
                assert_eq!(start % page_bytes, 0);
                assert!(start + page_bytes <= ring.memory.as_slice().as_ptr_range().end.addr());
            }
        }
    }
}
