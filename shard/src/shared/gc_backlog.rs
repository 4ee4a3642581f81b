//! The garbage that is due on a node, which sets the pace of GC.

use std::sync::atomic::{AtomicU64, Ordering};

/// Sweeps read as many bytes as the backlog has in this time, which is TiDB's GC interval. A round over regions with a
/// tenth of garbage therefore takes at most ten times as long, whatever the node's size.
const BACKLOG_SECONDS: u64 = 600;

/// The estimated garbage in the running rounds of all shards.
#[derive(Default)]
pub(crate) struct GcBacklog(AtomicU64);

/// A shard's part of the backlog, until it is dropped.
pub(crate) struct BacklogPart<'a>(&'a GcBacklog, u64);

impl Drop for BacklogPart<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl GcBacklog {
    pub(crate) fn add(&self, bytes: u64) -> BacklogPart<'_> {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        BacklogPart(self, bytes)
    }

    /// Returns what `bytes` count towards a limit of `rate`, so that GC runs as fast as the backlog requires.
    pub(crate) fn discount(&self, bytes: u64, rate: u64) -> u64 {
        let needed = self.0.load(Ordering::Relaxed) / BACKLOG_SECONDS;
        if needed > rate { bytes.saturating_mul(rate) / needed } else { bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_grows_with_the_backlog_of_all_shards() {
        let backlog = GcBacklog::default();
        let parts = [1000, 3000].map(|rate| backlog.add(rate * BACKLOG_SECONDS));
        assert_eq!([1000, 8000].map(|rate| backlog.discount(100, rate)), [25, 100]);
        drop(parts);
        assert_eq!(backlog.discount(100, 1000), 100);
    }
}
