//! Parses JSON text.
//!
//! `serde_json` checks the grammar. It does not build the value, because it refuses lone surrogates and invalid UTF-8,
//! for which TiDB substitutes U+FFFD, and reads `-0` as a double.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::binary::tag;
use super::build::{Builder, DEPTH_MAX, too_deep};
use super::{Json, JsonRef, code};
use crate::{Error, Result};

const SYNTAX_ERROR: &str = "The document root must not be followed by other values.";

/// Returns whether `text` follows JSON's grammar.
pub fn is_valid(text: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(text).is_ok()
}

/// Returns the result of JSON_UNQUOTE: the contents of text in double quotes, and any other text unchanged.
pub fn unquote(text: &[u8]) -> Result<Cow<'_, [u8]>> {
    match text {
        [b'"', contents @ .., b'"'] if is_valid(text) => Ok(unescape(contents)),
        [b'"', .., b'"'] => Err(invalid_text(SYNTAX_ERROR)),
        _ => Ok(text.into()),
    }
}

impl Json {
    /// Parses a document. Of several members with one key, the last counts.
    pub fn parse(text: &[u8]) -> Result<Json> {
        if !is_valid(text) {
            return Err(invalid_text(if text.is_empty() { "The document is empty" } else { SYNTAX_ERROR }));
        }
        Parser { rest: text }.value(0)
    }
}

fn invalid_text(reason: &str) -> Error {
    Error::sql(code::INVALID_TEXT, format!("Invalid JSON text: {reason:.192}"))
}

/// Reads text that follows the grammar.
struct Parser<'a> {
    rest: &'a [u8],
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Result<Json> {
        if depth > DEPTH_MAX {
            return Err(too_deep());
        }
        if self.accept(b'[') {
            let mut elements = Builder::default();
            while !self.accept(b']') {
                elements.push(self.value(depth + 1)?.as_ref())?;
            }
            Ok(elements.finish(tag::ARRAY))
        } else if self.accept(b'{') {
            let mut members = BTreeMap::new();
            while self.accept(b'"') {
                members.insert(self.string(), self.value(depth + 1)?);
            }
            self.accept(b'}');
            Json::object(members.iter().map(|(key, value)| (&key[..], value.as_ref())))
        } else if self.accept(b'"') {
            Ok(Json::string(&self.string()))
        } else {
            literal_or_number(self.take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte)))
        }
    }

    /// Skips white space and separators, and then `expected` if it is next.
    fn accept(&mut self, expected: u8) -> bool {
        self.take_while(|byte| byte.is_ascii_whitespace() || byte == b',' || byte == b':');
        self.rest.strip_prefix(&[expected]).map(|rest| self.rest = rest).is_some()
    }

    fn take_while(&mut self, predicate: impl Fn(u8) -> bool) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| predicate(**byte)).count());
        self.rest = rest;
        taken
    }

    /// Reads a string after its opening quote.
    fn string(&mut self) -> Cow<'a, [u8]> {
        let (contents, rest) = self.rest.split_at(quoted_len(self.rest));
        self.rest = rest.get(1..).unwrap_or_default();
        let text = unescape(contents);
        if str::from_utf8(&text).is_ok() {
            return text;
        }
        let repair =
            |chunk: std::str::Utf8Chunk<'_>| chunk.valid().to_owned() + &"\u{fffd}".repeat(chunk.invalid().len());
        text.utf8_chunks().map(repair).collect::<String>().into_bytes().into()
    }
}

fn literal_or_number(word: &[u8]) -> Result<Json> {
    Ok(match &*String::from_utf8_lossy(word) {
        "null" => JsonRef::NULL.into(),
        "true" => true.into(),
        "false" => false.into(),
        number => match (number.parse::<i64>(), number.parse::<u64>()) {
            (Ok(value), _) => value.into(),
            (_, Ok(value)) => value.into(),
            _ => match number.parse::<f64>() {
                Ok(value) if value.is_finite() => value.into(),
                _ => {
                    return Err(invalid_text(&format!("strconv.ParseFloat: parsing \"{number}\": value out of range")));
                }
            },
        },
    })
}

/// Returns the length of `text` up to the first quote that is not escaped, or up to its end.
pub(super) fn quoted_len(text: &[u8]) -> usize {
    let mut start = 0;
    while let Some(found) = text.get(start..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        if text[start + found] == b'"' {
            return start + found;
        }
        start += found + 2;
    }
    text.len()
}

/// Replaces the escape sequences in the contents of a valid string.
fn unescape(mut text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return text.into();
    }
    let mut out = Vec::with_capacity(text.len());
    loop {
        let units = std::iter::from_fn(|| take_code_unit(&mut text));
        for c in char::decode_utf16(units) {
            out.extend_from_slice(c.unwrap_or(char::REPLACEMENT_CHARACTER).encode_utf8(&mut [0; 4]).as_bytes());
        }
        let (byte, rest) = match text {
            [b'\\', b'b', rest @ ..] => (0x08, rest),
            [b'\\', b'f', rest @ ..] => (0x0c, rest),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', b'r', rest @ ..] => (b'\r', rest),
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (*byte, rest),
            [] => return out.into(),
        };
        out.push(byte);
        text = rest;
    }
}

/// Reads `\uXXXX`.
fn take_code_unit(text: &mut &[u8]) -> Option<u16> {
    let (digits, rest) = text.strip_prefix(b"\\u")?.split_at_checked(4)?;
    let unit = u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    *text = rest;
    Some(unit)
}
