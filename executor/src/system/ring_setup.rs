//! Creates io_uring rings and probes the kernel's features.

use std::io;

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
    builder.build(submissions)
}

/// Checks that [`RingMode::Full`] works. The error names the feature that does not.
pub(crate) fn check_full() -> Result<(), String> {
    // Declared first, so that it outlives the ring.
    let mut entries = AlignedBuf::zeroed(1);
    let ring =
        create(RingMode::Full, 2, 4).map_err(|error| format!("deferred completions are unavailable: {error}"))?;
    // SAFETY: `entries` is page-aligned, holds more than one entry, and no receive is ever submitted.
    unsafe { ring.submitter().register_buf_ring_with_flags(entries.as_mut_ptr() as u64, 1, 0, 0) }
        .map_err(|error| format!("provided buffer rings are unavailable: {error}"))?;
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
