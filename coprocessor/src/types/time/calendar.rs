//! The proleptic Gregorian calendar. Days are counted from 0000-01-01.
//!
//! Source: Howard Hinnant, "chrono-Compatible Low-Level Date Algorithms". Its years start in March, so that a leap day
//! is the last day of a year.

const DAYS_PER_ERA: i64 = 146_097;
/// The day of 0000-03-01.
const FIRST_MARCH: i64 = 60;

/// Returns the length of a month from 1 to 12.
pub(crate) fn days_in_month(year: u32, month: u32) -> u32 {
    match month {
        2 if year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400)) => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// Returns the day of a date. A day beyond the end of its month continues into the next.
pub(crate) fn days_from_date(year: u32, month: u32, day: u32) -> i64 {
    let months = i64::from(year) * 12 + i64::from(month) - 3;
    let (year, month) = (months.div_euclid(12), months.rem_euclid(12));
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    FIRST_MARCH + year * 365 + leap_days + (153 * month + 2) / 5 + i64::from(day) - 1
}

/// Returns the year, month and day of month.
pub(crate) fn date_from_days(days: i64) -> (i64, u32, u32) {
    let (era, day) = ((days - FIRST_MARCH).div_euclid(DAYS_PER_ERA), (days - FIRST_MARCH).rem_euclid(DAYS_PER_ERA));
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    (era * 400 + year + (month + 2) / 12, (month as u32 + 2) % 12 + 1, day as u32)
}

/// Returns MySQL's day number (`TO_DAYS`), for which the year 0 has no leap day.
pub(crate) fn day_number(year: u32, month: u32, day: u32) -> i64 {
    days_from_date(year, month, day) + i64::from(year == 0 && month <= 2)
}

/// Returns the day of the week, with 0 for Sunday.
pub(crate) fn weekday(days: i64) -> u32 {
    (days + 6).rem_euclid(7) as u32
}

/// Returns the week of a date and the year that it belongs to, in a mode of MySQL's `WEEK`.
pub(crate) fn week(year: u32, month: u32, day: u32, mode: i64) -> (i64, i64) {
    let from_monday = mode & 1 != 0;
    let has_week_zero = mode & 2 == 0;
    let first_week_days_min = if from_monday == (mode & 4 == 0) { 4 } else { 7 };
    let first_week = |new_year: i64| {
        let days_before = i64::from(weekday(new_year - i64::from(from_monday)));
        new_year - days_before + if 7 - days_before >= first_week_days_min { 0 } else { 7 }
    };
    let today = day_number(year, month, day);
    let start = first_week(day_number(year, 1, 1));
    if today < start && !has_week_zero {
        let last_new_year = year.checked_sub(1).map_or(1 - 365, |year| day_number(year, 1, 1));
        (i64::from(year) - 1, (today - first_week(last_new_year)) / 7 + 1)
    } else if !has_week_zero && today >= first_week(day_number(year + 1, 1, 1)) {
        (i64::from(year) + 1, 1)
    } else {
        (year.into(), (today - start).div_euclid(7) + 1)
    }
}

/// Returns the year for a year of two digits, from 1970 to 2069. Other years are unchanged.
pub(crate) fn widen_year(year: u32) -> u32 {
    match year {
        0..70 => year + 2000,
        70..100 => year + 1900,
        _ => year,
    }
}
