//! Durations in Go's syntax, which PD's configuration uses.

use jiff::fmt::friendly::SpanParser;
use std::time::Duration;

/// Formats a duration as Go does: `1h2m3.5s`, `100ms`, `0s`. jiff cannot print the zero units of `1h0m0s`.
pub fn print(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let (value, unit) = match nanos {
        0 => return String::from("0s"),
        1..1_000 => return format!("{nanos}ns"),
        1_000..1_000_000 => (decimal(nanos, 1_000), "µs"),
        1_000_000..1_000_000_000 => (decimal(nanos, 1_000_000), "ms"),
        _ => (decimal(nanos % 60_000_000_000, 1_000_000_000), "s"),
    };
    match (duration.as_secs() / 3600, duration.as_secs() / 60 % 60) {
        (0, 0) => format!("{value}{unit}"),
        (0, minutes) => format!("{minutes}m{value}{unit}"),
        (hours, minutes) => format!("{hours}h{minutes}m{value}{unit}"),
    }
}

/// Formats `nanos / unit` without trailing zeros.
fn decimal(nanos: u128, unit: u128) -> String {
    let width = unit.ilog10() as usize;
    let fraction = format!("{:0width$}", nanos % unit);
    match fraction.trim_end_matches('0') {
        "" => (nanos / unit).to_string(),
        fraction => format!("{}.{fraction}", nanos / unit),
    }
}

/// Parses a non-negative duration in Go's syntax, such as `1h30m` or `1.5h`.
///
/// Go allows units in any order and a fraction in any term. jiff does not, so it parses one term at a time.
pub fn parse(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut sum = Duration::ZERO;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        sum = sum.checked_add(parse_term(number, unit)?)?;
        if tail.is_empty() {
            return Some(sum);
        }
        rest = tail;
    }
}

fn parse_term(number: &str, unit: &str) -> Option<Duration> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if matches!(number, "" | ".") || fraction.contains('.') {
        return None;
    }
    // jiff needs 1 to 20 digits before the point, 1 to 9 after it, and whole nanoseconds.
    let whole = whole.trim_start_matches('0');
    let term = match unit {
        "h" | "m" | "s" | "ms" | "us" | "µs" => format!("{whole:0>1}.{fraction:0<9.9}{unit}"),
        "ns" => format!("{whole:0>1}ns"),
        _ => return None,
    };
    SpanParser::new().parse_unsigned_duration(term).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        for (nanos, text) in [
            (0, "0s"),
            (1_800_000_000_000, "30m0s"),
            (3_600_000_000_000, "1h0m0s"),
            (100_000_000, "100ms"),
            (1_500_000, "1.5ms"),
            (3_723_500_000_000, "1h2m3.5s"),
            (7, "7ns"),
        ] {
            assert_eq!(print(Duration::from_nanos(nanos)), text);
            assert_eq!(parse(text), Some(Duration::from_nanos(nanos)), "{text}");
        }
        for (text, millis) in [
            ("0", 0),
            ("1.5h", 5_400_000),
            ("1s1m1s", 62_000),
            ("0.5m.25s1.ms", 30_251),
            ("1000us1000µs", 2),
            ("0000000000000000000000001.0010000000001s", 1_001),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for bad in ["", "5", "h", "1d", "-1s", "1s2", "1..s", ".s", "1h 2m", "1,5s", "1min", "PT1S", "1:00:00"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
