//! The representation of DATE, DATETIME and TIMESTAMP values.

use std::cmp::Ordering;
use std::fmt;

use super::{
    FSP_MAX, MICROS_PER_DAY, MICROS_PER_HOUR, MICROS_PER_MINUTE, MICROS_PER_SECOND, TimeZone, calendar, incorrect,
    write_fraction,
};
use crate::{Error, Result};

/// The bits that hold the kind and the fsp.
const TAG_MASK: u64 = 0b1111;
const DATE_TAG: u64 = 0b1110;
/// The bits from the day to the second, which TiDB's stored (packed) form has in the same place.
const DAY_TO_SECOND_MASK: u64 = (1 << 46) - (1 << 24);
const CLOCK_MASK: u64 = (1 << 41) - (1 << 4);
const YEAR_LIMIT: u32 = 1 << 14;

/// The SQL type of a [`Time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeKind {
    /// A date.
    Date,
    /// A date and a time of day.
    DateTime,
    /// A date and a time of day that are stored in UTC.
    Timestamp,
}

impl TimeKind {
    #[inline]
    fn tag(self, fsp: u8) -> u64 {
        match self {
            TimeKind::Date => DATE_TAG,
            _ => u64::from(fsp.min(FSP_MAX)) << 1 | u64::from(self == TimeKind::Timestamp),
        }
    }
}

/// The fields of a [`Time`], which need not form a valid date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it all")]
pub struct TimeFields {
    pub year: u32,
    pub month: u32,
    pub day: u32,
    pub hour: u32,
    pub minute: u32,
    pub second: u32,
    pub micro: u32,
}

impl TimeFields {
    /// Returns the fields of the microseconds since 0000-01-01, or `None` before that day.
    pub(crate) fn from_micros(micros: i64) -> Option<TimeFields> {
        let (year, month, day) = calendar::date_from_days(micros.div_euclid(MICROS_PER_DAY));
        let clock = micros.rem_euclid(MICROS_PER_DAY);
        Some(TimeFields {
            year: year.try_into().ok()?,
            month,
            day,
            hour: (clock / MICROS_PER_HOUR) as u32,
            minute: (clock / MICROS_PER_MINUTE % 60) as u32,
            second: (clock / MICROS_PER_SECOND % 60) as u32,
            micro: (clock % MICROS_PER_SECOND) as u32,
        })
    }

    /// Returns the microseconds since 0000-01-01, or an error if the calendar has no such time.
    pub(crate) fn to_micros(self) -> Result<i64> {
        let has_date =
            (1..=12).contains(&self.month) && (1..=calendar::days_in_month(self.year, self.month)).contains(&self.day);
        if !has_date || self.hour > 23 || self.minute > 59 || self.second > 59 {
            return Err(self.invalid());
        }
        Ok(self.days() * MICROS_PER_DAY + self.clock_micros())
    }

    /// Returns the days since 0000-01-01.
    pub(crate) fn days(self) -> i64 {
        calendar::days_from_date(self.year, self.month, self.day)
    }

    /// Returns the microseconds since midnight.
    pub(crate) fn clock_micros(self) -> i64 {
        i64::from((self.hour * 60 + self.minute) * 60 + self.second) * MICROS_PER_SECOND + i64::from(self.micro)
    }

    /// Returns TiDB's error for fields that are not a time.
    #[cold]
    pub(super) fn invalid(self) -> Error {
        let TimeFields { year, month, day, hour, minute, second, micro } = self;
        incorrect("time", format_args!("{{{year} {month} {day} {hour} {minute} {second} {micro}}}"))
    }
}

/// A DATE, DATETIME or TIMESTAMP. Comparisons ignore the kind and the fsp.
///
/// The bits are those of a chunk: `year << 50 | month << 46 | day << 41 | hour << 36 | minute << 30 | second << 24 |
/// micro << 4 | tag`. The tag is 14 for a DATE, and otherwise twice the fsp, plus 1 for a TIMESTAMP.
#[derive(Clone, Copy, Debug)]
pub struct Time(u64);

impl Time {
    /// Returns `0000-00-00 00:00:00`.
    pub fn zero(kind: TimeKind, fsp: u8) -> Time {
        Time(kind.tag(fsp))
    }

    /// Returns a time with any fields that fit into their bits. [`Time::check`] tells whether it is valid.
    pub fn new(fields: TimeFields, kind: TimeKind, fsp: u8) -> Option<Time> {
        let TimeFields { year, month, day, hour, minute, second, micro } = fields;
        let fits = year < YEAR_LIMIT && month < 16 && (day | hour) < 32 && (minute | second) < 64 && micro < 1_000_000;
        let shifted = [(year, 50), (month, 46), (day, 41), (hour, 36), (minute, 30), (second, 24), (micro, 4)];
        fits.then(|| Time(shifted.iter().fold(kind.tag(fsp), |bits, (field, shift)| bits | u64::from(*field) << shift)))
    }

