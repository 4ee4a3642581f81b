//! The values of keys, from TOML or from the text of an environment variable.

use std::time::Duration;

use anyhow::bail;
use engine::rocks::Compression;
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use toml::Value;

/// Longer durations are clamped to a century, so that adding one to a clock cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Parses a size such as `256MiB` or `1.5GB`. All units are binary, as in TiKV.
pub(super) fn parse_size(text: &str) -> anyhow::Result<u64> {
    match parse_size::Config::new().with_binary().parse_size(normalize_spaces(text)) {
        Ok(bytes) => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => bail!("`{text}` is too large"),
        Err(_) => bail!("`{text}` is not a size; write it like 512KiB, 256MiB or 1.5GB"),
    }
}

/// Parses a duration such as `500ms`, `1h30m` or `7d`, and rounds it up to whole milliseconds.
pub(super) fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    let (parser, input) = (SpanParser::new(), normalize_spaces(text));
    // Only a `Span` accepts days, but its range is smaller than a `Duration`'s.
    let with_days = |_| parser.parse_span(&input)?.to_duration(SpanRelativeTo::days_are_24_hours())?.try_into();
    let Ok(duration) = parser.parse_unsigned_duration(&input).or_else(with_days) else {
        bail!("`{text}` is not a duration; write it like 500ms, 10s, 1h30m or 7d");
    };
    Ok(Duration::from_millis(duration.min(DURATION_MAX).as_nanos().div_ceil(1_000_000) as u64))
}

fn normalize_spaces(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

pub(super) fn number(key: &str, value: &Value) -> Result<u64, String> {
    let number = match value {
        Value::Integer(number) => u64::try_from(*number).ok(),
        Value::String(text) => text.parse().ok(),
        _ => None,
    };
    number.ok_or_else(|| format!("{key} must be a whole number, not {value}"))
}

pub(super) fn bytes(key: &str, value: &Value) -> Result<u64, String> {
    match value {
        Value::String(text) => parse_size(text).map_err(|error| format!("{key}: {error}")),
        other => number(key, other),
    }
}

pub(super) fn size(key: &str, value: &Value) -> Result<usize, String> {
    Ok(usize::try_from(bytes(key, value)?).unwrap_or(usize::MAX))
}

pub(super) fn span(key: &str, value: &Value) -> Result<Duration, String> {
    let text = text(key, value)?;
    parse_duration(&text).map_err(|error| format!("{key}: {error}"))
}

pub(super) fn flag(key: &str, value: &Value) -> Result<bool, String> {
    match value {
        Value::Boolean(flag) => Ok(*flag),
        Value::String(text) => text.parse().map_err(|_| format!("{key} must be true or false, not `{text}`")),
        other => Err(format!("{key} must be true or false, not {other}")),
    }
}

pub(super) fn text(key: &str, value: &Value) -> Result<String, String> {
    value.as_str().map(str::to_string).ok_or_else(|| format!("{key} must be text, not {value}"))
}

pub(super) fn sst_compression(key: &str, value: &Value) -> Result<Compression, String> {
    match text(key, value)?.as_str() {
        "lz4" => Ok(Compression::Lz4),
        "zstd" => Ok(Compression::Zstd),
        other => Err(format!("{key} is `{other}`; use lz4 or zstd")),
    }
}

/// A list; from the environment, with commas.
pub(super) fn names(key: &str, value: &Value) -> Result<Vec<String>, String> {
    match value {
        Value::Array(names) => names.iter().map(|name| text(key, name)).collect(),
        Value::String(names) => Ok(names.split(',').map(|name| name.trim().into()).collect()),
        other => Err(format!("{key} must be a list of names, not {other}")),
    }
}

pub(super) fn compression(key: &str, value: &Value) -> Result<bool, String> {
    match text(key, value)?.as_str() {
        "none" => Ok(false),
        "gzip" => Ok(true),
        other => Err(format!("{key} is `{other}`; Basalt knows none and gzip")),
    }
}

pub(super) fn labels(key: &str, value: &Value) -> Result<Vec<(String, String)>, String> {
    let table = value.as_table().ok_or_else(|| format!("{key} must be a table"))?;
    table.iter().map(|(name, value)| Ok((name.clone(), text(name, value)?))).collect()
}

/// A size for which 0 asks for the default, as in TiKV.
pub(super) fn bytes_or_default(key: &str, value: &Value) -> Result<Option<u64>, String> {
    Ok(Some(bytes(key, value)?).filter(|bytes| *bytes > 0))
}

/// A size as it is written in a configuration.
pub(super) fn show(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 20) { format!("{}MiB", bytes >> 20) } else { format!("{bytes}B") }
}
