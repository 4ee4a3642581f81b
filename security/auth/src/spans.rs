//! Sets of keys.

/// The keys `[start, end)`. An empty end is unbounded.
pub(crate) type Span = (Vec<u8>, Vec<u8>);

/// A set of keys, as sorted ranges that neither overlap nor touch. In all ranges, an empty end is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Spans(Vec<Span>);

impl FromIterator<Span> for Spans {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Spans {
        let mut sorted: Vec<Span> = spans.into_iter().collect();
        sorted.sort();
        let mut merged: Vec<Span> = Vec::new();
        for (start, end) in sorted {
            match merged.last_mut() {
                Some((_, last)) if last.is_empty() => break,
                Some((_, last)) if start <= *last => {
                    if end.is_empty() || end > *last {
                        *last = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        Spans(merged)
    }
}

impl Spans {
    /// Returns whether the set has no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the start and the end of each range, in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(|(start, end)| (&start[..], &end[..]))
    }

    /// Returns the end of the range that has `key`.
    fn end_after(&self, key: &[u8]) -> Option<&[u8]> {
        let (_, end) = self.0[..self.0.partition_point(|(start, _)| &start[..] <= key)].last()?;
        (end.is_empty() || key < &end[..]).then_some(end)
    }

    /// Returns whether the set has `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.end_after(key).is_some()
    }

    /// Returns whether the set has `start` and all further keys below `end`.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        self.end_after(start).is_some_and(|limit| limit.is_empty() || (!end.is_empty() && end <= limit))
    }

    /// Returns whether the set has any key of `[start, end)`.
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        self.0.iter().any(|(from, to)| (to.is_empty() || start < &to[..]) && (end.is_empty() || &from[..] < end))
    }

    pub(crate) fn includes(&self, other: &Spans) -> bool {
        other.0.iter().all(|(start, end)| self.covers(start, end))
    }
}

/// Returns the keys that start with `prefix`.
pub(crate) fn of_prefix(prefix: impl AsRef<[u8]>) -> Span {
    let prefix = prefix.as_ref();
    let mut end = prefix[..prefix.iter().rposition(|byte| *byte != 0xFF).map_or(0, |last| last + 1)].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (prefix.to_vec(), end)
}

/// Returns `key` alone.
pub(crate) fn of_key(key: impl AsRef<[u8]>) -> Span {
    (key.as_ref().to_vec(), [key.as_ref(), &[0]].concat())
}

/// Returns the raw and the transactional keys of an API V2 keyspace that start with `prefix`.
pub(crate) fn of_keyspace(id: u32, prefix: &[u8]) -> [Span; 2] {
    let (start, end) = of_prefix(prefix);
    b"rx".map(|mode| {
        let first = u32::from(mode) << 24 | id & 0xFF_FFFF;
        let inside = |key: &[u8]| [&first.to_be_bytes(), key].concat();
        // Clients end an unbounded range at the four bytes of the next keyspace.
        (inside(&start), if end.is_empty() { (first + 1).to_be_bytes().to_vec() } else { inside(&end) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_must_not_leave_the_set() {
        let spans: Spans = ["c", "b", "bb", "e"].map(of_prefix).into_iter().collect();
        assert!(spans.contains(b"b") && spans.contains(b"c\xff") && spans.contains(b"e1"));
        assert!(!spans.contains(b"") && !spans.contains(b"d") && !spans.contains(b"f"));
        assert!(spans.covers(b"b", b"d"), "adjacent prefixes are one range");
        assert!(!spans.covers(b"b", b"d\0") && !spans.covers(b"b", b"f") && !spans.covers(b"a", b"c"));
        assert!(!spans.covers(b"e", b""), "an empty end is unbounded");
        assert!(spans.overlaps(b"", b"b\0") && spans.overlaps(b"d", b"") && !spans.overlaps(b"d", b"e"));
    }

    #[test]
    fn prefixes_and_keyspaces_end_where_their_keys_do() {
        assert_eq!(of_prefix(b"a\xff\xff").1, b"b");
        assert_eq!(of_prefix(b"\xff").1, b"");
        assert!([of_prefix(""), of_prefix("a")].into_iter().collect::<Spans>().covers(b"", b""));
        assert_eq!(of_keyspace(0xFF, b"")[1], (b"x\0\0\xff".to_vec(), b"x\0\x01\0".to_vec()));
        assert_eq!(of_keyspace(0xFF_FFFF, b"\xff")[0].1, b"s\0\0\0");
        assert_eq!(of_keyspace(1, b"a")[0], (b"r\0\0\x01a".to_vec(), b"r\0\0\x01b".to_vec()));
    }
}
