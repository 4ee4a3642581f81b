//! Keys and values of the workloads. A key starts with `t`, like TiDB's, which makes it valid under API V2 too. A hash
//! of its remainder follows, which spreads each workload over all regions. A value starts with a unique id.

use bytes::Bytes;

/// The workload that a key belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyKind {
    /// Accounts.
    Bank,
    /// Lists to which transactions append.
    List,
    /// Keys that are written once, for the long-fork checker.
    Fork,
    /// Counters.
    Count,
    /// Pairs of keys for the write-skew workload.
    Skew,
    /// Keys that are only inserted.
    Insert,
    /// Keys that only one client writes.
    Own,
}

const KEY_KINDS: [(KeyKind, &str); 7] = [
    (KeyKind::Bank, "bank"),
    (KeyKind::List, "list"),
    (KeyKind::Fork, "fork"),
    (KeyKind::Count, "count"),
    (KeyKind::Skew, "skew"),
    (KeyKind::Insert, "insert"),
    (KeyKind::Own, "own"),
];

/// A lower bound of all keys.
pub const FIRST: &str = "t00-";
/// An upper bound of all keys.
pub const LAST: &str = "t99~";
/// Returns the key of the first account. The simulator's multi-step faults target the leader of its region.
pub fn hot() -> Bytes {
    key(KeyKind::Bank, 0)
}

/// Returns the key of a workload with the given number.
pub fn key(kind: KeyKind, number: u64) -> Bytes {
    let name = KEY_KINDS.iter().find(|(other, _)| *other == kind).map_or("", |(_, name)| name);
    let text = format!("{name}-{number:05}");
    format!("t{:02}-{text}", base::hash::fold_bytes(7, text.as_bytes()) % 100).into()
}

/// Returns the workload and number of a key.
pub fn parse(key: &Bytes) -> Option<(KeyKind, u64)> {
    let text = std::str::from_utf8(key).ok()?;
    let mut parts = text.split('-').skip(1);
    let name = parts.next()?;
    let kind = KEY_KINDS.iter().find(|(_, other)| *other == name)?.0;
    Some((kind, parts.next()?.parse().ok()?))
}

/// Returns a value made of a unique id, a payload and `padding` filler bytes.
pub fn value(id: u64, payload: &str, padding: u64) -> Bytes {
    format!("{id}:{payload}:{}", "x".repeat(padding as usize)).into()
}

/// Returns the payload of a value, or `None` if the value is absent.
pub fn payload(value: Option<&Bytes>) -> Option<&str> {
    std::str::from_utf8(value?).ok()?.split(':').nth(1)
}

/// Parses the payload as a number. Returns `absent` if there is no value.
pub fn number(value: Option<&Bytes>, absent: i64) -> i64 {
    payload(value).map_or(absent, |text| text.parse().unwrap_or(i64::MIN))
}

/// Parses the payload as a list.
pub fn list(value: Option<&Bytes>) -> Vec<u64> {
    payload(value).map_or_else(Vec::new, |text| text.split(',').filter_map(|element| element.parse().ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_values_round_trip() {
        for (kind, number) in [(KeyKind::Bank, 0), (KeyKind::Own, 71_003)] {
            let key = key(kind, number);
            assert_eq!(parse(&key), Some((kind, number)));
            assert!(key[..] > *FIRST.as_bytes() && key[..] < *LAST.as_bytes(), "{key:?}");
        }
        let value = value(9, "1,2", 300);
        assert_eq!((list(Some(&value)), value.len()), (vec![1, 2], 306));
        assert_eq!((number(None, 100), list(None)), (100, vec![]));
    }
}
