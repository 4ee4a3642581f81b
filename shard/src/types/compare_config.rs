//! The settings of the background comparison of replicas.

use std::time::Duration;

use base::TokenBucket;

/// Node-wide settings of the background comparison. By default, a pass over 2 TB takes three days of each week.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct CompareConfig {
    /// Time between the starts of two passes (`basalt.compare-interval`). With zero the node starts no pass, but takes
    /// part in those of other nodes.
    #[default(Duration::from_secs(7 * 86_400))]
    pub interval: Duration,
    /// Bytes of keys and values that the node reads per second (`basalt.compare-max-bytes-per-sec`); 0 is unlimited.
    #[default(8 << 20)]
    pub bytes_per_second: u64,
    /// Bytes of keys and values read per blocking-pool job.
    #[default(1 << 20)]
    pub slice_bytes: u64,
}

impl CompareConfig {
    /// Returns a rate limiter with a burst of 100 ms.
    pub fn bucket(&self) -> TokenBucket {
        TokenBucket::new(self.bytes_per_second, self.bytes_per_second / 10)
    }
}
