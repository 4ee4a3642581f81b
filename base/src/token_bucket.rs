//! A token bucket for bandwidth limits.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::Instant;

const SECOND: u128 = 1_000_000_000;

/// A rate limiter shared between cores. A caller takes bytes from it and gets the time to wait before using them.
///
/// Requests are granted in call order. If all callers wait, any window `t` sees at most `t` times the rate plus the
/// burst, or plus the largest single request if that is more. Bytes are not refunded if a caller cancels its wait.
///
/// The state is the single number of GCRA (ITU-T I.371): the time at which the bucket is full again. Taking bytes is
/// therefore one atomic update and needs no lock.
#[derive(Debug)]
pub struct TokenBucket {
    /// Bytes per second; 0 means unlimited.
    rate: u64,
    /// Time to refill an empty bucket, in nanoseconds.
    depth: u64,
    /// Time at which the bucket is full again, in nanoseconds of the callers' clock.
    full_at: AtomicU64,
}

impl TokenBucket {
    /// Creates a full bucket that holds `burst` bytes and refills at `rate` bytes per second; 0 means unlimited.
    pub fn new(rate: u64, burst: u64) -> TokenBucket {
        TokenBucket { rate, depth: nanos(burst, rate), full_at: AtomicU64::new(0) }
    }

    /// Creates a bucket without a limit.
    pub fn unbounded() -> TokenBucket {
        TokenBucket::new(0, 0)
    }

    /// Returns the rate in bytes per second; 0 means unlimited.
    pub fn rate(&self) -> u64 {
        self.rate
    }

    /// Takes `bytes` at `now`. Returns the time to wait before using them.
    pub fn take(&self, now: Instant, bytes: u64) -> Duration {
        if self.rate == 0 {
            return Duration::ZERO;
        }
        let cost = nanos(bytes, self.rate);
        let after = |full_at: u64| full_at.max(now.0).saturating_add(cost);
        let before = self.full_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |full_at| Some(after(full_at)));
        // The update cannot fail, because the closure always returns `Some`.
        let before = before.unwrap_or_else(|before| before);
        Duration::from_nanos(after(before).saturating_sub(now.0.saturating_add(self.depth)))
    }
}

/// Returns the time to transfer `bytes` at `rate` bytes per second, or 0 if `rate` is 0.
fn nanos(bytes: u64, rate: u64) -> u64 {
    let exact = (u128::from(bytes) * SECOND).checked_div(u128::from(rate)).unwrap_or(0);
    u64::try_from(exact).unwrap_or(u64::MAX)
}
