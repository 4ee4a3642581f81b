//! The state of admission control that the cores of a node share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::Instant;

/// How long a reported score counts. An idle core reports nothing.
const SCORE_LIFETIME: Duration = Duration::from_secs(1);
/// The low bits of a packed report, which hold its score. The other bits hold its expiry.
const SCORE_MASK: u64 = 0xff;

/// The highest slow score that the cores have recently reported.
#[derive(Debug, Default)]
pub struct OverloadGauge {
    report: AtomicU64,
}

impl OverloadGauge {
    /// Reports one core's score, from 1 (no queue) to 100.
    pub fn report(&self, score: u8, now: Instant) {
        if score > 1 && score >= self.score(now) {
            self.report.store((now + SCORE_LIFETIME).0 & !SCORE_MASK | u64::from(score), Ordering::Relaxed);
        }
    }

    /// Returns the highest recent score, or 1.
    pub fn score(&self, now: Instant) -> u8 {
        let report = self.report.load(Ordering::Relaxed);
        if now.0 < report & !SCORE_MASK { (report & SCORE_MASK) as u8 } else { 1 }
    }
}
