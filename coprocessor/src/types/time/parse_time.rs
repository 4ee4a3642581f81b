//! Times from strings.
//!
//! A string has up to three sections: groups of digits, a fraction after the last point, and a zone. Any punctuation
//! separates groups, so what looks like a fraction or a zone counts as further groups while the time is incomplete.

use bstr::{BStr, ByteSlice};

use super::{FSP_MAX, Time, TimeFields, TimeKind, TimeZone, calendar, incorrect, text};
use crate::{Error, EvalContext, Result};

impl Time {
    /// Parses a time, rounded to `fsp` digits. A DATE keeps the time of day. Surplus text gives a warning.
    pub fn parse(cx: &mut EvalContext, text: &[u8], kind: TimeKind, fsp: u8) -> Result<Time> {
        let invalid = || incorrect("datetime", BStr::new(text));
        let sections = Sections::split(text);
        if sections.has_surplus {
            warn_truncated(cx, text);
        }
        let (fields, has_seconds) = match sections.groups.len {
            0 | 2 => return Err(invalid()),
            1 => read_compact(cx, text, &sections)?,
            len => {
                if len > GROUPS_MAX {
                    warn_truncated(cx, text);
                }
                (read_delimited(&sections).ok_or_else(invalid)?, len >= GROUPS_MAX)
            }
        };
        let time = Time::new(fields, TimeKind::DateTime, fsp).ok_or_else(invalid)?;
        let mut time = if has_seconds { time.with_fraction(cx, sections.fraction, fsp)? } else { time };
        if let Some(suffix) = sections.zone {
            let zone = suffix.to_zone().filter(|_| has_seconds).ok_or_else(invalid)?;
            time.fields().to_micros()?;
            time = time.change_zone(&zone, &cx.time_zone)?;
        }
        time.with_kind(kind).check(cx)
    }

    /// Returns whether `text` has the form of a date without a time of day.
    pub fn is_date_text(text: &[u8]) -> bool {
        match Groups::split(text).len {
            1 => matches!(text::trim(text).len(), 5 | 6 | 8),
            len => len == 3,
        }
    }

    /// Returns the fsp that keeps all of the fraction in `text`.
    pub fn fsp_of_text(text: &[u8]) -> u8 {
        find_point(text).map_or(0, |point| (text.len() - point - 1).min(FSP_MAX.into()) as u8)
    }

    /// Sets the fraction to `digits`, rounded to `fsp` digits.
    pub(super) fn with_fraction(self, cx: &EvalContext, digits: &[u8], fsp: u8) -> Result<Time> {
        let fields = TimeFields { micro: text::round_fraction(digits, fsp), ..self.fields() };
        Time::new(fields, self.kind(), fsp).map_or_else(|| self.with_fsp(fsp).next_second(&cx.time_zone), Ok)
    }
}

fn warn_truncated(cx: &mut EvalContext, text: &[u8]) {
    cx.warn(Error::truncated("datetime", format_args!("{:.128}", text.to_str_lossy())));
}

/// The groups from the year to the second.
const GROUPS_MAX: usize = 6;

#[derive(Default)]
struct Groups<'a> {
    first: [&'a [u8]; GROUPS_MAX],
    /// Counts the surplus groups too.
    len: usize,
}

impl<'a> Groups<'a> {
    /// Returns no groups for malformed text. As in TiDB, the last byte may be anything.
    fn split(text: &'a [u8]) -> Groups<'a> {
        let mut rest = text::trim(text);
        let mut groups = Groups::default();
        if !rest.first().is_some_and(u8::is_ascii_digit) {
            return groups;
        }
        loop {
            let (digits, after) = text::split_digits(rest);
            if after.len() <= 1 {
                groups.push(rest);
                return groups;
            }
            let separators = after.iter().take_while(|byte| groups.ends_next_group(**byte)).count();
            if separators == 0 {
                return Groups::default();
            }
            groups.push(digits);
            rest = &after[separators..];
        }
    }

    /// Returns whether `byte` may separate the group that is being read from the next. A space or `T` may follow the
    /// day.
    fn ends_next_group(&self, byte: u8) -> bool {
        match self.len {
            2 => byte.is_ascii_punctuation() || matches!(byte, b'T' | b' ' | b'\t'..=b'\r'),
            5.. => !byte.is_ascii_digit(),
            _ => byte.is_ascii_punctuation(),
        }
    }

    fn push(&mut self, group: &'a [u8]) {
        if let Some(slot) = self.first.get_mut(self.len) {
            *slot = group;
        }
        self.len += 1;
    }

    /// Returns whether the groups reach the seconds, or are one group without separators.
    fn is_complete(&self) -> bool {
        self.len >= GROUPS_MAX || (self.len == 1 && self.first[0].len() > 4)
    }
}

/// A final `Z`, `+hh`, `+hhmm` or `+hh:mm`.
#[derive(Clone, Copy)]
struct ZoneSuffix<'a> {
    start: usize,
    is_negative: bool,
    hour: &'a [u8],
    minute: &'a [u8],
    /// Whether the suffix can also be read as groups of the time.
    is_ambiguous: bool,
}

