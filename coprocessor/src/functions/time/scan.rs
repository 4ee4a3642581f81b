//! `STR_TO_DATE`. TiDB picks the result's type from a constant format.
//!
//! White space is ignored before each part of the text and of the format. The text may end before the format does, which
//! leaves the other fields zero. TiDB knows fewer specifiers than MySQL, and matches the others as literal text.

use bstr::{BStr, ByteSlice};
use regex::bytes::Regex;

use super::format::MONTHS;
use super::invalid;
use crate::column::Scalar;
use crate::expr::{Call, Expr};
use crate::types::time::{TimeFields, calendar, incorrect, null_if_invalid, text};
use crate::types::{Duration, EvalType, Str, Time, TimeKind};
use crate::{Error, EvalContext, Result};

thread_local! {
    static LETTERS: Regex = Regex::new(r"^\p{L}+").expect("a valid pattern");
    static NUMBERS: Regex = Regex::new(r"^\p{N}+").expect("a valid pattern");
    static PUNCTUATION: Regex = Regex::new(r"^\p{P}+").expect("a valid pattern");
}

/// Requests carry no `sql_mode`, so a zero year, month or day is refused as under the default mode.
pub(super) fn to_time(call: Call, kind: TimeKind) -> Result<Expr> {
    let fsp = call.field.fsp();
    scanning::<Time>(call, move |cx, time| {
        if (time.fields().year == 0 || time.has_zero_in_date()) && !cx.flags.allow_zero_dates() {
            return invalid(cx, time);
        }
        Ok(Some(time.with_kind(kind).with_fsp(fsp)))
    })
}

pub(super) fn to_duration(call: Call) -> Result<Expr> {
    let fsp = call.field.fsp();
    scanning::<Duration>(call, move |_, time| Ok(Some(time.to_duration().with_fsp(fsp))))
}

fn scanning<R: Scalar>(
    call: Call,
    finish: impl Fn(&mut EvalContext, Time) -> Result<Option<R>> + Send + 'static,
) -> Result<Expr> {
    call.rowwise(&[EvalType::String; 2], move |cx, row| {
        let Some((text, format)) = row.get::<Str>(0).zip(row.get::<Str>(1)) else { return Ok(None) };
        let mut scanner = Scanner { rest: text, ..Scanner::default() };
        let Some(time) = scanner.scan(format) else { return invalid(cx, Time::zero(TimeKind::DateTime, 0)) };
        let checked = time.check(cx).map_err(|_| incorrect("datetime", time));
        let Some(time) = null_if_invalid(cx, checked)? else { return Ok(None) };
        // This is a warning even in a strict statement.
        if !scanner.rest.is_empty() {
            cx.warn(Error::truncated("datetime", format_args!("{:.128}", BStr::new(text).to_string())));
        }
        finish(cx, time)
    })
}

/// What `%p` has found.
#[derive(Clone, Copy)]
enum Meridiem {
    Am,
    Pm,
    /// The text ended just before it.
    Missing,
}

/// Each method that reads returns `None` if the text does not match.
#[derive(Default)]
struct Scanner<'a> {
    rest: &'a [u8],
    time: TimeFields,
    meridiem: Option<Meridiem>,
    has_hour_of_12: bool,
    has_hour_of_24: bool,
}