    /// Unpacks a stored time. A TIMESTAMP is converted from UTC to `zone`.
    #[inline]
    pub fn from_packed(packed: u64, kind: TimeKind, fsp: u8, zone: &TimeZone) -> Result<Time> {
        let (year, month, micro) = ((packed >> 46) / 13, (packed >> 46) % 13, packed & 0xff_ffff);
        if year >= YEAR_LIMIT.into() || micro >= 1_000_000 {
            return Err(malformed(packed));
        }
        let time = Time(year << 50 | month << 46 | packed & DAY_TO_SECOND_MASK | micro << 4 | kind.tag(fsp));
        if kind == TimeKind::Timestamp && !zone.is_utc() { time.change_zone(&TimeZone::utc(), zone) } else { Ok(time) }
    }

    /// Packs the time. A TIMESTAMP is converted from `zone` to UTC.
    #[inline]
    pub fn to_packed(self, zone: &TimeZone) -> Result<u64> {
        let is_local = self.kind() == TimeKind::Timestamp && !zone.is_utc();
        let time = if is_local { self.change_zone(zone, &TimeZone::utc())? } else { self };
        let TimeFields { year, month, micro, .. } = time.fields();
        Ok(u64::from(year * 13 + month) << 46 | time.0 & DAY_TO_SECOND_MASK | u64::from(micro))
    }

    /// Reads the bits of a chunk or of a JSON value.
    pub fn from_bits(bits: u64) -> Result<Time> {
        let TimeFields { month, micro, .. } = Time(bits).fields();
        if month > 12 || micro >= 1_000_000 || bits & TAG_MASK > DATE_TAG {
            return Err(malformed(bits));
        }
        Ok(Time(bits))
    }

    /// Returns the bits of a chunk.
    #[inline]
    pub fn to_bits(self) -> u64 {
        self.0
    }

    /// Returns bits that are equal exactly for equal times.
    #[inline]
    pub fn group_key(self) -> u64 {
        self.0 & !TAG_MASK
    }

    /// Returns the fields.
    #[inline]
    pub fn fields(self) -> TimeFields {
        let field = |shift: u32, width: u32| (self.0 >> shift) as u32 & ((1 << width) - 1);
        TimeFields {
            year: field(50, 14),
            month: field(46, 4),
            day: field(41, 5),
            hour: field(36, 5),
            minute: field(30, 6),
            second: field(24, 6),
            micro: field(4, 20),
        }
    }

    /// Returns the SQL type.
    #[inline]
    pub fn kind(self) -> TimeKind {
        match self.0 & TAG_MASK {
            DATE_TAG => TimeKind::Date,
            tag if tag & 1 == 1 => TimeKind::Timestamp,
            _ => TimeKind::DateTime,
        }
    }

    /// Returns the digits of fractional seconds, which are 0 for a DATE.
    #[inline]
    pub fn fsp(self) -> u8 {
        if self.kind() == TimeKind::Date { 0 } else { (self.0 & TAG_MASK) as u8 >> 1 }
    }

    /// Changes the fsp without rounding.
    #[inline]
    pub fn with_fsp(self, fsp: u8) -> Time {
        Time(self.group_key() | self.kind().tag(fsp))
    }

    /// Changes the kind and nothing else: a DATE keeps the time of day, which comparisons see.
    #[inline]
    pub fn with_kind(self, kind: TimeKind) -> Time {
        Time(self.group_key() | kind.tag(self.fsp()))
    }

    /// Returns the midnight at which the day starts.
    #[inline]
    pub fn midnight(self) -> Time {
        Time(self.0 & !CLOCK_MASK)
    }

    /// Returns whether all fields are zero.
    #[inline]
    pub fn is_zero(self) -> bool {
        self.group_key() == 0
    }

    /// Returns whether the month or the day is zero.
    #[inline]
    pub fn has_zero_in_date(self) -> bool {
        self.fields().month == 0 || self.fields().day == 0
    }
}

#[cold]
fn malformed(bits: u64) -> Error {
    Error::corrupt(format_args!("{bits:#x} is not a time"))
}

impl PartialEq for Time {
    #[inline]
    fn eq(&self, other: &Time) -> bool {
        self.group_key() == other.group_key()
    }
}

impl Eq for Time {}

impl PartialOrd for Time {
    #[inline]
    fn partial_cmp(&self, other: &Time) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Time {
    #[inline]
    fn cmp(&self, other: &Time) -> Ordering {
        self.group_key().cmp(&other.group_key())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TimeFields { year, month, day, hour, minute, second, micro } = self.fields();
        write!(f, "{year:04}-{month:02}-{day:02}")?;
        if self.kind() != TimeKind::Date {
            write!(f, " {hour:02}:{minute:02}:{second:02}")?;
        }
        write_fraction(f, micro, self.fsp())
    }
}
