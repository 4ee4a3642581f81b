//! Timestamps as users read and write them.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use base::TimeStamp;

/// Dates without separators, and Unix times up to microseconds. As timestamps they would lie before 1983. Smaller numbers
/// are a common way to say "from the beginning".
const AMBIGUOUS: Range<u64> = 10_u64.pow(7)..10_u64.pow(17);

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
        let text = text.trim();
        // A moment as it is shown. Its time is cut to milliseconds, so the timestamp counts.
        let timestamp = text.strip_suffix(')').and_then(|text| text.rsplit_once('(')?.1.parse().ok());
        if let Some(moment) = timestamp.map(Moment).filter(|moment| moment.to_string() == text) {
            return Ok(moment);
        }
        match text.parse() {
            Ok(number) if AMBIGUOUS.contains(&number) => Err(
                "a timestamp of PD has 18 digits; write Unix seconds like @1896082200, or a time like 2030-01-31T09:30:00Z",
            ),
            Ok(ts) => Ok(Moment(ts)),
            Err(_) => parse_time(text).map(Moment).ok_or(
                "give a timestamp of PD, or a time with its offset, like 2030-01-31T09:30:00Z or '2030-01-31 10:30+01'",
            ),
        }
    }
}

fn parse_time(text: &str) -> Option<u64> {
    let text = text.to_uppercase();
    // Go prints the name of the zone after the offset.
    let has_offset = |(time, zone): &(&str, &str)| {
        zone.chars().all(char::is_alphabetic)
            && time.rsplit_once(' ').is_some_and(|(_, last)| last.starts_with(['+', '-']))
    };
    let text = text.rsplit_once(' ').filter(has_offset).map_or(&text[..], |(time, _)| time);
    let time = match (text.strip_prefix('@'), text.rsplit_once(' ')) {
        (Some(seconds), _) => jiff::Timestamp::from_second(seconds.parse().ok()?),
        (_, Some((time, "UTC" | "GMT" | "Z"))) => format!("{time}Z").parse(),
        (_, Some((time, offset))) if offset.starts_with(['+', '-']) => format!("{time}{offset}").parse(),
        _ => text.parse(),
    };
    u64::try_from(time.ok()?.as_millisecond()).ok()?.checked_mul(TimeStamp::from_millis(1).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_offset() {
        for text in [
            "2030-01-31T09:30:00Z",
            "2030-01-31 10:30+01",
            "2030-01-31 09:30:00 UTC",
            "2030-01-31 09:30:00 +0000 UTC",
            "2030-01-31 17:30:00.000 +0800",
            "2030-01-31 04:30:00 -05:00",
            "2030-01-31 09:30 utc",
            "2030-01-31 10:30:00 +0100 CET",
            "@1896082200",
            "497046572236800000\n",
        ] {
            assert_eq!(text.parse(), Ok(Moment(1_896_082_200_000 << 18)), "{text}");
        }
        let numbers = ["20300131", "1896082200", "1896082200000", "20300131093000", "@1896082200000"];
        for text in ["2030-01-31 10:30", "2030-01-31 10:30 CST", "1969-01-01T00:00Z", "9000-01-01T00:00Z", ""]
            .into_iter()
            .chain(numbers)
        {
            assert!(text.parse::<Moment>().is_err(), "{text}");
        }
        assert_eq!(Moment(60_000 << 18).to_string(), "1970-01-01T00:01:00.000Z (15728640000)");
    }

    #[test]
    fn a_shown_moment_can_be_pasted_unless_its_parts_disagree() {
        let moment = Moment((1_896_082_200_000 << 18) + 7);
        assert_eq!(moment.to_string().parse(), Ok(moment));
        assert!(moment.to_string().replace("09:30", "09:29").parse::<Moment>().is_err());
    }
}
