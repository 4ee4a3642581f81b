//! The TIME type.

use std::cmp::Ordering;
use std::fmt;

use super::{
    FSP_MAX, MICROS_PER_DAY, MICROS_PER_HOUR, MICROS_PER_MINUTE, MICROS_PER_SECOND, Time, TimeKind, coefficient,
    resolution_micros, write_fraction,
};
use crate::types::Decimal;
use crate::{Error, EvalContext, Result};

/// The largest magnitude of a value: 100 times TIME's range. TiDB's date arithmetic can exceed that range, and TiDB
/// pushes such results down as constants.
const NANOS_MAX: u64 = 100 * 1000 * Duration::MICROS_MAX as u64;

/// A TIME. Comparisons ignore the fsp.
#[derive(Clone, Copy, Debug)]
pub struct Duration {
    nanos: i64,
    fsp: u8,
}

impl Duration {
    /// `00:00:00`.
    pub const ZERO: Duration = Duration { nanos: 0, fsp: 0 };
    /// The end of TIME's range, 838:59:59.
    pub const MICROS_MAX: i64 = 839 * MICROS_PER_HOUR - MICROS_PER_SECOND;

    /// Returns a duration.
    ///
    /// # Errors
    /// [`Error::corrupt`] beyond 100 times TIME's range.
    #[inline]
    pub fn new(nanos: i64, fsp: u8) -> Result<Duration> {
        if nanos.unsigned_abs() > NANOS_MAX {
            return Err(Error::corrupt(format_args!("{nanos} ns is out of range for a TIME")));
        }
        Ok(Duration { nanos, fsp: fsp.min(FSP_MAX) })
    }

    /// `micros` must be in TIME's range.
    pub(super) fn from_micros(micros: i64, fsp: u8) -> Duration {
        Duration { nanos: micros * 1000, fsp: fsp.min(FSP_MAX) }
    }

    /// Returns the signed length.
    #[inline]
    pub fn nanos(self) -> i64 {
        self.nanos
    }

    /// Returns the digits of fractional seconds.
    #[inline]
    pub fn fsp(self) -> u8 {
        self.fsp
    }

    /// Changes the fsp without rounding.
    #[inline]
    pub fn with_fsp(self, fsp: u8) -> Duration {
        Duration { fsp: fsp.min(FSP_MAX), ..self }
    }

    /// Returns the hours of the absolute value.
    pub fn hour(self) -> i64 {
        self.abs_micros() / MICROS_PER_HOUR
    }

    /// Returns the minute of the absolute value.
    pub fn minute(self) -> i64 {
        self.abs_micros() / MICROS_PER_MINUTE % 60
    }

    /// Returns the second of the absolute value.
    pub fn second(self) -> i64 {
        self.abs_micros() / MICROS_PER_SECOND % 60
    }

    /// Returns the microsecond of the absolute value.
    pub fn micro(self) -> u32 {
        (self.abs_micros() % MICROS_PER_SECOND) as u32
    }

    fn abs_micros(self) -> i64 {
        self.nanos.abs() / 1000
    }

    /// Rounds to `fsp` digits. As in TiDB, a tie goes toward positive infinity.
    pub fn round(self, fsp: u8) -> Duration {
        if fsp == self.fsp {
            return self;
        }
        let resolution = i64::from(resolution_micros(fsp)) * 1000;
        Duration { nanos: (self.nanos + resolution / 2).div_euclid(resolution) * resolution, ..self.with_fsp(fsp) }
    }

    /// Returns the number hhmmss, without the fraction.
    pub fn to_integer(self) -> i64 {
        self.nanos.signum() * (self.hour() * 10_000 + self.minute() * 100 + self.second())
    }

    /// Returns the number hhmmss.ffffff.
    pub fn to_decimal(self) -> Decimal {
        let magnitude = coefficient(self.to_integer().abs(), self.micro(), self.fsp);
        Decimal::new(magnitude * i128::from(self.nanos.signum()), self.fsp)
    }

    /// Returns the DATETIME that is this long after the start of the request's day.
    pub fn to_time(self, cx: &EvalContext) -> Result<Time> {
        let midnight = cx.time_zone.unix_to_local(cx.now) / MICROS_PER_DAY * MICROS_PER_DAY;
        Time::zero(TimeKind::DateTime, self.fsp).with_micros(midnight + self.nanos / 1000)
    }
}

impl PartialEq for Duration {
    #[inline]
    fn eq(&self, other: &Duration) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Duration {}

impl PartialOrd for Duration {
    #[inline]
    fn partial_cmp(&self, other: &Duration) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Duration {
    #[inline]
    fn cmp(&self, other: &Duration) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.nanos < 0 { "-" } else { "" };
        write!(f, "{sign}{:02}:{:02}:{:02}", self.hour(), self.minute(), self.second())?;
        write_fraction(f, self.micro(), self.fsp)
    }
}
