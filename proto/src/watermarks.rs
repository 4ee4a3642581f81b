//! The highest values that a store has seen of PD's counters. They outlive PD's data, so a recovered PD can resume
//! above everything that its predecessor issued.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The margin for ids that were allocated after the watermark was taken; the same as pd-recover's.
const ID_MARGIN: u64 = 100_000_000;
/// The same margin for keyspace ids, of which there are only 2^24.
const KEYSPACE_ID_MARGIN: u64 = 1000;
/// The year 2248. PD stores times in nanoseconds, which must fit in 64 bits.
const MILLIS_MAX: u64 = 1 << 43;

/// Upper bounds of what PD has issued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Watermarks {
    /// Increases with each recovery of PD; 0 before the first.
    pub incarnation: u64,
    /// The bound of store, region and peer ids.
    pub id: u64,
    /// The bound of keyspace ids.
    pub keyspace_id: u64,
    /// The bound of the physical part of timestamps; 0 if it is unknown.
    pub timestamp_ms: u64,
    /// The time, as the observer knew it, when it first saw `timestamp_ms`.
    pub observed_at_ms: u64,
    /// Whether a vote among the cluster's clocks gave that time. Release 0.4.0 took its own clock.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_time_voted: bool,
    /// The cluster's txn safe point.
    pub txn_safe_point: u64,
    /// The version of the newest authorization policy that the observer has put into force.
    #[serde(skip_serializing_if = "is_zero")]
    pub policy_version: u64,
    /// The checksum of that policy, which tells it from another of its version.
    #[serde(skip_serializing_if = "is_zero")]
    pub policy_checksum: u64,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}

impl Watermarks {
    /// Metadata of `PutStore` and `StoreHeartbeat`: a JSON array of the watermarks and the sender's wall clock.
    pub const METADATA: &str = "basalt-watermarks";
    /// The key of the incarnation, below the cluster's root.
    pub const INCARNATION_KEY: &str = "basalt/recovery/incarnation";
    /// The key of a time that timestamps are about to jump to, below the cluster's root.
    pub const ANNOUNCED_KEY: &str = "basalt/recovery/announced_timestamp";
    /// The pause between two polls by a store.
    pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
    /// A store saves its watermarks when the timestamp has advanced this far, and PD announces a longer jump.
    pub const TIMESTAMP_STEP_MS: u64 = 20_000;
    /// Covers two of those steps, one unsaved and one unannounced, and the skew between clocks.
    pub const TIMESTAMP_MARGIN_MS: u64 = 60_000;

    /// Returns the maximum of each value.
    pub fn join(self, other: Watermarks) -> Watermarks {
        let later = if other.timestamp_ms > self.timestamp_ms { other } else { self };
        let policy = if other.policy_version > self.policy_version { other } else { self };
        Watermarks {
            incarnation: self.incarnation.max(other.incarnation),
            id: self.id.max(other.id),
            keyspace_id: self.keyspace_id.max(other.keyspace_id),
            txn_safe_point: self.txn_safe_point.max(other.txn_safe_point),
            policy_version: policy.policy_version,
            policy_checksum: policy.policy_checksum,
            ..later
        }
    }

    /// Advances the timestamp by the time since it was observed, in which PD may have kept issuing timestamps. A
    /// time of observation that one clock gave could be years early, and is not used.
    pub fn aged(self, now_ms: u64) -> Watermarks {
        if self.timestamp_ms == 0 || !self.is_time_voted || now_ms < self.observed_at_ms {
            return self;
        }
        let timestamp_ms = self.timestamp_ms.saturating_add(now_ms - self.observed_at_ms);
        Watermarks { timestamp_ms, observed_at_ms: now_ms, ..self }
    }

    /// Raises the timestamp to the wall clock, which PD's timestamps follow unless they are ahead.
    pub fn at_least(self, now_ms: u64) -> Watermarks {
        self.join(Watermarks { timestamp_ms: now_ms, observed_at_ms: now_ms, ..Watermarks::default() })
    }

    /// Adds the margins for what PD may have issued unobserved.
    pub fn with_margins(self) -> Watermarks {
        Watermarks {
            id: self.id.saturating_add(ID_MARGIN),
            keyspace_id: self.keyspace_id.saturating_add(KEYSPACE_ID_MARGIN),
            timestamp_ms: self.timestamp_ms.saturating_add(Self::TIMESTAMP_MARGIN_MS),
            ..self
        }
    }

    /// Returns whether PD can continue from these values without overflowing a counter.
    pub fn is_in_range(&self) -> bool {
        self.id.max(self.keyspace_id).max(self.policy_version) <= 1 << 53
            && self.timestamp_ms.max(self.incarnation) < MILLIS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(timestamp_ms: u64, observed_at_ms: u64) -> Watermarks {
        Watermarks { timestamp_ms, observed_at_ms, is_time_voted: true, ..Watermarks::default() }
    }

    #[test]
    fn a_timestamp_keeps_its_lead_over_the_clock() {
        // An idle PD does not renew its bound, but its clock runs on.
        let marks = seen(9000, 1000).join(seen(9000, 3000));
        for (now_ms, expected) in [(500, 9000), (1000, 9000), (4000, 12_000)] {
            assert_eq!(marks.aged(now_ms).timestamp_ms, expected, "at {now_ms}");
        }
        assert_eq!(marks.aged(2000).aged(4000), marks.aged(4000));
        assert_eq!(seen(0, 0).aged(4000), seen(0, 0), "an unknown timestamp stays unknown");
        assert_eq!(Watermarks { is_time_voted: false, ..marks }.aged(4000).timestamp_ms, 9000);
    }
}
