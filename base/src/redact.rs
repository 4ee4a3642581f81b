//! Finds user data in text, and hides it for `security.redact-info-log`.
//!
//! An error's text goes both to a client, which needs it whole, and to the log. Much of it comes from RocksDB, raft-rs, PD
//! or derived `Debug` output. So nothing is hidden where the text is made. The log passes every field through [`field`],
//! which treats as user data everything that has one of the forms in which programs print bytes:
//!
//! - a string in double or single quotes, with or without a leading `b`;
//! - a list of numbers up to 255 in square brackets;
//! - hexadecimal digits, unless they could be a word or a decimal `u64` that does not follow a word such as `key`.
//!
//! **Put a key or value in double quotes when you format it**, as [`Quoted`] does.

use std::fmt::{self, Display, Write as _};
use std::sync::atomic::{AtomicU8, Ordering};

/// The last words of field names and phrases that announce user data.
const DATA_WORDS: [&str; 8] = ["key", "keys", "value", "values", "prefix", "primary", "start", "end"];
/// The words that announce a list of IDs.
const ID_WORDS: [&str; 7] = ["stores", "regions", "peers", "voters", "learners", "members", "files"];
/// Fields that hold the operator's own settings, or IDs and hashes in a form that data could have.
const PLAIN_FIELDS: [&str; 9] = ["path", "dir", "certificate", "address", "sources", "failed", "alive", "own", "other"];
/// Precedes the ID of a master key, which is a setting but has the form of data.
const KMS_KEY: &str = "KMS key `";
/// The digits of `u64::MAX`.
const DECIMAL_DIGITS_MAX: usize = 20;

static MODE: AtomicU8 = AtomicU8::new(Mode::Off as u8);

/// What takes the place of user data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// It stays as it is.
    #[default]
    Off,
    /// `?`.
    On,
    /// `‹HEX›`, which a later step can remove.
    Marker,
}

/// Sets the mode of this process.
pub fn set_mode(mode: Mode) {
    MODE.store(mode as u8, Ordering::Relaxed);
}

/// Returns the mode of this process.
pub fn mode() -> Mode {
    [Mode::Off, Mode::On, Mode::Marker][usize::from(MODE.load(Ordering::Relaxed))]
}

/// Returns whether this process hides user data.
pub fn is_enabled() -> bool {
    mode() != Mode::Off
}

/// Formats a key or value as upper-case hexadecimal digits in double quotes.
pub struct Quoted<'a>(pub &'a [u8]);

impl Display for Quoted<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "\"{}\"", hex(self.0))
    }
}

/// Returns the replacement for `bytes`, which are all user data.
pub fn data(mode: Mode, bytes: &[u8]) -> String {
    match mode {
        Mode::Off => hex(bytes),
        Mode::On => "?".into(),
        Mode::Marker => format!("‹{}›", hex(bytes)),
    }
}

/// Hides the user data in the formatted value of a log field. A field with a name such as `start_key` is all data.
pub fn field(mode: Mode, name: &str, value: &str) -> String {
    let last_word = name.rsplit(['_', '.']).next().unwrap_or(name);
    let whole = quoted(value).filter(|(_, length)| *length == value.len()).map(|(bytes, _)| bytes);
    if mode == Mode::Off || PLAIN_FIELDS.contains(&name) {
        value.into()
    } else if DATA_WORDS.contains(&last_word) && name != "start" {
        data(mode, &whole.or_else(|| unhex(value)).unwrap_or_else(|| value.into()))
    } else if name == "panic" {
        // The standard library's messages quote strings with backticks.
        text(mode, &value.replace('`', "'"))
    } else if let Some(message) = whole.filter(|_| value.starts_with('"') && matches!(name, "error" | "reason")) {
        format!("{:?}", text(mode, &String::from_utf8_lossy(&message)))
    } else {
        scan(mode, name, value)
    }
}

/// Hides the user data in a message.
pub fn text(mode: Mode, message: &str) -> String {
    if mode == Mode::Off { message.into() } else { scan(mode, "", message) }
}

