//! `TIMESTAMPDIFF`. It compares local times, so a change of the zone's offset has no effect.

use bstr::BStr;

use super::{complete_date, day_number};
use crate::expr::{Call, Expr};
use crate::types::time::{MICROS_PER_DAY, MICROS_PER_HOUR, MICROS_PER_MINUTE, MICROS_PER_SECOND, TimeFields};
use crate::types::{EvalType, Str, Time};
use crate::{Error, Result};

/// The arguments are the unit's name, the start and the end. The result counts whole units.
pub(super) fn timestamp_diff(call: Call) -> Result<Expr> {
    call.rowwise::<i64>(&[EvalType::String, EvalType::Time, EvalType::Time], |cx, row| {
        let (Some(unit), Some(start), Some(end)) = (row.get::<Str>(0), row.get::<Time>(1), row.get::<Time>(2)) else {
            return Ok(None);
        };
        let Some((start, end)) = complete_date(cx, start)?.zip(complete_date(cx, end)?) else { return Ok(None) };
        let micros = (day_number(end) - day_number(start)) * MICROS_PER_DAY + end.clock_micros() - start.clock_micros();
        let months = || if micros < 0 { -whole_months(end, start) } else { whole_months(start, end) };
        Ok(Some(match unit {
            b"MICROSECOND" => micros,
            b"SECOND" => micros / MICROS_PER_SECOND,
            b"MINUTE" => micros / MICROS_PER_MINUTE,
            b"HOUR" => micros / MICROS_PER_HOUR,
            b"DAY" => micros / MICROS_PER_DAY,
            b"WEEK" => micros / (7 * MICROS_PER_DAY),
            b"MONTH" => months(),
            b"QUARTER" => months() / 3,
            b"YEAR" => months() / 12,
            _ => return Err(Error::plan(format!("TIMESTAMPDIFF has no unit {:?}", BStr::new(unit)))),
        }))
    })
}

/// A month is whole once the day and the time of `earlier` have come again. A shorter month's last day is not enough.
fn whole_months(earlier: TimeFields, later: TimeFields) -> i64 {
    let month = |time: TimeFields| i64::from(time.year * 12 + time.month);
    let in_month = |time: TimeFields| (time.day, time.clock_micros());
    month(later) - month(earlier) - i64::from(in_month(later) < in_month(earlier))
}
