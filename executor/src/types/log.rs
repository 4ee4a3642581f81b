//! The settings and operations of log files.

use super::buf::AlignedBuf;

/// How a log write becomes durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogSync {
    /// [`LogFile::sync`](crate::LogFile::sync) after the write: an `fdatasync` issued after the write has completed.
    #[default]
    Fdatasync,
    /// The write itself: the file is opened with `O_DSYNC`.
    Dsync,
}

/// How fast a new log file is filled with zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FillRate {
    /// At full speed, because a write is waiting for the file.
    Full,
    /// In small chunks with pauses, for a file that is created in advance. Log writes queue behind the fill at the
    /// disk: their p99 latency is 0.7 ms this way, against 5 ms when 16 MiB are written at once.
    Throttled,
}

/// An operation on a log file.
pub(crate) enum LogIo {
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

impl LogIo {
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, LogIo::Read { .. })
    }

    /// Returns the number of bytes to read or write.
    pub(crate) fn len(&self) -> usize {
        match self {
            LogIo::Write { bytes, .. } | LogIo::Read { bytes, .. } => bytes.len(),
            LogIo::Sync => 0,
        }
    }

    pub(crate) fn into_bytes(self) -> AlignedBuf {
        match self {
            LogIo::Write { bytes, .. } | LogIo::Read { bytes, .. } => bytes,
            LogIo::Sync => AlignedBuf::empty(),
        }
    }
}