impl<'a> ZoneSuffix<'a> {
    fn find(text: &'a [u8]) -> Option<ZoneSuffix<'a>> {
        let (len, minute_len, is_ambiguous) = match text {
            [.., b'Z'] => {
                let start = text.len() - 1;
                return Some(ZoneSuffix { start, is_negative: false, hour: b"", minute: b"", is_ambiguous: false });
            }
            [.., b'+' | b'-', _, _] => (3, 0, true),
            [.., b'+' | b'-', _, _, _, _] => (5, 2, false),
            [.., b'+' | b'-', _, _, b':', _, _] => (6, 2, true),
            _ => return None,
        };
        let sign = text.len() - len;
        let (hour, minute) = (&text[sign + 1..sign + 3], &text[text.len() - minute_len..]);
        let start = text.rfind_byte(b'Z').unwrap_or(sign);
        let suffix = ZoneSuffix { start, is_negative: text[sign] == b'-', hour, minute, is_ambiguous };
        hour.iter().chain(minute).all(u8::is_ascii_digit).then_some(suffix)
    }

    /// Returns `None` beyond 14 hours and for `-00:00`.
    fn to_zone(self) -> Option<TimeZone> {
        let [hour, minute] = [self.hour, self.minute].map(|digits| text::number(digits).unwrap_or(0));
        let seconds = (hour * 60 + minute) * 60;
        if minute > 59 || seconds > 14 * 3600 || (self.is_negative && seconds == 0) {
            return None;
        }
        TimeZone::from_request("", if self.is_negative { -seconds } else { seconds }).ok()
    }
}

/// Returns the position of the point that starts the fraction.
fn find_point(text: &[u8]) -> Option<usize> {
    let end = ZoneSuffix::find(text).map_or(text.len(), |zone| zone.start);
    let last = text[..end].iter().rposition(|byte| byte.is_ascii_punctuation() && !matches!(byte, b'+' | b'-'))?;
    (text[last] == b'.').then_some(last)
}

struct Sections<'a> {
    groups: Groups<'a>,
    fraction: &'a [u8],
    zone: Option<ZoneSuffix<'a>>,
    /// Whether other text follows the fraction.
    has_surplus: bool,
}

impl<'a> Sections<'a> {
    fn split(text: &'a [u8]) -> Sections<'a> {
        let before = |end: usize| text[..end].trim_end_with(|c| c.is_ascii_punctuation());
        let mut zone = ZoneSuffix::find(text).filter(|zone| zone.start > 0);
        let text = zone.map_or(text, |zone| before(zone.start));
        let (head, (mut fraction, surplus)) = match find_point(text) {
            Some(point @ 1..) => (before(point), text::split_digits(&text[point + 1..])),
            _ => (text, Default::default()),
        };
        let mut groups = Groups::split(head);
        if !fraction.is_empty() && !groups.is_complete() {
            groups.push(std::mem::take(&mut fraction));
        }
        if let Some(zone) = zone.take_if(|zone| zone.is_ambiguous && !groups.is_complete()) {
            [zone.hour, zone.minute].into_iter().filter(|group| !group.is_empty()).for_each(|group| groups.push(group));
        }
        Sections { groups, fraction, zone, has_surplus: !surplus.is_empty() }
    }
}

fn fields_of([year, month, day, hour, minute, second]: [u32; GROUPS_MAX]) -> TimeFields {
    TimeFields { year, month, day, hour, minute, second, micro: 0 }
}

fn read_delimited(Sections { groups, fraction, .. }: &Sections<'_>) -> Option<TimeFields> {
    let mut values = [0; GROUPS_MAX];
    for (value, group) in values.iter_mut().zip(groups.first).take(groups.len) {
        *value = text::number(group)?.try_into().ok()?;
    }
    if groups.first[0].len() <= 2 && (values != [0; GROUPS_MAX] || !fraction.is_empty()) {
        values[0] = calendar::widen_year(values[0]);
    }
    Some(fields_of(values))
}

/// Reads `[YY]YYMMDD[hh[mm[ss]]]`. Returns the fields, and whether the digits include seconds. If they do not, the
/// digits after the point fill further fields and are not a fraction.
fn read_compact(cx: &mut EvalContext, text: &[u8], sections: &Sections<'_>) -> Result<(TimeFields, bool)> {
    let (digits, fraction) = (sections.groups.first[0], sections.fraction);
    let (year, rest) = match digits.len() {
        8 | 14 => digits.split_at(4),
        5..=12 => digits.split_at(2),
        _ => return Err(incorrect("time", BStr::new(text))),
    };
    let mut values = [0; GROUPS_MAX];
    let full_year = text::number(year).unwrap_or(0) as u32;
    values[0] = if year.len() == 2 { calendar::widen_year(full_year) } else { full_year };
    let is_read = read_pairs(rest, &mut values[1..]);
    let is_exact = match digits.len() {
        5 | 6 | 8..=10 if fraction.is_empty() => is_read,
        5 | 6 | 8 => read_pairs(fraction, &mut values[3..]),
        9 | 10 => read_pairs(fraction, &mut values[5..]),
        _ if sections.has_surplus => false,
        _ if is_read => true,
        _ => return Err(incorrect("datetime", BStr::new(text))),
    };
    if !is_exact {
        warn_truncated(cx, text);
    }
    Ok((fields_of(values), digits.len() > 10))
}

/// Reads a value from each pair of bytes. Returns whether every pair starts with a digit and has a value to fill.
fn read_pairs(digits: &[u8], values: &mut [u32]) -> bool {
    for (pair, value) in digits.chunks(2).zip(&mut *values) {
        let Some(number) = text::number(text::split_digits(pair).0) else { return false };
        *value = number as u32;
    }
    digits.len() <= 2 * values.len()
}
