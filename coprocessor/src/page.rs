//! The limits at which a response ends before its ranges do.

use proto::coprocessor::Request;

/// The limits of one response. Zero is no limit. A response that reaches one has the range that it covers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PageLimits {
    /// Rows in the response.
    pub(crate) rows: usize,
    scanned_keys: u64,
    scanned_bytes: u64,
}

impl PageLimits {
    /// Returns the limits of a DAG request.
    pub(crate) fn of(request: &Request) -> PageLimits {
        let (scanned_keys, scanned_bytes) = (request.max_keys_read, request.paging_size_bytes);
        PageLimits { rows: request.paging_size as usize, scanned_keys, scanned_bytes }
    }

    /// Returns whether the work of the scan is limited.
    pub(crate) fn limit_the_scan(self) -> bool {
        self.scanned_keys > 0 || self.scanned_bytes > 0
    }

    /// Returns how many more keys a scan should read that has read `keys` with `bytes`.
    pub(crate) fn keys_left(self, keys: u64, bytes: u64) -> usize {
        let left = |limit: u64, used: u64| if limit == 0 { u64::MAX } else { limit.saturating_sub(used) };
        // The keys to come are expected to be as large as those so far.
        let by_bytes = left(self.scanned_bytes, bytes).div_ceil((bytes / keys.max(1)).max(1));
        left(self.scanned_keys, keys).min(by_bytes).try_into().unwrap_or(usize::MAX)
    }
}
