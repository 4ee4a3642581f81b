//! The settings and operations of log files.

use super::buf::AlignedBuf;

/// What makes a write durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogSync {
    /// [`LogFile::sync`](crate::LogFile::sync) after the write: an `fdatasync` issued after the write has completed.
    #[default]
    Fdatasync,
    /// The write itself: the file is opened with `O_DSYNC`.
    Dsync,
}

/// Who waits for a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Haste {
    /// A write.
    Now,
    /// Nobody yet. It is filled little by little, since the log's writes wait behind that in the disk's queue: with 16 MiB at once
    /// their p99 was 5 ms meanwhile, so it is 0.7.
    Ahead,
}

/// What to do with the file.
pub(crate) enum Work {
    /// Write the buffer, then `fdatasync` if `sync`.
    Write {
        offset: u64,
        bytes: AlignedBuf,
        sync: bool,
    },
    Read {
        offset: u64,
        bytes: AlignedBuf,
    },
    Sync,
}

impl Work {
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, Work::Read { .. })
    }

    /// The number of bytes to read or write.
    pub(crate) fn len(&self) -> usize {
        match self {
            Work::Write { bytes, .. } | Work::Read { bytes, .. } => bytes.len(),
            Work::Sync => 0,
        }
    }

    pub(crate) fn into_bytes(self) -> AlignedBuf {
        match self {
            Work::Write { bytes, .. } | Work::Read { bytes, .. } => bytes,
            Work::Sync => AlignedBuf::empty(),
        }
    }
}
