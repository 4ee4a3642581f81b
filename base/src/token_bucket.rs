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
    rate: AtomicU64,
    /// Time to refill an empty bucket, in nanoseconds.
    depth: AtomicU64,
    /// Time at which the bucket is full again, in nanoseconds of the callers' clock.
    full_at: AtomicU64,
}

impl TokenBucket {
    /// Creates a full bucket that holds `burst` bytes and refills at `rate` bytes per second; 0 means unlimited.
    pub fn new(rate: u64, burst: u64) -> TokenBucket {
        TokenBucket { rate: rate.into(), depth: nanos(burst, rate).into(), full_at: AtomicU64::new(0) }
    }

    /// Creates a bucket without a limit.
    pub fn unbounded() -> TokenBucket {
        TokenBucket::new(0, 0)
    }

    /// Returns the rate in bytes per second; 0 means unlimited.
    pub fn rate(&self) -> u64 {
        self.rate.load(Ordering::Relaxed)
    }

    /// Changes the rate, with a burst of 100 ms. Bytes that were taken at another rate delay no later caller.
    pub fn set_rate(&self, rate: u64) {
        if self.rate.swap(rate, Ordering::Relaxed) != rate {
            self.depth.store(nanos(rate / 10, rate), Ordering::Relaxed);
            self.full_at.store(0, Ordering::Relaxed);
        }
    }

    /// Takes `bytes` at `now`. Returns the time to wait before using them.
    pub fn take(&self, now: Instant, bytes: u64) -> Duration {
        let (rate, depth) = (self.rate(), self.depth.load(Ordering::Relaxed));
        if rate == 0 {
            return Duration::ZERO;
        }
        let cost = nanos(bytes, rate);
        let after = |full_at: u64| full_at.max(now.0).saturating_add(cost);
        let before = self.full_at.try_update(Ordering::Relaxed, Ordering::Relaxed, |full_at| Some(after(full_at)));
        // The update cannot fail, because the closure always returns `Some`.
        let before = before.unwrap_or_else(|before| before);
        Duration::from_nanos(after(before).saturating_sub(now.0.saturating_add(depth)))
    }
}

/// Returns the time to transfer `bytes` at `rate` bytes per second, or 0 if `rate` is 0.
fn nanos(bytes: u64, rate: u64) -> u64 {
    let exact = (u128::from(bytes) * SECOND).checked_div(u128::from(rate)).unwrap_or(0);
    u64::try_from(exact).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_rate_applies_to_the_next_bytes() {
        let bucket = TokenBucket::unbounded();
        let wait_ms = |bytes| bucket.take(Instant(0), bytes).as_millis();
        bucket.set_rate(1000);
        assert_eq!(wait_ms(5000), 4900);
        bucket.set_rate(1000);
        assert_eq!(wait_ms(1000), 5900);
        bucket.set_rate(10_000);
        assert_eq!(wait_ms(5000), 400);
        bucket.set_rate(0);
        assert_eq!(wait_ms(5000), 0);
    }
}
