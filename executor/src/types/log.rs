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
//RENAME Haste FillRate
pub enum Haste {
    /// At full speed, because a write is waiting for the file.
    //RENAME Now Full
    Now,
    /// In small chunks with pauses, for a file that is created in advance. Log writes queue behind the fill at the
    /// disk: their p99 latency is 0.7 ms this way, against 5 ms when 16 MiB are written at once.
    //RENAME Ahead Throttled
    Ahead,
}

/// An operation on a log file.
//RENAME Work LogIo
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

    /// Returns the number of bytes to read or write.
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
