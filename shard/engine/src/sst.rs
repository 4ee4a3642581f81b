//! SST metadata and corruption reports, for scrubbing, repair and recompression.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use mvcc::Cf;

/// A live SST.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SstFile {
    /// The file number, unique within the engine.
    pub number: u64,
    /// The column family.
    pub cf: Cf,
    /// The smallest engine key.
    pub first: Vec<u8>,
    /// The largest engine key, inclusive.
    pub last: Vec<u8>,
    /// The file size.
    pub bytes: u64,
    /// The CRC-32C of the whole file; `None` for files of release 0.1.0.
    pub checksum: Option<u32>,
}

impl SstFile {
    /// Returns whether the file may hold data of the region range `[start, end)`.
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        let (lower, upper) = super::data_range(start, end);
        self.cf != Cf::Raft && self.first < upper && lower <= self.last
    }
}

/// How much a live SST is read, and how it is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "most field names say it all")]
pub struct SstUsage {
    pub cf: Cf,
    pub number: u64,
    pub level: i32,
    pub bytes: u64,
    /// Gets and seeks, from a sample of one in 1,024. Below level 0, 64 steps count as one. The count may restart.
    pub reads: u64,
    pub is_zstd: bool,
}

/// The progress of one file's verification.
#[derive(Clone, Debug, Default)]
pub struct ScrubCursor {
    /// Bytes read so far.
    pub bytes: u64,
    /// The CRC-32C of those bytes, for a file that has a recorded checksum.
    pub(super) checksum: u32,
    /// The key at which the scan resumes, for a file that has none.
    pub(super) key: Option<Vec<u8>>,
}

/// The corrupt SSTs that reads, compactions and the scrub have found. Any thread may report one.
#[derive(Debug, Default)]
pub struct CorruptionReports {
    has_reports: AtomicBool,
    files: Mutex<BTreeSet<u64>>,
    is_scrub_wanted: AtomicBool,
}

impl CorruptionReports {
    /// Reports the file with this number.
    pub fn report(&self, number: u64) {
        self.files.lock().unwrap_or_else(PoisonError::into_inner).insert(number);
        self.has_reports.store(true, Ordering::Release);
    }

    /// Reports the file that a corruption error of RocksDB names. If it names none, a scrub has to find it.
    pub(super) fn report_error(&self, message: &str) {
        match file_number(message) {
            Some(number) => self.report(number),
            None => self.request_scrub(),
        }
    }

    /// Requests a scrub of all files ahead of schedule.
    pub fn request_scrub(&self) {
        self.is_scrub_wanted.store(true, Ordering::Release);
    }

    /// Returns whether a scrub was requested since the last call.
    pub fn take_scrub_request(&self) -> bool {
        self.is_scrub_wanted.swap(false, Ordering::AcqRel)
    }

    /// Returns whether [`CorruptionReports::take`] would return any file.
    pub fn has_reports(&self) -> bool {
        self.has_reports.load(Ordering::Acquire)
    }

    /// Takes the files reported since the last call.
    pub fn take(&self) -> BTreeSet<u64> {
        self.has_reports.store(false, Ordering::Release);
        std::mem::take(&mut *self.files.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns the number of the first `NUMBER.sst` in `text`.
pub(super) fn file_number(text: &str) -> Option<u64> {
    text.match_indices(".sst").find_map(|(at, _)| text[..at].rsplit(|c: char| !c.is_ascii_digit()).next()?.parse().ok())
}
