//! The arithmetic of key ranges.

use bytes::Bytes;

use crate::codec::{decode_memcomparable, memcomparable};
use crate::{first_key_from, keyspace};

/// The keys in `[start, end)`. An empty end is unbounded, so the default is all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct KeyRange {
    pub start: Bytes,
    pub end: Bytes,
}

impl std::fmt::Display for KeyRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "[\"{}\", \"{}\")", self.start.escape_ascii(), self.end.escape_ascii())
    }
}

impl From<(Bytes, Bytes)> for KeyRange {
    fn from((start, end): (Bytes, Bytes)) -> KeyRange {
        KeyRange { start, end }
    }
}

impl KeyRange {
    /// Copies the bounds.
    pub fn new(start: &[u8], end: &[u8]) -> KeyRange {
        KeyRange { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) }
    }

    /// Returns `key` alone.
    pub fn of_key(key: impl AsRef<[u8]>) -> KeyRange {
        KeyRange::new(key.as_ref(), &[key.as_ref(), &[0]].concat())
    }

    /// Returns the keys that start with `prefix`.
    pub fn of_prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
        let prefix = prefix.as_ref();
        let mut end = prefix[..prefix.iter().rposition(|byte| *byte != 0xFF).map_or(0, |last| last + 1)].to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        KeyRange::new(prefix, &end)
    }

    /// Returns the range of an API V2 keyspace for the key mode `r` or `x`, as requests must carry it.
    pub fn of_keyspace(mode: u8, id: u32) -> KeyRange {
        let [start, end] = keyspace::prefixes(mode, id);
        // Stores accept only the bare next mode byte as the end of a mode.
        KeyRange::new(&start, if end[0] == mode { &end } else { &end[..1] })
    }

    /// Returns whether the range has no keys.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }

    /// Returns the keys that are in both ranges, if there are any.
    pub fn intersect(&self, other: &KeyRange) -> Option<KeyRange> {
        let start = (&self.start).max(&other.start).clone();
        let end = [&self.end, &other.end].into_iter().filter(|end| !end.is_empty()).min().cloned().unwrap_or_default();
        Some(KeyRange { start, end }).filter(|range| !range.is_empty())
    }

    /// Returns the items that overlap this range. Their ranges must be disjoint and ascend.
    pub fn overlapping<'a, T>(&self, items: &'a [T], range: fn(&T) -> &KeyRange) -> impl Iterator<Item = &'a T> {
        let first = items.partition_point(|item| !range(item).end.is_empty() && range(item).end <= self.start);
        items[first..].iter().take_while(move |item| self.intersect(range(item)).is_some())
    }

    /// Returns the smallest range that covers both.
    pub fn hull(&self, other: &KeyRange) -> KeyRange {
        let end = std::cmp::max_by_key(&self.end, &other.end, |end| (end.is_empty(), *end));
        KeyRange { start: (&self.start).min(&other.start).clone(), end: end.clone() }
    }

    /// Returns whether `other` has keys, and all of them are in this range.
    pub fn covers(&self, other: &KeyRange) -> bool {
        self.intersect(other).as_ref() == Some(other)
    }

    /// Returns the keys of this range that follow those of `part`, if there are any.
    pub fn after(&self, part: &KeyRange) -> Option<KeyRange> {
        let rest = KeyRange { start: part.end.clone(), end: Bytes::new() };
        self.intersect(&rest).filter(|_| !part.end.is_empty())
    }

    /// Returns the range with memcomparable bounds.
    pub fn encode(&self) -> KeyRange {
        let encode = |key: &Bytes| if key.is_empty() { Bytes::new() } else { memcomparable(key).into() };
        KeyRange { start: encode(&self.start), end: encode(&self.end) }
    }

    /// Returns the keys whose encodings lie in this range, if any. The bounds need not be encoded keys.
    pub fn user_keys(&self) -> Option<KeyRange> {
        let [start, end] = [&self.start, &self.end].map(|bound| Bytes::from(first_key_from(bound)));
        (self.end.is_empty() || start < end).then_some(KeyRange { start, end })
    }

    /// Reverses [`encode`](Self::encode). Returns `None` if a bound is not exactly one memcomparable key.
    pub fn decode(&self) -> Option<KeyRange> {
        let decode = |key: &Bytes| match decode_memcomparable(key) {
            Ok((decoded, used)) => (used == key.len() && !decoded.is_empty()).then(|| decoded.into()),
            Err(_) => key.is_empty().then(Bytes::new),
        };
        Some(KeyRange { start: decode(&self.start)?, end: decode(&self.end)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_where_its_keys_do() {
        assert_eq!(KeyRange::of_prefix(b"a\xff\xff"), KeyRange::new(b"a\xff\xff", b"b"));
        assert_eq!(KeyRange::of_prefix(b"\xff"), KeyRange::new(b"\xff", b""));
        assert_eq!(KeyRange::of_prefix(""), KeyRange::default());
    }
}
