//! Finds the key that an unknown key was meant to be.

/// Names that occur in one section only, also in TiKV and PD. Elsewhere they are misplaced, as happens to a line that
/// is appended to a file.
const UNIQUE_NAMES: [&str; 15] = [
    "advertise-addr",
    "advertise-status-addr",
    "api-version",
    "ca-path",
    "cert-allowed-cn",
    "data-dir",
    "data-encryption-method",
    "enable-ttl",
    "gc-life-time",
    "isolation-level",
    "location-labels",
    "max-replicas",
    "memory-usage-limit",
    "reserve-space",
    "status-addr",
];

/// The edits that make a typing error. TiKV's and PD's other keys are further than this from Basalt's.
const EDITS_MAX: usize = 2;
/// Longer keys are compared by their beginning, which bounds the cost.
const KEY_CHARS_MAX: usize = 100;

/// Returns the last part of a dotted key.
pub(super) fn last_name(key: &str) -> &str {
    key.rsplit('.').next().unwrap_or(key)
}

/// Returns the edit distance, regardless of case and word separators.
fn distance(left: &str, right: &str) -> usize {
    let letters = |key: &str| -> String {
        key.chars().filter(|letter| letter.is_alphanumeric()).take(KEY_CHARS_MAX).flat_map(char::to_lowercase).collect()
    };
    strsim::osa_distance(&letters(left), &letters(right))
}

/// Returns the key of `known` that `key` is almost certainly meant to be: it is misspelt, or in the wrong section.
pub(super) fn intended<'a>(key: &str, known: &'a [String]) -> Option<&'a str> {
    let misspelt = nearest(key, known).filter(|name| distance(key, name) <= EDITS_MAX);
    misspelt.or_else(|| with_same_name(key, known).filter(|name| UNIQUE_NAMES.contains(&last_name(name))))
}

/// Returns "; did you mean `…`?" with the most likely key of `known`, or nothing if none is similar.
pub(super) fn suggestion(key: &str, known: &[String]) -> String {
    let similar = || nearest(key, known).filter(|name| distance(key, name) <= name.len() / 3);
    let best = intended(key, known).or_else(|| with_same_name(key, known)).or_else(similar);
    best.map(|name| format!("; did you mean `{name}`?")).unwrap_or_default()
}

/// Returns the key of `known` with the smallest distance from `key`.
pub(super) fn nearest<'a>(key: &str, known: &'a [String]) -> Option<&'a str> {
    known.iter().map(String::as_str).min_by_key(|name| distance(key, name))
}

fn with_same_name<'a>(key: &str, known: &'a [String]) -> Option<&'a str> {
    known.iter().map(String::as_str).find(|name| distance(last_name(key), last_name(name)) == 0)
}
