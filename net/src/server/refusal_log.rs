//! Rate-limited logging of refused connections.

use base::Instant;
use std::cell::Cell;
use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

/// Minimum time between log lines, so that repeated connection attempts cannot fill the disk.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The rate limiter for one core's log of refused connections.
#[derive(Default)]
pub(crate) struct RefusalLog {
    /// When the next line may be written.
    next: Cell<Instant>,
    /// Refusals since the last line.
    suppressed: Cell<u64>,
}

impl RefusalLog {
    /// Logs the peer and the reason, unless a line was logged within the last second.
    pub(crate) fn log(&self, peer: Option<SocketAddr>, reason: &dyn Display) {
        let Some(suppressed) = self.admit(executor::now()) else {
            return;
        };
        match peer {
            Some(peer) => tracing::warn!(%peer, %reason, suppressed, "connection refused"),
            None => tracing::warn!(%reason, suppressed, "connection refused"),
        }
    }

    /// Returns the number of suppressed refusals if a line may be logged at `now`.
    fn admit(&self, now: Instant) -> Option<u64> {
        if now < self.next.get() {
            self.suppressed.set(self.suppressed.get() + 1);
            return None;
        }
        self.next.set(now + LOG_INTERVAL);
        Some(self.suppressed.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_per_second_is_logged_with_the_suppressed_count() {
        let log = RefusalLog::default();
        let at = |millis| Instant(0) + Duration::from_millis(millis);
        assert_eq!(log.admit(at(5)), Some(0));
        assert_eq!((log.admit(at(6)), log.admit(at(1004))), (None, None));
        assert_eq!(log.admit(at(1005)), Some(2));
        assert_eq!(log.admit(at(5000)), Some(0));
    }
}
