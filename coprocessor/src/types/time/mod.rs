//! Dates, times and durations.
#![allow(unused, missing_docs, clippy::all)]
use super::Decimal;
use crate::{EvalContext, Result};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeKind {
    Date,
    DateTime,
    Timestamp,
}

#[derive(Clone, Debug)]
pub struct TimeZone(());
impl TimeZone {
    pub fn utc() -> TimeZone {
        TimeZone(())
    }
    /// A non-empty `name` wins over the offset. An unknown zone is a plan error.
    pub fn from_request(name: &str, offset_seconds: i64) -> Result<TimeZone> {
        Ok(TimeZone(()))
    }
}

/// A DATE, DATETIME or TIMESTAMP in the bit fields of a chunk. Comparisons ignore the kind and the fsp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(u64);
impl Time {
    /// Unpacks a stored time. A TIMESTAMP is converted from UTC to `zone`. HOT.
    pub fn from_packed(packed: u64, kind: TimeKind, fsp: u8, zone: &TimeZone) -> Result<Time> {
        todo!()
    }
    /// Packs the time. A TIMESTAMP is converted from `zone` to UTC.
    pub fn to_packed(self, zone: &TimeZone) -> Result<u64> {
        todo!()
    }
    pub fn from_bits(bits: u64) -> Result<Time> {
        todo!()
    }
    pub fn to_bits(self) -> u64 {
        todo!()
    }
    /// Returns bits that are equal exactly for equal times.
    pub fn group_key(self) -> u64 {
        todo!()
    }
    pub fn kind(self) -> TimeKind {
        todo!()
    }
    pub fn fsp(self) -> u8 {
        todo!()
    }
    /// Changes the fsp without rounding.
    pub fn with_fsp(self, fsp: u8) -> Time {
        todo!()
    }
    pub fn is_zero(self) -> bool {
        todo!()
    }
    /// Returns the number YYYYMMDD or YYYYMMDDhhmmss.ffffff.
    pub fn to_decimal(self) -> Decimal {
        todo!()
    }
}
impl std::fmt::Display for Time {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}

/// A TIME. Comparisons ignore the fsp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Duration(i64);
impl Duration {
    /// Fails with `Error::corrupt` outside TIME's range.
    pub fn new(nanos: i64, fsp: u8) -> Result<Duration> {
        todo!()
    }
    pub fn nanos(self) -> i64 {
        todo!()
    }
    pub fn fsp(self) -> u8 {
        todo!()
    }
    /// Changes the fsp without rounding.
    pub fn with_fsp(self, fsp: u8) -> Duration {
        todo!()
    }
    /// Returns the number hhmmss.ffffff.
    pub fn to_decimal(self) -> Decimal {
        todo!()
    }
}
impl std::fmt::Display for Duration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}
