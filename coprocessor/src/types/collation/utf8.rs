//! The characters of strings that may be malformed UTF-8. As in TiDB, each invalid byte counts as one U+FFFD.

use std::borrow::Cow;

/// Returns the first character of `text` and its length in bytes.
#[inline]
pub fn first_char(text: &[u8]) -> Option<(char, usize)> {
    let lead = *text.first()?;
    if lead.is_ascii() {
        return Some((lead.into(), 1));
    }
    Some(match bstr::decode_utf8(text) {
        (Some(character), len) => (character, len),
        (None, _) => (char::REPLACEMENT_CHARACTER, 1),
    })
}

/// Returns the length in bytes of the first `count` characters of `text`.
pub fn prefix_len(text: &[u8], count: usize) -> usize {
    let mut end = 0;
    for _ in 0..count {
        let Some((_, len)) = first_char(&text[end..]) else { break };
        end += len;
    }
    end
}

/// Returns the number of characters.
pub fn char_count(text: &[u8]) -> usize {
    if text.is_ascii() {
        return text.len();
    }
    text.utf8_chunks().map(|chunk| chunk.valid().chars().count() + chunk.invalid().len()).sum()
}

/// Replaces each invalid byte by U+FFFD.
pub fn repair(text: &[u8]) -> Cow<'_, str> {
    if let Ok(valid) = str::from_utf8(text) {
        return valid.into();
    }
    let mut repaired = String::new();
    for chunk in text.utf8_chunks() {
        repaired.push_str(chunk.valid());
        repaired.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    repaired.into()
}

/// Removes trailing spaces, but no other white space.
#[inline]
pub fn trim_end_spaces(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b' '] = text {
        text = rest;
    }
    text
}

/// Splits `text` into sequences of the lengths that their first bytes announce, without validating them. TiDB's
/// collations and encoders read strings in this way.
#[inline]
pub(super) fn sequences(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = match text.first()? {
            ..0x80 => 1,
            0x80..0xe0 => 2,
            0xe0..0xf0 => 3,
            0xf0.. => 4,
        };
        text.split_off(..len.min(text.len()))
    })
}

/// Returns the code point that the payload bits of one of the [`sequences`] spell.
#[inline]
pub(super) fn code_point(sequence: &[u8]) -> u32 {
    match sequence {
        [] => 0,
        [byte] => u32::from(*byte),
        [lead, rest @ ..] => {
            let high = u32::from(lead & (0x3f >> rest.len()));
            rest.iter().fold(high, |code, byte| code << 6 | u32::from(byte & 0x3f))
        }
    }
}
