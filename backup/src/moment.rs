//! Timestamps as users read and write them.

use std::fmt;
use std::str::FromStr;

use base::TimeStamp;

/// A timestamp. It is shown with its time in UTC, and parsed from a number or from a time with an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment(pub u64);

impl fmt::Display for Moment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = jiff::Timestamp::from_millisecond(TimeStamp(self.0).millis() as i64).unwrap_or_default();
        write!(out, "{time:.3} ({})", self.0)
    }
}

impl FromStr for Moment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Moment, Self::Err> {
        let of_time = || {
            u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond())
                .ok()?
                .checked_mul(TimeStamp::from_millis(1).0)
        };
        let ts = text.parse().ok().or_else(of_time);
        ts.map(Moment).ok_or(
            "give a timestamp of PD, or a time with its offset, like 2030-01-31T09:30:00Z or '2030-01-31 10:30+01'",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_offset() {
        for text in ["1970-01-01T00:01:00Z", "1970-01-01 01:01+01", "15728640000"] {
            assert_eq!(text.parse(), Ok(Moment(60_000 << 18)));
        }
        for text in ["2030-01-31 10:30", "1969-01-01T00:00Z", "9000-01-01T00:00Z", ""] {
            assert!(text.parse::<Moment>().is_err(), "{text}");
        }
        assert_eq!(Moment(60_000 << 18).to_string(), "1970-01-01T00:01:00.000Z (15728640000)");
    }
}
