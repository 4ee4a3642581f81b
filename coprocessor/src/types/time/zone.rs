//! Time zones. Instants and local times are microseconds since 0000-01-01 00:00:00.

use base::UnixTime;
use jiff::Timestamp;

use super::{MICROS_PER_DAY, MICROS_PER_HOUR, MICROS_PER_SECOND};
use crate::{Error, Result};

/// The instant 1970-01-01 00:00:00 UTC.
pub(crate) const UNIX_EPOCH: i64 = 719_528 * MICROS_PER_DAY;

/// A session's time zone.
#[derive(Clone, Debug)]
pub struct TimeZone(Rules);

#[derive(Clone, Debug)]
enum Rules {
    /// Microseconds east of UTC.
    Fixed(i64),
    Named(jiff::tz::TimeZone),
}

impl TimeZone {
    /// Returns UTC.
    pub fn utc() -> TimeZone {
        TimeZone(Rules::Fixed(0))
    }

    /// Returns the bundled zone with an IANA name, or without a name a fixed offset east of UTC.
    ///
    /// # Errors
    /// A plan error for an unknown name, or for an offset of a day or more.
    pub fn from_request(name: &str, offset_seconds: i64) -> Result<TimeZone> {
        let zone = match name {
            "" if offset_seconds.unsigned_abs() < 86_400 => {
                return Ok(TimeZone(Rules::Fixed(offset_seconds * MICROS_PER_SECOND)));
            }
            "" => return Err(Error::plan(format!("the time zone offset of {offset_seconds} s is out of range"))),
            _ => jiff::tz::TimeZone::get(name).map_err(|_| Error::plan(format!("unknown time zone {name:?}")))?,
        };
        Ok(TimeZone::with_rules(zone))
    }

    /// Returns the zone in a file of a time zone database (RFC 8536), or `None` if it is malformed.
    pub fn from_tzif(name: &str, file: &[u8]) -> Option<TimeZone> {
        jiff::tz::TimeZone::tzif(name, file).ok().map(TimeZone::with_rules)
    }

    fn with_rules(zone: jiff::tz::TimeZone) -> TimeZone {
        let offset = zone.to_offset(Timestamp::MIN);
        let is_fixed = zone.to_offset(Timestamp::MAX) == offset && zone.preceding(Timestamp::MAX).next().is_none();
        TimeZone(if is_fixed {
            Rules::Fixed(i64::from(offset.seconds()) * MICROS_PER_SECOND)
        } else {
            Rules::Named(zone)
        })
    }

    /// Returns the seconds east of UTC at `time`.
    pub fn offset_seconds(&self, time: UnixTime) -> i64 {
        self.offset_at(UNIX_EPOCH + (time.0 / 1000) as i64) / MICROS_PER_SECOND
    }

    #[inline]
    pub(super) fn is_utc(&self) -> bool {
        matches!(self.0, Rules::Fixed(0))
    }

    /// Returns the local time of an instant.
    pub(crate) fn to_local(&self, instant: i64) -> i64 {
        instant + self.offset_at(instant)
    }

    /// Returns the local time of a Unix time, rounded down to microseconds.
    pub(super) fn unix_to_local(&self, time: UnixTime) -> i64 {
        self.to_local(UNIX_EPOCH + (time.0 / 1000) as i64)
    }

    /// Returns the instant of a local time, or `None` if the zone skips it. For a repeated time it agrees with TiDB:
    /// the first instant west of Greenwich, and the second east of it.
    pub(super) fn to_instant(&self, local: i64) -> Option<i64> {
        let instant = self.estimate_instant(local);
        (self.to_local(instant) == local).then_some(instant)
    }

    /// Returns the instant at which the offset changes, if that is within four hours of a local time.
    pub(super) fn change_near(&self, local: i64) -> Option<i64> {
        const DISTANCE_MAX: i64 = 4 * MICROS_PER_HOUR;
        let Rules::Named(zone) = &self.0 else { return None };
        let instant = self.estimate_instant(local);
        // The search starts after a whole second.
        let before = Timestamp::from_second((instant - DISTANCE_MAX - UNIX_EPOCH - 1).div_euclid(MICROS_PER_SECOND));
        let change = UNIX_EPOCH + zone.following(before.ok()?).next()?.timestamp().as_microsecond();
        (change <= instant + DISTANCE_MAX).then_some(change)
    }

    /// Is exact unless the zone skips the local time.
    fn estimate_instant(&self, local: i64) -> i64 {
        local - self.offset_at(local - self.offset_at(local))
    }

    fn offset_at(&self, instant: i64) -> i64 {
        match &self.0 {
            Rules::Fixed(offset) => *offset,
            Rules::Named(zone) => {
                let seconds = (instant - UNIX_EPOCH).div_euclid(MICROS_PER_SECOND);
                let timestamp = Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
                i64::from(zone.to_offset(timestamp).seconds()) * MICROS_PER_SECOND
            }
        }
    }
}
