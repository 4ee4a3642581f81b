//! Durations from strings: `[-][days ]hh[:mm[:ss]][.fraction]`, `[-]hhmmss[.fraction]`, or a date with a time of day.

use bstr::ByteSlice;

use super::parse_number::digit_pairs;
use super::{Duration, MICROS_PER_SECOND, Time, TimeKind, text};
use crate::{Error, EvalContext, Result};

/// The outcome of parsing. `Err` holds the nearest duration, if the text is only too long or out of range.
type Parsed = std::result::Result<Duration, Option<Duration>>;

impl Duration {
    /// Parses a duration, rounded to `fsp` digits. Invalid text is a truncation, which the statement's flags may
    /// tolerate. A value out of range is then clamped, trailing characters of a text below 12 bytes are ignored, and
    /// other text gives `None`.
    pub fn parse(cx: &mut EvalContext, text: &[u8], fsp: u8) -> Result<Option<Duration>> {
        parse(cx, text, fsp).map(Some).or_else(|nearest| cx.handle_truncate(truncated(text)).map(|()| nearest))
    }

    /// Like [`Duration::parse`], but every fault is error 1292.
    pub fn parse_exact(cx: &mut EvalContext, text: &[u8], fsp: u8) -> Result<Duration> {
        parse(cx, text, fsp).map_err(|_| truncated(text))
    }
}

fn truncated(text: &[u8]) -> Error {
    Error::truncated("time", format_args!("{:.128}", text.to_str_lossy()))
}

fn parse(cx: &mut EvalContext, text: &[u8], fsp: u8) -> Parsed {
    let text = text::trim(text);
    match parse_clock(text, fsp) {
        Err(_) if starts_with_date(text) => Time::parse(cx, text, TimeKind::DateTime, Time::fsp_of_text(text))
            .map(|time| time.to_duration().round(fsp))
            .map_err(|_| None),
        parsed => parsed,
    }
}

fn parse_clock(text: &[u8], fsp: u8) -> Parsed {
    let (sign, unsigned) = text.strip_prefix(b"-").map_or((1, text), |rest| (-1, rest));
    let unsigned = skip_spaces(unsigned);
    let ([mut hour, mut minute, mut second], rest) = read_fields(unsigned).ok_or(None)?;
    let rest = skip_spaces(rest);
    let (fraction, surplus) = rest.strip_prefix(b".").map_or((&[][..], rest), text::split_digits);
    let mut micros = i64::from(text::round_fraction(fraction, fsp));
    if micros == MICROS_PER_SECOND && second == 59 {
        (minute, second, micros) = (minute.saturating_add(1), 0, 0);
        if minute == 60 {
            (hour, minute) = (hour.saturating_add(1), 0);
        }
    }
    if minute > 59 || second > 59 || (!surplus.is_empty() && unsigned.len() >= 12) {
        return Err(None);
    }
    micros += ((hour.min(839) * 60 + minute) * 60 + second) * MICROS_PER_SECOND;
    let duration = Duration::from_micros(sign * micros.min(Duration::MICROS_MAX), fsp);
    if micros <= Duration::MICROS_MAX && surplus.is_empty() { Ok(duration) } else { Err(Some(duration)) }
}

/// Returns the hours, minutes and seconds, and the text after them.
fn read_fields(text: &[u8]) -> Option<([i64; 3], &[u8])> {
    let (first, rest) = read_number(text)?;
    if let Some(([hour, minute, second], rest)) = read_delimited(skip_spaces(rest)) {
        return Some(([first.saturating_mul(24).saturating_add(hour), minute, second], rest));
    }
    after_colon(rest).and_then(|_| read_delimited(text)).or(Some((digit_pairs(first), rest)))
}

fn read_delimited(text: &[u8]) -> Option<([i64; 3], &[u8])> {
    let mut fields = [0; 3];
    let mut rest;
    (fields[0], rest) = read_number(text)?;
    for field in &mut fields[1..] {
        let Some(next) = after_colon(rest) else { break };
        (*field, rest) = read_number(next)?;
    }
    Some((fields, rest))
}

fn read_number(text: &[u8]) -> Option<(i64, &[u8])> {
    let (digits, rest) = text::split_digits(text);
    Some((text::number(digits)?, rest))
}

fn after_colon(text: &[u8]) -> Option<&[u8]> {
    skip_spaces(text).strip_prefix(b":").map(skip_spaces)
}

fn skip_spaces(text: &[u8]) -> &[u8] {
    &text[text.iter().take_while(|byte| char::from(**byte).is_whitespace()).count()..]
}

/// Returns whether `text` starts with 12 or 14 digits, or with three groups of digits and then a space or a `T`.
fn starts_with_date(text: &[u8]) -> bool {
    fn after_digits(text: &[u8]) -> Option<&[u8]> {
        let (digits, rest) = text::split_digits(text);
        (!digits.is_empty()).then_some(rest)
    }
    fn after_group(text: &[u8]) -> Option<&[u8]> {
        let (separator, rest) = text.split_first()?;
        after_digits(rest).filter(|_| separator.is_ascii_punctuation() && !b"$+<=>^`|~".contains(separator))
    }
    matches!(text::split_digits(text).0.len(), 12 | 14)
        || matches!(after_digits(text).and_then(after_group).and_then(after_group), Some([b' ' | b'T', ..]))
}
