//! The write rates that followers with compaction debt ask of their leaders, in heartbeat responses.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Instant, RegionId};

/// A request counts for this long, unless it is repeated.
const LIFETIME: Duration = Duration::from_secs(2);

/// No follower slows a region below this many bytes per second.
const RATE_MIN: u64 = 64 << 10;

/// The longest that one write holds up the next. A transaction's commit must not be refused because of its prewrite.
const CHARGE_MAX: Duration = Duration::from_millis(500);

/// Both sides of one shard.
#[derive(Default)]
pub(crate) struct FollowerLimits {
    /// What each follower of this shard asks for.
    requested: Cell<Option<u64>>,
    /// The regions that have applied entries since that was set.
    writers: RefCell<BTreeSet<RegionId>>,
    by_region: RefCell<BTreeMap<RegionId, Limit>>,
}

#[derive(Default)]
struct Limit {
    rate: u64,
    expires_at: Instant,
    next_write: Instant,
}

impl FollowerLimits {
    pub(crate) fn requested(&self) -> Option<u64> {
        self.requested.get()
    }

    /// Divides the shard's write `rate` among the regions that were written to since the last call.
    pub(crate) fn request(&self, rate: Option<u64>) {
        let writers = self.writers.take().len().max(1) as u64;
        self.requested.set(rate.map(|rate| rate / writers));
    }

    pub(crate) fn record_writers(&self, regions: impl Iterator<Item = RegionId>) {
        if self.requested().is_some() {
            self.writers.borrow_mut().extend(regions);
        }
    }

    /// Records a follower's request. The lowest applies.
    pub(crate) fn record(&self, region: RegionId, rate: u64, now: Instant) {
        let (mut limits, rate) = (self.by_region.borrow_mut(), rate.max(RATE_MIN));
        let limit = limits.entry(region).or_default();
        if rate <= limit.rate || now >= limit.expires_at {
            (limit.rate, limit.expires_at) = (rate, now + LIFETIME);
        }
    }

    /// Keeps a limit while writes wait for it, so that later ones do not overtake them.
    pub(crate) fn remove_expired(&self, now: Instant) {
        self.by_region.borrow_mut().retain(|_, limit| now < limit.expires_at.max(limit.next_write));
    }

    /// Returns the earliest start of a write, if the region has a limit.
    pub(crate) fn next_write(&self, region: RegionId) -> Option<Instant> {
        self.by_region.borrow().get(&region).map(|limit| limit.next_write)
    }

    /// Counts a write.
    pub(crate) fn charge(&self, region: RegionId, start: Instant, bytes: usize) {
        if let Some(limit) = self.by_region.borrow_mut().get_mut(&region).filter(|limit| start < limit.expires_at) {
            limit.next_write = start + Duration::from_secs_f64(bytes as f64 / limit.rate as f64).min(CHARGE_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_regions_share_the_rate() {
        let limits = FollowerLimits::default();
        limits.request(Some(600));
        limits.record_writers([1, 2, 1].map(RegionId).into_iter());
        for expected in [300, 600] {
            limits.request(Some(600));
            assert_eq!(limits.requested(), Some(expected));
        }
    }

    #[test]
    fn an_expired_limit_ends_after_its_waiting_writes() {
        let (limits, region, at) = (FollowerLimits::default(), RegionId(1), |millis: u64| Instant(millis * 1_000_000));
        limits.record(region, 0, at(0));
        [1900, 2400].into_iter().for_each(|start| limits.charge(region, at(start), 8 << 20));
        for (now, expected) in [(2100, Some(at(2400))), (2400, None)] {
            limits.remove_expired(at(now));
            assert_eq!(limits.next_write(region), expected);
        }
    }
}
