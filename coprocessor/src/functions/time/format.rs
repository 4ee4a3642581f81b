//! `DATE_FORMAT`.

use super::{complete_date, day_of_year, week};
use crate::types::collation::utf8;
use crate::types::time::{TimeFields, calendar};
use crate::types::{Str, Time};
use crate::{EvalContext, Result};

#[rustfmt::skip]
pub(super) const MONTHS: [&str; 12] = [
    "January", "February", "March", "April", "May", "June",
    "July", "August", "September", "October", "November", "December",
];
const WEEKDAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// Returns the name of a month from 1 to 12.
pub(super) fn month_name(month: u32) -> Option<&'static str> {
    MONTHS.get(month.checked_sub(1)? as usize).copied()
}

pub(super) fn date_format(cx: &mut EvalContext, time: Time, format: &[u8]) -> Result<Option<Str>> {
    if format == b"0" {
        return Ok(Some(format.to_vec()));
    }
    // TiDB treats a zero time without a fraction as the number 0, and returns NULL without a warning.
    if time.to_integer() == 0 && time.fsp() == 0 {
        return Ok(None);
    }
    Ok(complete_date(cx, time)?.map(|time| {
        let mut out = String::with_capacity(format.len() + 16);
        write_format(&mut out, time, &utf8::repair(format));
        out.into_bytes()
    }))
}

fn write_format(out: &mut String, time: TimeFields, format: &str) {
    let mut chars = format.chars();
    while let Some(char) = chars.next() {
        if char != '%' {
            out.push(char);
        } else if let Some(specifier) = chars.next() {
            write_specifier(out, time, specifier);
        }
    }
}

fn write_specifier(out: &mut String, time: TimeFields, specifier: char) {
    let month = || month_name(time.month).unwrap_or("???");
    let weekday = || WEEKDAYS[calendar::weekday(time.days()) as usize];
    match specifier {
        'M' => out.push_str(month()),
        'b' => out.push_str(&month()[..3]),
        'W' => out.push_str(weekday()),
        'a' => out.push_str(&weekday()[..3]),
        'p' => out.push_str(if time.hour / 12 == 1 { "PM" } else { "AM" }),
        'r' => write_format(out, time, "%h:%i:%s %p"),
        'T' => write_format(out, time, "%H:%i:%s"),
        'D' => {
            write_number(out, time.day, 1);
            out.push_str(ordinal_suffix(time.day));
        }
        _ => match number(time, specifier) {
            Some((number, width)) => write_number(out, number, width),
            None => out.push(specifier),
        },
    }
}

/// Returns the value of a numeric specifier, and its least width.
fn number(time: TimeFields, specifier: char) -> Option<(u32, u32)> {
    let hour_of_12 = (time.hour + 11) % 12 + 1;
    Some(match specifier {
        'Y' => (time.year, 4),
        'y' => (time.year % 100, 2),
        'm' => (time.month, 2),
        'c' => (time.month, 1),
        'd' => (time.day, 2),
        'e' => (time.day, 1),
        'j' => (day_of_year(time) as u32, 3),
        'w' => (calendar::weekday(time.days()), 1),
        'H' => (time.hour, 2),
        'k' => (time.hour, 1),
        'h' | 'I' => (hour_of_12, 2),
        'l' => (hour_of_12, 1),
        'i' => (time.minute, 2),
        'S' | 's' => (time.second, 2),
        'f' => (time.micro, 6),
        'U' => (week(time, 0).1 as u32, 2),
        'u' => (week(time, 1).1 as u32, 2),
        'V' => (week(time, 2).1 as u32, 2),
        'v' => (week(time, 3).1 as u32, 2),
        // The year -1 wraps, as in MySQL.
        'X' => (week(time, 2).0 as u32, 4),
        'x' => (week(time, 3).0 as u32, 4),
        _ => return None,
    })
}

fn write_number(out: &mut String, number: u32, width_min: u32) {
    let width = width_min.max((number | 1).ilog10() + 1);
    out.extend((0..width).rev().map(|place| char::from(b'0' + (number / 10u32.pow(place) % 10) as u8)));
}

fn ordinal_suffix(day: u32) -> &'static str {
    match day {
        1 | 21 | 31 => "st",
        2 | 22 => "nd",
        3 | 23 => "rd",
        _ => "th",
    }
}
