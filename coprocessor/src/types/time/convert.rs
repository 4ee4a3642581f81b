//! Validation, rounding and conversions of a [`Time`].

use std::ops::Range;

use base::UnixTime;

use super::zone::UNIX_EPOCH;
use super::{
    Duration, FSP_MAX, MICROS_PER_DAY, MICROS_PER_SECOND, Time, TimeFields, TimeKind, TimeZone, calendar, coefficient,
    incorrect, resolution_micros,
};
use crate::types::Decimal;
use crate::{EvalContext, Flags, Result};

/// The instants that a TIMESTAMP can hold.
const TIMESTAMPS: Range<i64> = UNIX_EPOCH + MICROS_PER_SECOND..UNIX_EPOCH + (1 << 31) * MICROS_PER_SECOND;

impl Time {
    /// Returns the DATETIME at which the request arrived, rounded to `fsp` digits.
    pub fn now(cx: &EvalContext, fsp: u8) -> Result<Time> {
        let resolution_nanos = u64::from(resolution_micros(fsp)) * 1000;
        let rounded = cx.now.0.saturating_add(resolution_nanos / 2) / resolution_nanos * resolution_nanos;
        Time::zero(TimeKind::DateTime, fsp).with_micros(cx.time_zone.unix_to_local(UnixTime(rounded)))
    }

    /// Returns the time if it is valid for its kind. The flags say whether the month and the day may be zero.
    pub fn check(self, cx: &EvalContext) -> Result<Time> {
        if self.kind() != TimeKind::Timestamp {
            return self.check_fields(cx.flags.has(Flags::IGNORE_ZERO_IN_DATE));
        }
        if !self.is_zero() && !TIMESTAMPS.contains(&self.to_instant(&cx.time_zone)?) {
            return Err(self.fields().invalid());
        }
        Ok(self)
    }

    pub(super) fn check_fields(self, allow_zero_in_date: bool) -> Result<Time> {
        let TimeFields { year, month, day, hour, minute, second, .. } = self.fields();
        if !allow_zero_in_date && self.has_zero_in_date() && !self.midnight().is_zero() {
            return Err(incorrect("datetime", self.with_kind(TimeKind::Date)));
        }
        if (year, month, day, hour, minute, second) > (9999, 12, 31, 23, 59, 59) {
            return Err(self.fields().invalid());
        }
        if month > 12 || day > calendar::days_in_month(year, month) {
            return Err(incorrect("datetime", format_args!("{year}-{month}-{day}")));
        }
        match [(hour, 24), (minute, 60), (second, 60)].into_iter().find(|(field, limit)| field >= limit) {
            Some((field, _)) => Err(incorrect("time", field)),
            None => Ok(self),
        }
    }

    /// Changes the kind, and checks the time if the kind is another.
    pub fn convert(self, cx: &EvalContext, kind: TimeKind) -> Result<Time> {
        if self.kind() == kind { Ok(self) } else { self.with_kind(kind).check(cx) }
    }

    /// Rounds half up to `fsp` digits. A DATE and the zero time are unchanged.
    ///
    /// # Errors
    /// If the time rounds up to the day after an invalid date.
    pub fn round(self, zone: &TimeZone, fsp: u8) -> Result<Time> {
        if self.kind() == TimeKind::Date || self.is_zero() || self.fsp() == fsp {
            return Ok(self);
        }
        let (fields, resolution) = (self.fields(), resolution_micros(fsp));
        let micro = (fields.micro + resolution / 2) / resolution * resolution;
        if let Some(time) = Time::new(TimeFields { micro, ..fields }, self.kind(), fsp) {
            return Ok(time);
        }
        self.with_fsp(fsp).next_second(zone).or_else(|_| {
            let TimeFields { year, month, day, .. } = fields;
            let clock = TimeFields { micro, ..fields }.clock_micros();
            TimeFields::from_micros(clock)
                .filter(|_| clock < MICROS_PER_DAY)
                .and_then(|clock| Time::new(TimeFields { year, month, day, ..clock }, self.kind(), fsp))
                .ok_or_else(|| incorrect("time", self))
        })
    }

    /// Returns the time of day.
    pub fn to_duration(self) -> Duration {
        Duration::from_micros(self.fields().clock_micros(), if self.is_zero() { 0 } else { self.fsp() })
    }

    /// Returns the number YYYYMMDD or YYYYMMDDhhmmss, without the fraction.
    pub fn to_integer(self) -> i64 {
        let TimeFields { year, month, day, hour, minute, second, .. } = self.fields();
        let date = i64::from(year * 10_000 + month * 100 + day);
        match self.kind() {
            TimeKind::Date => date,
            _ => date * 1_000_000 + i64::from(hour * 10_000 + minute * 100 + second),
        }
    }

    /// Returns the number YYYYMMDD or YYYYMMDDhhmmss.ffffff.
    pub fn to_decimal(self) -> Decimal {
        let fsp = if self.is_zero() { 0 } else { self.fsp() };
        Decimal::new(coefficient(self.to_integer(), self.fields().micro, fsp), fsp)
    }

    /// Returns the time of this kind and fsp that is `micros` after 0000-01-01.
    pub(crate) fn with_micros(self, micros: i64) -> Result<Time> {
        TimeFields::from_micros(micros)
            .and_then(|fields| Time::new(fields, self.kind(), self.fsp()))
            .ok_or_else(|| incorrect("datetime", self.with_fsp(FSP_MAX)))
    }

    /// Returns the start of the next second, which a change of the zone's offset can move.
    pub(super) fn next_second(self, zone: &TimeZone) -> Result<Time> {
        let instant = self.to_instant(zone)? - i64::from(self.fields().micro);
        self.with_micros(zone.to_local(instant + MICROS_PER_SECOND))
    }

    /// Converts a local time between zones. The zero time is unchanged.
    pub(super) fn change_zone(self, source: &TimeZone, target: &TimeZone) -> Result<Time> {
        if self.is_zero() { Ok(self) } else { self.with_micros(target.to_local(self.to_instant(source)?)) }
    }

    /// Returns the instant at which the zone's offset changes, if the time is close to one. As in TiDB, a day that the
    /// month lacks counts into the neighbouring month.
    pub(crate) fn nearest_zone_change(self, zone: &TimeZone) -> Option<i64> {
        zone.change_near(self.fields().days() * MICROS_PER_DAY + self.fields().clock_micros())
    }

    /// Returns the microseconds since 0000-01-01 UTC, or an error if the calendar or the zone has no such time.
    pub(crate) fn to_instant(self, zone: &TimeZone) -> Result<i64> {
        zone.to_instant(self.fields().to_micros()?).ok_or_else(|| self.fields().invalid())
    }
}
