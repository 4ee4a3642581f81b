//! Removes users' keys and values, and credentials, from what a report collects.
//!
//! The processes may run without `security.redact-info-log`, so the rules of [`base::redact`] are applied here. The
//! processes themselves never show a credential. The names and URLs that could hold one are hidden nonetheless.

use std::sync::LazyLock;

use base::redact::{self, Mode};
use regex::Regex;
use serde_json::Value;

const HIDDEN: &str = "?";
/// Log fields whose quoted texts are Basalt's own names, such as those of a slow request's stages.
const OWN_FIELDS: [&str; 4] = ["class", "command", "stages", "budget"];

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a valid pattern")
}

/// The names of JSON fields whose texts are keys, such as a region's bounds or a scheduler's arguments.
static DATA_NAME: LazyLock<Regex> =
    LazyLock::new(|| regex("(?i)(^|[-_.])(keys?|values?|prefix|primary|ranges?|args|payload)$"));
static SECRET_NAME: LazyLock<Regex> = LazyLock::new(|| regex("(?i)secret|password|token|credential|certificate$"));
/// What `security.redact-info-log = "marker"` has marked.
static MARKED: LazyLock<Regex> = LazyLock::new(|| regex("‹[0-9A-F]*›?"));
static URL_USER: LazyLock<Regex> = LazyLock::new(|| regex(r#"://[^\s"]*@"#));
static URL_QUERY: LazyLock<Regex> = LazyLock::new(|| regex(r#"(://[^\s"?]*)\?[^\s"]+"#));
/// The start of an event in the text format: its time and level, if the line still has them, and its target.
static EVENT: LazyLock<Regex> =
    LazyLock::new(|| regex(r"^([0-9]{4}-[0-9T:.Z-]+ +[A-Z]+ )?[a-z][a-z0-9_]*(::[a-z0-9_]+)*: "));
static FIELD_START: LazyLock<Regex> = LazyLock::new(|| regex(r"^ [a-z_][a-z0-9_.]*="));

/// Scrubs a message, such as that of an error.
pub(super) fn text(message: &str) -> String {
    hide_urls(&field("", message))
}

/// Scrubs a configuration. Its other texts are the operator's own.
pub(super) fn settings(document: &mut Value) {
    visit("", document, &|_, text| hide_urls(text));
}

/// Scrubs a document about the cluster's state, any of whose texts may quote a key.
pub(super) fn state(document: &mut Value) {
    visit("", document, &|name, text| hide_urls(&field(name, text)));
}

/// Scrubs a line of a log in either format.
pub(super) fn log_line(line: &str) -> String {
    if let Ok(mut event @ Value::Object(_)) = serde_json::from_str(line) {
        state(&mut event);
        return event.to_string();
    }
    // Any other line may belong to a panic.
    let Some(header) = EVENT.find(line) else { return hide_urls(&field("panic", line)) };
    let mut parts = split_fields(cut_at_mixed_quotes(&line[header.end()..])).into_iter();
    let mut out = header.as_str().to_owned() + &field("", parts.next().unwrap_or_default());
    for (name, value) in parts.filter_map(|field| field.trim_start().split_once('=')) {
        let value = if SECRET_NAME.is_match(name) { HIDDEN.to_owned() } else { field(name, value) };
        out.extend([" ", name, "=", &value]);
    }
    hide_urls(&out)
}

fn field(name: &str, value: &str) -> String {
    if OWN_FIELDS.contains(&name) {
        return value.to_owned();
    }
    redact::field(Mode::On, name, &MARKED.replace_all(value, HIDDEN))
}

/// A value in single quotes ends at the last of them. If that one might be within a key in double quotes, the rest of
/// the key could be split into fields. So such a text ends at its opening quote.
fn cut_at_mixed_quotes(text: &str) -> &str {
    let is_opening = |at: &usize| !text[..*at].ends_with(|before: char| before.is_ascii_alphabetic());
    let first = text.match_indices('\'').map(|(at, _)| at).find(is_opening);
    match first.zip(text.rfind('\'')) {
        Some((first, last)) if text[first..last].contains('"') => &text[..=first],
        _ => text,
    }
}

/// Keys must be hidden first. A key can be a URL, and shortening it could remove the escape of a quote.
fn hide_urls(text: &str) -> String {
    URL_QUERY.replace_all(&URL_USER.replace_all(text, "://*@"), "${1}?").into_owned()
}

/// Passes each text to `scrub` with the name of its field, unless that name hides it.
fn visit(name: &str, value: &mut Value, scrub: &dyn Fn(&str, &str) -> String) {
    match value {
        // A store's labels have the fields `key` and `value`, but are settings.
        _ if matches!(name, "labels" | "label_constraints") => {}
        // The table of a master key's settings.
        Value::Object(fields) if name.ends_with("master-key") => {
            fields.iter_mut().for_each(|(name, value)| visit(name, value, scrub));
        }
        _ if DATA_NAME.is_match(name) || SECRET_NAME.is_match(name) => hide(value),
        Value::String(text) => *text = scrub(name, text),
        Value::Array(items) => items.iter_mut().for_each(|item| visit(name, item, scrub)),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| visit(name, value, scrub)),
        _ => {}
    }
}

/// Keeps counts, switches and the empty key, which is an open bound.
fn hide(value: &mut Value) {
    match value {
        Value::String(text) if !text.is_empty() => *value = HIDDEN.into(),
        // The bytes of a key.
        Value::Array(items) if items.iter().any(Value::is_number) => *value = HIDDEN.into(),
        Value::Array(items) => items.iter_mut().for_each(hide),
        Value::Object(fields) => fields.values_mut().for_each(hide),
        _ => {}
    }
}

/// Splits an event into its message and its fields, each as ` name=value`. It never splits within quotes.
fn split_fields(event: &str) -> Vec<&str> {
    let (bytes, mut parts, mut start) = (event.as_bytes(), Vec::new(), 0);
    let (mut at, mut is_quoted) = (0, false);
    while at < bytes.len() {
        match bytes[at] {
            b'\\' => at += 1,
            b'"' => is_quoted = !is_quoted,
            // As in `redact`, a value in single quotes ends only at the last one.
            b'\'' if !is_quoted && (at == 0 || !bytes[at - 1].is_ascii_alphanumeric()) => {
                at = event.rfind('\'').filter(|last| *last > at).unwrap_or(bytes.len());
            }
            b' ' if !is_quoted && FIELD_START.is_match(&event[at..]) => {
                parts.push(&event[std::mem::replace(&mut start, at)..at]);
            }
            _ => {}
        }
        at += 1;
    }
    parts.push(&event[start..]);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_log_line_keeps_its_cause_and_loses_its_data() {
        for (line, expected) in [
            (
                r#"shard::gc: failed at "6B31" region=7 error="no key \"a b=c\" here" start_key=a b path=/a1b2"#,
                r#"shard::gc: failed at ? region=7 error="no key ? here" start_key=? path=/a1b2"#,
            ),
            (
                "2026-01-02T03:04:05.6Z  WARN pd: bad value 'a x=b' key=‹31› token=abc",
                "2026-01-02T03:04:05.6Z  WARN pd: bad value ? key=? token=?",
            ),
            (r#"net: cut short "a x=b"#, "net: cut short ?"),
            ("backup: s3://b/p?secret=abc and mysql://root:a/b@db failed", "backup: s3://b/p? and mysql://*@db failed"),
            (r#"pd: stale start_key:"http://s/?q=\"word\"" end_key:"word""#, "pd: stale start_key:? end_key:?"),
            (r#"called `unwrap()` on Key("it's a word")"#, "called ?"),
            ("byte index 9 is out of bounds of `word`", "byte index 9 is out of bounds of ?"),
            (
                r#"{"fields":{"key":"word","message":"at [1, 2] and ‹31›","region":7}}"#,
                r#"{"fields":{"key":"?","message":"at ? and ?","region":7}}"#,
            ),
        ] {
            assert_eq!(log_line(line), expected);
        }
    }

    #[test]
    fn documents_lose_keys_and_secrets_by_the_names_of_their_fields() {
        let labels = json!([{ "key": "zone", "value": "a" }]);
        let mut document = json!({
            "regions": [{ "start_key": "", "end_key": "31", "approximate_keys": 4, "key": [1, 2] }],
            "schedulers-v2": [{ "type": "scatter-range", "args": ["a", "b"] }],
            "master-key": { "type": "kms", "access-key": "a", "client-secret": "s", "url": "https://u:p@host/?sig=s" },
            "max-key-size": "8KiB",
            "labels": labels,
        });
        settings(&mut document);
        let expected = json!({
            "regions": [{ "start_key": "", "end_key": "?", "approximate_keys": 4, "key": "?" }],
            "schedulers-v2": [{ "type": "scatter-range", "args": ["?", "?"] }],
            "master-key": { "type": "kms", "access-key": "?", "client-secret": "?", "url": "https://*@host/?" },
            "max-key-size": "8KiB",
            "labels": labels,
        });
        assert_eq!(document, expected);
    }
}
