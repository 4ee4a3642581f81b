//! The text that a regular expression searches.

use std::borrow::Cow;
use std::ops::Range;

use crate::types::collation::utf8;

/// The bytes by which U+FFFD is longer than the invalid byte that it replaces.
const GROWTH: usize = char::REPLACEMENT_CHARACTER.len_utf8() - 1;

/// A string in which each invalid byte matches as U+FFFD, but is returned unchanged.
pub(super) struct Subject<'a> {
    original: &'a [u8],
    repaired: Cow<'a, str>,
    /// The offsets of the replaced bytes in `repaired`.
    repairs: Vec<usize>,
}

impl<'a> Subject<'a> {
    pub(super) fn new(original: &'a [u8]) -> Subject<'a> {
        let repaired = utf8::repair(original);
        let mut repairs = Vec::new();
        if repaired.len() != original.len() {
            let mut offset = 0;
            for chunk in original.utf8_chunks() {
                offset += chunk.valid().len();
                for _ in chunk.invalid() {
                    repairs.push(offset);
                    offset += 1 + GROWTH;
                }
            }
        }
        Subject { original, repaired, repairs }
    }

    /// Returns the string to search.
    pub(super) fn as_str(&self) -> &str {
        &self.repaired
    }

    /// Returns the original bytes of a range of whole characters of [`as_str`](Self::as_str).
    pub(super) fn original(&self, range: Range<usize>) -> &'a [u8] {
        let original = |offset: usize| offset - GROWTH * self.repairs.partition_point(|repair| *repair < offset);
        &self.original[original(range.start)..original(range.end)]
    }
}
