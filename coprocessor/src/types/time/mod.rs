//! Dates, times and durations.
//!
//! A [`Time`] is a set of fields and not an instant, because dates such as `2020-00-15` and `2020-02-31` can be stored.
//! Its *fsp* (fractional seconds precision) is the number of digits that are displayed after the point.
//!
//! Conversions return an invalid value as error 1292. [`null_if_invalid`] then applies the statement's flags.

pub(crate) mod calendar;
mod convert;
mod datetime;
mod duration;
mod parse_duration;
mod parse_number;
mod parse_time;
#[cfg(test)]
mod tests;
pub(crate) mod text;
mod zone;

use std::fmt::{self, Display};

pub use datetime::{Time, TimeFields, TimeKind};
pub use duration::Duration;
pub use zone::TimeZone;
pub(crate) use zone::UNIX_EPOCH;

use crate::{Error, EvalContext, Result, code};

/// The most digits of fractional seconds.
pub const FSP_MAX: u8 = 6;

pub(crate) const MICROS_PER_SECOND: i64 = 1_000_000;
pub(crate) const MICROS_PER_MINUTE: i64 = 60 * MICROS_PER_SECOND;
pub(crate) const MICROS_PER_HOUR: i64 = 60 * MICROS_PER_MINUTE;
pub(crate) const MICROS_PER_DAY: i64 = 24 * MICROS_PER_HOUR;

/// Turns a failed conversion into NULL and a warning, or keeps the error, according to the flags.
pub fn null_if_invalid<T>(cx: &mut EvalContext, converted: Result<T>) -> Result<Option<T>> {
    converted.map(Some).or_else(|error| cx.handle_truncate(error).map(|()| None))
}

/// Returns error 1292, for example "Incorrect datetime value: '2020-13-01'".
#[cold]
pub(crate) fn incorrect(sql_type: &str, value: impl Display) -> Error {
    Error::sql(code::TRUNCATED_WRONG_VALUE, format!("Incorrect {sql_type} value: '{:.128}'", value.to_string()))
}

/// Returns the microseconds in the last digit of a fraction with `fsp` digits.
fn resolution_micros(fsp: u8) -> u32 {
    10u32.pow(u32::from(FSP_MAX.saturating_sub(fsp)))
}

/// Returns `whole.micros` times `10^fsp`, without the digits beyond `fsp`.
fn coefficient(whole: i64, micros: u32, fsp: u8) -> i128 {
    i128::from(whole) * 10i128.pow(fsp.into()) + i128::from(micros / resolution_micros(fsp))
}

fn write_fraction(f: &mut fmt::Formatter<'_>, micros: u32, fsp: u8) -> fmt::Result {
    match fsp {
        0 => Ok(()),
        _ => write!(f, ".{:0width$}", micros / resolution_micros(fsp), width = fsp.into()),
    }
}
