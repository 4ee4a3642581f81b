//! Timestamps of transactions.

use std::fmt;

/// The width of a timestamp's logical part.
pub const LOGICAL_BITS: u32 = 18;

/// A TSO timestamp: the physical time in Unix milliseconds, shifted left by 18 bits, plus a logical counter.
///
/// 0 means "none". In a read, [`TimeStamp::MAX`] means "latest".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimeStamp(pub u64);

impl TimeStamp {
    /// No timestamp.
    pub const ZERO: TimeStamp = TimeStamp(0);
    /// Above every timestamp that PD allocates.
    pub const MAX: TimeStamp = TimeStamp(u64::MAX);

    /// Returns the timestamp with this physical time and logical part 0.
    pub const fn from_millis(millis: u64) -> TimeStamp {
        TimeStamp(millis << LOGICAL_BITS)
    }

    /// Returns the physical time in Unix milliseconds.
    pub const fn millis(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    /// Returns the next timestamp, saturating at the maximum.
    pub const fn next(self) -> TimeStamp {
        TimeStamp(self.0.saturating_add(1))
    }

    /// Returns the previous timestamp, saturating at 0.
    pub const fn prev(self) -> TimeStamp {
        TimeStamp(self.0.saturating_sub(1))
    }

    /// Returns whether this is [`TimeStamp::ZERO`].
    pub const fn is_zero(self) -> bool {
        self.0 == 0
    }

    /// Returns whether this is [`TimeStamp::MAX`].
    pub const fn is_max(self) -> bool {
        self.0 == u64::MAX
    }
}

impl From<u64> for TimeStamp {
    fn from(ts: u64) -> TimeStamp {
        TimeStamp(ts)
    }
}

impl fmt::Display for TimeStamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_time_is_above_18_logical_bits() {
        let ts = TimeStamp(445_644_800_000_000_005);
        assert_eq!(ts.millis(), 1_700_000_000_000);
        assert_eq!(TimeStamp::from_millis(1_700_000_000_000).0 + 5, ts.0);
    }

    #[test]
    fn next_and_prev_saturate() {
        assert_eq!((TimeStamp::MAX.next(), TimeStamp::ZERO.prev()), (TimeStamp::MAX, TimeStamp::ZERO));
        assert_eq!((TimeStamp(5).next(), TimeStamp(5).prev()), (TimeStamp(6), TimeStamp(4)));
    }
}