impl Scanner<'_> {
    /// Returns the time, which may be invalid.
    fn scan(&mut self, mut format: &[u8]) -> Option<Time> {
        loop {
            format = format.trim_start_with(char::is_whitespace);
            let is_at_end = self.is_at_end();
            let Some(first) = format.first() else { break };
            let part = format.split_off(..1 + usize::from(*first == b'%'))?;
            if is_at_end {
                self.omit(part);
                break;
            }
            self.read(part)?;
        }
        Time::new(TimeFields { hour: self.hour()?, ..self.time }, TimeKind::DateTime, 0)
    }

    /// Skips white space, and returns whether nothing follows it.
    fn is_at_end(&mut self) -> bool {
        self.rest = self.rest.trim_start_with(char::is_whitespace);
        self.rest.is_empty()
    }

    /// The first part of the format that finds no text still takes part in the rules for the hour.
    fn omit(&mut self, part: &[u8]) {
        match part {
            b"%p" => self.meridiem = Some(Meridiem::Missing),
            b"%h" => self.has_hour_of_12 = true,
            b"%H" => self.has_hour_of_24 = true,
            _ => {}
        }
    }

    fn read(&mut self, part: &[u8]) -> Option<()> {
        match part {
            b"%Y" => self.time.year = self.year(4)?,
            b"%y" => self.time.year = self.year(2)?,
            b"%m" | b"%c" => self.time.month = self.number(0, 12)?,
            b"%M" => self.time.month = self.word(MONTHS)? + 1,
            b"%b" => self.time.month = self.word(MONTHS.map(|name| &name[..3]))? + 1,
            b"%d" | b"%e" => self.time.day = self.number(0, 31)?,
            // TiDB reads the day of the year, but does not use it.
            b"%j" => _ = text::number(self.digits(3)).filter(|day| *day > 0)?,
            b"%H" | b"%k" => (self.time.hour, self.has_hour_of_24) = (self.number(0, 23)?, true),
            b"%h" | b"%I" | b"%l" => (self.time.hour, self.has_hour_of_12) = (self.number(1, 12)?, true),
            b"%i" => self.time.minute = self.number(0, 59)?,
            b"%s" | b"%S" => self.time.second = self.number(0, 59)?,
            b"%f" => self.time.micro = text::fraction_micros(self.digits(6)),
            b"%p" => self.meridiem = Some([Meridiem::Am, Meridiem::Pm][self.word(["AM", "PM"])? as usize]),
            b"%T" => {
                self.time.hour = self.number(0, 23)?;
                self.minute_and_second()?;
            }
            b"%r" => {
                self.time.hour = self.number(1, 12)? % 12;
                self.minute_and_second()?;
                if !self.is_at_end() {
                    self.time.hour += 12 * self.word(["AM", "PM"])?;
                }
            }
            b"%@" => LETTERS.with(|class| self.skip(class)),
            b"%#" => NUMBERS.with(|class| self.skip(class)),
            b"%." => PUNCTUATION.with(|class| self.skip(class)),
            _ => self.rest = self.rest.strip_prefix(part)?,
        }
        Some(())
    }

    fn digits(&mut self, count_max: usize) -> &[u8] {
        let count = self.rest.iter().take(count_max).take_while(|byte| byte.is_ascii_digit()).count();
        self.rest.split_off(..count).unwrap_or_default()
    }

    /// Reads one or two digits.
    fn number(&mut self, min: u32, max: u32) -> Option<u32> {
        Some(text::number(self.digits(2))? as u32).filter(|number| (min..=max).contains(number))
    }

    fn year(&mut self, digits_max: usize) -> Option<u32> {
        let digits = self.digits(digits_max);
        let year = text::number(digits)? as u32;
        Some(if digits.len() <= 2 { calendar::widen_year(year) } else { year })
    }

    /// Reads one of the words, in any case, and returns its position.
    fn word<const N: usize>(&mut self, words: [&str; N]) -> Option<u32> {
        let is_next =
            |word: &&str| self.rest.get(..word.len()).is_some_and(|next| next.eq_ignore_ascii_case(word.as_bytes()));
        let position = words.iter().position(is_next)?;
        self.rest = &self.rest[words[position].len()..];
        Some(position as u32)
    }

    /// Reads `:mm:ss`, or as much of it as the text has.
    fn minute_and_second(&mut self) -> Option<()> {
        for field in [b"%i", b"%s"] {
            if !self.is_at_end() {
                self.read(b":")?;
            }
            if !self.is_at_end() {
                self.read(field)?;
            }
        }
        Some(())
    }

    /// As in TiDB, only the first byte of the last character is skipped.
    fn skip(&mut self, class: &Regex) {
        if let Some(found) = class.find(self.rest) {
            self.rest = &self.rest[found.end() - bstr::decode_last_utf8(found.as_bytes()).1 + 1..];
        }
    }

    fn hour(&self) -> Option<u32> {
        match (self.meridiem, self.time.hour) {
            (Some(_), hour) if hour == 0 || self.has_hour_of_24 => None,
            (Some(Meridiem::Am), 12) => Some(0),
            (None, 12) if self.has_hour_of_12 => Some(0),
            // After `%r` or `%T` the sum may exceed TiDB's five bits.
            (Some(Meridiem::Pm), hour) if hour != 12 => Some((hour + 12) % 32),
            (_, hour) => Some(hour),
        }
    }
}
