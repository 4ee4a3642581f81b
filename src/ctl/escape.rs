//! The notations of keys and values on the command line and on the terminal.
//!
//! `\xNN` is the only escape in a key. Any other backslash in an argument stands for itself, so `C:\temp` needs no
//! care. A printed key is ordinary text where possible, and parses back to the same bytes.

use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use regex::Regex;

/// Returns whether a character is visible: not a control or format character, nor a space other than ASCII's.
fn is_visible(character: char) -> bool {
    static INVISIBLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"[\p{Other}\p{Separator}]").expect("a pattern"));
    if character.is_ascii() {
        return !character.is_ascii_control();
    }
    !INVISIBLE.is_match(character.encode_utf8(&mut [0; 4]))
}

fn push_escaped(out: &mut String, bytes: &[u8]) {
    // Writing to a string cannot fail.
    out.extend(bytes.iter().map(|byte| format!("\\x{byte:02x}")));
}

/// Escapes invalid UTF-8 and invisible non-ASCII characters. `push_ascii` gets each ASCII byte with its offset.
fn escape_with(bytes: &[u8], push_ascii: impl Fn(&mut String, usize, u8)) -> String {
    let (mut out, mut offset) = (String::with_capacity(bytes.len()), 0);
    for chunk in bytes.utf8_chunks() {
        for (index, character) in chunk.valid().char_indices() {
            match u8::try_from(character) {
                Ok(byte) if byte.is_ascii() => push_ascii(&mut out, offset + index, byte),
                _ if is_visible(character) => out.push(character),
                _ => push_escaped(&mut out, character.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        push_escaped(&mut out, chunk.invalid());
        offset += chunk.valid().len() + chunk.invalid().len();
    }
    out
}

fn push_byte(out: &mut String, byte: u8, is_escaped: bool) {
    if is_escaped { push_escaped(out, &[byte]) } else { out.push(char::from(byte)) }
}

/// Formats a key so that [`parse_key`] restores it, also after it was copied from a terminal into an argument.
pub(crate) fn key(bytes: &[u8]) -> String {
    let resembles_flag = bytes.starts_with(b"--") || bytes.starts_with(b"-h");
    escape_with(bytes, |out, offset, byte| {
        let is_escaped = match byte {
            b'\\' => true,
            b' ' => offset == 0 || offset + 1 == bytes.len(),
            b'-' => offset == 0 && resembles_flag,
            _ => byte.is_ascii_control(),
        };
        push_byte(out, byte, is_escaped);
    })
}

/// Formats a value on one line, with the escapes `\t`, `\r`, `\n`, `\\`, `\'`, `\"` and `\xNN`.
pub(super) fn value(bytes: &[u8]) -> String {
    escape_with(bytes, |out, _, byte| out.extend(byte.escape_ascii().map(char::from)))
}

/// Makes text from the cluster safe for one line of a terminal. Applying it twice changes nothing.
pub(super) fn line(text: &str) -> String {
    escape_with(text.as_bytes(), |out, _, byte| push_byte(out, byte, byte.is_ascii_control()))
}

/// Like [`line()`], but keeps line feeds and tabs.
pub(crate) fn lines(text: &str) -> String {
    let is_escaped = |byte: u8| byte.is_ascii_control() && !matches!(byte, b'\n' | b'\t');
    escape_with(text.as_bytes(), |out, _, byte| push_byte(out, byte, is_escaped(byte)))
}

/// Serializes JSON on one line, with `\u` escapes also for the invisible characters that JSON allows in strings.
pub(super) fn json(value: &serde_json::Value) -> String {
    let mut out = String::new();
    for character in value.to_string().chars() {
        if is_visible(character) {
            out.push(character);
        } else {
            out.extend(character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        }
    }
    out
}

/// Replaces each `\xNN` in an argument by its byte.
pub(super) fn parse_key(argument: &[u8]) -> Vec<u8> {
    unescape_with(argument, hex_escape)
}

/// Parses a key with the escapes of a Go string, which is `pd-ctl`'s format `encode`.
pub(super) fn parse_go_key(argument: &[u8]) -> Vec<u8> {
    let octal = |rest: &[u8]| u8::from_str_radix(digits(rest.get(..3)?)?, 8).ok().map(|byte| (byte, 3));
    let named = |rest: &[u8]| {
        let index = br#"abtnvfr\'""#.iter().position(|name| rest.first() == Some(name))?;
        Some((b"\x07\x08\t\n\x0b\x0c\r\\'\""[index], 1))
    };
    unescape_with(argument, |rest| hex_escape(rest).or_else(|| octal(rest)).or_else(|| named(rest)))
}

/// Parses hexadecimal digits of either case.
pub(super) fn parse_hex(argument: &[u8]) -> Result<Vec<u8>> {
    hex::decode(argument).ok().with_context(|| format!("`{}` is not an even number of hex digits", value(argument)))
}

fn digits(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn hex_escape(rest: &[u8]) -> Option<(u8, usize)> {
    u8::from_str_radix(digits(rest.strip_prefix(b"x")?.get(..2)?)?, 16).ok().map(|byte| (byte, 3))
}

/// `escape` gets the bytes after a backslash, and returns the byte that they start with and how many it has read.
fn unescape_with(mut rest: &[u8], escape: impl Fn(&[u8]) -> Option<(u8, usize)>) -> Vec<u8> {
    let mut out = Vec::with_capacity(rest.len());
    while let Some((&first, after)) = rest.split_first() {
        let (byte, length) = (first == b'\\').then(|| escape(after)).flatten().unwrap_or((first, 0));
        out.push(byte);
        rest = &after[length..];
    }
    out
}

#[cfg(test)]
mod tests {
    use base::Prng;

    use super::*;

    /// Returns bytes that are rich in escapes, parts of escapes, and valid and broken UTF-8.
    fn arbitrary(prng: &mut Prng) -> Vec<u8> {
        let ascii = "\\|x|\\x|\\x5c|0|5c|f|t|-|h| |\t|\n|\x1b|\x7f|'|\"";
        let pieces: Vec<&str> = ascii.split('|').chain(["é", "键", "\u{9b}", "\u{202e}", "\u{301}", "😀"]).collect();
        let mut bytes = Vec::new();
        for _ in 0..prng.below(10) {
            match prng.below(5) {
                0 => bytes.push(prng.next_u64().to_le_bytes()[0]),
                _ => bytes.extend(prng.pick(&pieces).expect("pieces").bytes()),
            }
        }
        bytes
    }

    #[test]
    fn a_printed_key_parses_back_and_nothing_printed_is_invisible() {
        for seed in 0..20_000 {
            let bytes = arbitrary(&mut Prng::new(seed));
            let printed = key(&bytes);
            assert_eq!(parse_key(printed.trim().as_bytes()), bytes, "seed {seed}: {printed}");
            assert!(!printed.starts_with("--") && !printed.starts_with("-h"), "seed {seed}: {printed}");
            assert_eq!(parse_go_key(value(&bytes).as_bytes()), bytes, "seed {seed}");
            let text = String::from_utf8_lossy(&bytes);
            let document = json(&text.as_ref().into());
            assert_eq!(serde_json::from_str::<String>(&document).expect("JSON"), text, "seed {seed}");
            for shown in [printed, value(&bytes), line(&text), document] {
                assert!(!shown.contains(|c: char| c.is_control() || c == '\u{202e}'), "seed {seed}: {shown:?}");
            }
        }
    }

    #[test]
    fn text_stays_readable() {
        for text in ["user:1", "a b", "-5", "it's \"so\"", "größe", "键", "नमस्ते", "😀"] {
            assert_eq!(key(text.as_bytes()), text);
        }
        assert_eq!(key(b" a\\b\t\xff\xc2\xa0 "), r"\x20a\x5cb\x09\xff\xc2\xa0\x20");
        assert_eq!(key(b"--hex"), r"\x2d-hex");
        assert_eq!(value("é\n\"\\\0".as_bytes()), r#"é\n\"\\\x00"#);
        assert_eq!(lines("a\tb\x1b[2J\r\n"), "a\tb\\x1b[2J\\x0d\n");
    }

    #[test]
    fn a_backslash_outside_of_a_hex_escape_stands_for_itself() {
        for argument in [r"C:\temp\new", r"\\host\share", r"a\", r"\x", r"\x4", r"\xyz", r"\x+1", r"\000"] {
            assert_eq!(parse_key(argument.as_bytes()), argument.as_bytes());
        }
        assert_eq!(parse_key(br"\x00\xFf\\x41"), b"\0\xff\\A");
        assert_eq!(parse_go_key(br"t\200\000\x5f\n\\\400"), b"t\x80\0_\n\\\\400");
    }
}
