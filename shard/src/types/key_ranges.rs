//! A union of bounded key ranges.

use bytes::Bytes;

/// Ranges `[start, end)` that are ascending and do not touch.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRanges(Vec<(Bytes, Bytes)>);

impl KeyRanges {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.end_of(key).is_some()
    }

    /// Returns whether the union has all keys of `[start, end)`.
    pub(crate) fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        self.end_of(start).is_some_and(|covered| end <= covered)
    }

    /// Returns the end of the range that contains `key`.
    fn end_of(&self, key: &[u8]) -> Option<&[u8]> {
        let (start, end) = self.0.get(self.0.partition_point(|(_, end)| &end[..] <= key))?;
        (&start[..] <= key).then_some(&end[..])
    }
}

impl FromIterator<(Bytes, Bytes)> for KeyRanges {
    fn from_iter<I: IntoIterator<Item = (Bytes, Bytes)>>(ranges: I) -> KeyRanges {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|(start, end)| start < end).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|(start, end), (_, previous_end)| {
            let touches = start <= previous_end;
            if touches && end > previous_end {
                previous_end.clone_from(end);
            }
            touches
        });
        KeyRanges(ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_touch_are_joined() {
        let ranges = [("m", "p"), ("b", "f"), ("c", "d"), ("f", "h"), ("z", "a")];
        let ranges: KeyRanges = ranges.into_iter().map(|(start, end)| (start.into(), end.into())).collect();
        assert_eq!((b'a'..=b'z').filter(|key| ranges.contains(&[*key])).collect::<Vec<u8>>(), b"bcdefgmno");
        assert!(ranges.covers(b"b", b"h") && !ranges.covers(b"g", b"n") && !ranges.covers(b"a", b"c"));
    }
}