fn scan<'a>(mode: Mode, mut last_word: &'a str, mut rest: &'a str) -> String {
    let (mut out, mut follows_word) = (String::with_capacity(rest.len()), false);
    while let Some(first) = rest.chars().next() {
        if let Some((id, after)) = rest.strip_prefix(KMS_KEY).and_then(|rest| rest.split_once('`')) {
            out.extend([KMS_KEY, id, "`"]);
            (rest, last_word) = (after, "");
            continue;
        }
        let word = &rest[..rest.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(rest.len())];
        let follows = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(last_word));
        let found = match first {
            // An apostrophe.
            '\'' if follows_word => None,
            '\'' => Some(single_quoted(rest)),
            '[' if !follows(&ID_WORDS) => byte_list(rest),
            _ => quoted(rest).or_else(|| Some((hex_word(word, follows(&DATA_WORDS))?, word.len()))),
        };
        let length = found.as_ref().map_or(word.len().max(first.len_utf8()), |(_, length)| *length);
        match &found {
            Some((bytes, _)) => out += &data(mode, bytes),
            None => out += &rest[..length],
        }
        follows_word = found.is_none() && !word.is_empty();
        if follows_word {
            last_word = word;
        }
        rest = &rest[length..];
    }
    out
}

/// Parses a string with the escapes of Rust, Go or protobuf's text format. Returns its bytes and the length of its text.
/// Without a closing quote it takes all of `text`.
fn quoted(text: &str) -> Option<(Vec<u8>, usize)> {
    let mut rest = text.strip_prefix("b\"").or_else(|| text.strip_prefix('"'))?.as_bytes();
    let mut bytes = Vec::new();
    loop {
        let number = |digits: &[u8], radix| u8::from_str_radix(str::from_utf8(digits).ok()?, radix).ok();
        let (byte, length) = match rest {
            [] | [b'"', ..] => break,
            [b'\\', b'x', a, b, ..] if let Some(byte) = number(&[*a, *b], 16) => (byte, 4),
            [b'\\', a, b, c, ..] if let Some(byte) = number(&[*a, *b, *c], 8) => (byte, 4),
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', b'0', ..] => (0, 2),
            [b'\\', byte, ..] => (*byte, 2),
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
    // The output of `Quoted` is in hexadecimal already.
    let may_be_hex = text.starts_with('"') && !bytes.iter().any(u8::is_ascii_lowercase);
    let digits = str::from_utf8(&bytes).ok().filter(|_| may_be_hex).and_then(unhex);
    Some((digits.unwrap_or(bytes), text.len() - rest.len().saturating_sub(1)))
}

/// SQL errors do not escape the quotes within a value, so it ends only at the last one. After a double quote, that one
/// might be an apostrophe within another value, so the rest of `text` is taken too.
fn single_quoted(text: &str) -> (Vec<u8>, usize) {
    let inner = &text[1..];
    let first = inner.split_once('\'').and_then(|(digits, rest)| rest.starts_with(" seq:").then_some(digits));
    // RocksDB's internal keys.
    if let Some((bytes, digits)) = first.and_then(unhex).zip(first) {
        return (bytes, digits.len() + 2);
    }
    match inner.rsplit_once('\'') {
        Some((value, rest)) if rest.is_empty() || !value.contains('"') => (value.into(), value.len() + 2),
        _ => (inner.into(), text.len()),
    }
}

/// Parses the `Debug` output of a byte slice.
fn byte_list(text: &str) -> Option<(Vec<u8>, usize)> {
    let end = 1 + text[1..].find(|c: char| !c.is_ascii_digit() && c != ',' && !c.is_ascii_whitespace())?;
    let numbers = text[1..end].split([',', ' ', '\n']).filter(|number| !number.is_empty());
    let bytes: Vec<u8> = numbers.map(|number| number.parse().ok()).collect::<Option<_>>()?;
    (text[end..].starts_with(']') && !bytes.is_empty()).then_some((bytes, end + 1))
}

fn hex_word(word: &str, is_announced: bool) -> Option<Vec<u8>> {
    if let Some(digits) = word.strip_prefix("0x") {
        return unhex(digits);
    }
    let has = |class: fn(&u8) -> bool| word.as_bytes().iter().any(class);
    let is_mixed = has(u8::is_ascii_digit) && has(u8::is_ascii_alphabetic) && word.len() >= 4;
    let is_word = !has(u8::is_ascii_digit) && has(u8::is_ascii_lowercase) && word.len() < 8;
    unhex(word).filter(|_| is_mixed || (is_announced && !is_word) || word.len() > DECIMAL_DIGITS_MAX)
}

fn unhex(digits: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let byte = |pair: &[u8]| Some((digit(pair.first()?)? * 16 + digit(pair.get(1)?)?) as u8);
    digits.as_bytes().chunks(2).map(byte).collect::<Option<Vec<u8>>>().filter(|bytes| !bytes.is_empty())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut digits, byte| {
        // Writing into a String does not fail.
        let _ = write!(digits, "{byte:02X}");
        digits
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_bytes_is_hidden_or_marked() {
        let cases = [
            (r#"Region { id: 7, start_key: b"a\"\xff\0" }"#, "Region { id: 7, start_key: ‹6122FF00› }"),
            (r#"region is stale: start_key:"t\200\000" version:3"#, "region is stale: start_key:‹748000› version:3"),
            (r#"region 4: ["6162", "") lost all data"#, "region 4: [‹6162›, ‹›) lost all data"),
            ("split key [104, 105] is out of order", "split key ‹6869› is out of order"),
            (
                "out-of-order keys: '6162' seq:9, type:1 vs '61' seq:8",
                "out-of-order keys: ‹6162› seq:9, type:1 vs ‹61› seq:8",
            ),
            ("Truncated incorrect DOUBLE value: 'a'b'", "Truncated incorrect DOUBLE value: ‹612762›"),
            (
                "key 7573 is beyond 7A6B, 0x01 and 3131313131313131313131",
                "key ‹7573› is beyond ‹7A6B›, ‹01› and ‹3131313131313131313131›",
            ),
            ("cut short: \"ab", "cut short: ‹6162›"),
        ];
        for (message, marked) in cases {
            assert_eq!(text(Mode::Marker, message), marked);
            let hidden: Vec<_> = marked.split('‹').map(|part| part.rsplit('›').next().unwrap_or(part)).collect();
            assert_eq!(text(Mode::On, message), hidden.join("?"));
            assert_eq!(text(Mode::Off, message), message);
        }
    }

    #[test]
    fn causes_ids_and_timestamps_stay() {
        for message in [
            "the store's disks of stores [1, 4] are full; it can't add a key because of `log.level`",
            "transaction 449581234567890123 of region 1024 at 127.0.0.1:20160 in a dead decade",
            "Decrypt with the KMS key `1234abcd-12ab-34cd-56ef-1234567890ab` failed",
            "IO error: No space left on device: While appending to file: /data/engine/000012.sst [JOB 3] []",
        ] {
            assert_eq!(text(Mode::On, message), message);
        }
    }

    #[test]
    fn a_field_is_judged_by_its_name_and_its_text() {
        let cases = [
            ("start_key", "plain words", "?"),
            ("regions", "[2, 14]", "[2, 14]"),
            ("bound", "[2, 14]", "?"),
            ("path", "/data/a1b2", "/data/a1b2"),
            ("error", r#""cannot read \"k\"\n""#, r#""cannot read ?\n""#),
            ("anything", r#""k""#, "?"),
            ("panic", "byte index 1 is out of bounds of `k`", "byte index 1 is out of bounds of ?"),
            ("panic", r#"called `unwrap()` on Key("it's a word")"#, "called ?"),
        ];
        for (name, value, expected) in cases {
            assert_eq!(field(Mode::On, name, value), expected);
        }
    }

    #[test]
    fn nothing_remains_of_random_bytes() {
        let mut rng = crate::Prng::new(1);
        for _ in 0..2000 {
            let alphabet = b"\"'\\[], 017abfx\n\0\x80\xc3\xa9";
            let key: Vec<u8> = (0..=rng.below(9)).map(|_| alphabet[rng.below(19) as usize]).collect();
            let lossy = String::from_utf8_lossy(&key);
            let escaped = format!("\"{}\"", key.escape_ascii());
            for form in [format!("{key:?}"), format!("{lossy:?}"), Quoted(&key).to_string(), escaped] {
                assert_eq!(text(Mode::On, &format!("at {form}, region 2")), "at ?, region 2", "{form}");
                let after_single_quotes = text(Mode::On, &format!("bad value 'v' at {form}"));
                assert!(["bad value ?", "bad value ? at ?"].contains(&&*after_single_quotes), "{after_single_quotes}");
            }
            assert_eq!(text(Mode::Marker, &format!("b\"{}\"", key.escape_ascii())).chars().next(), Some('‹'));
            // Any text is accepted.
            text(Mode::Marker, &lossy);
        }
    }
}
