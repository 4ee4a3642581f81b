//! Character sets: conversion from and to their own encodings, and letter case.

use super::weights::{NOT_IN_GBK, Weighting};
use super::{gb18030, utf8};

/// A character set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[allow(missing_docs, reason = "MySQL's names")]
#[strum(serialize_all = "lowercase")]
pub enum Charset {
    Binary,
    Ascii,
    /// TiDB stores any bytes in it, and reads them as UTF-8.
    Latin1,
    Utf8,
    Utf8Mb4,
    Gbk,
    Gb18030,
}

impl Charset {
    /// Returns the character set of the collation with a MySQL id.
    pub(super) fn of_collation(id: u32) -> Charset {
        match id {
            63 => Charset::Binary,
            11 | 65 => Charset::Ascii,
            5 | 8 | 15 | 31 | 47..=49 | 94 => Charset::Latin1,
            33 | 76 | 83 | 192..=223 => Charset::Utf8,
            28 | 87 => Charset::Gbk,
            248..=250 => Charset::Gb18030,
            _ => Charset::Utf8Mb4,
        }
    }

    /// Returns MySQL's name.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Converts a string to the character set's own encoding. `Err` holds the first character that the set lacks.
    pub fn encode(self, text: &[u8]) -> Result<Vec<u8>, &[u8]> {
        let invalid = match self {
            Charset::Binary | Charset::Latin1 => None,
            Charset::Ascii => utf8::sequences(text).find(|sequence| !sequence.is_ascii()),
            Charset::Utf8 | Charset::Utf8Mb4 => text.utf8_chunks().next().and_then(|chunk| chunk.invalid().get(..1)),
            Charset::Gbk => return encode_gbk(text),
            Charset::Gb18030 => {
                let mut bytes = Vec::with_capacity(text.len());
                gb18030::encode(text, &mut bytes);
                return Ok(bytes);
            }
        };
        invalid.map_or_else(|| Ok(text.to_vec()), Err)
    }

    /// Converts bytes in the character set's own encoding to a string. Returns `None` if they are malformed.
    pub fn decode(self, bytes: &[u8]) -> Option<Vec<u8>> {
        match self {
            Charset::Gbk => decode_gbk(bytes),
            Charset::Gb18030 => gb18030::decode(bytes),
            _ => self.encode(bytes).ok(),
        }
    }

    /// Maps each character to one upper-case character.
    pub fn to_upper(self, text: &[u8]) -> Vec<u8> {
        match self {
            _ if text.is_ascii() => text.to_ascii_uppercase(),
            Charset::Gb18030 => {
                self.map_case(text, |letter| if VARIANTS.contains(letter) { letter } else { upper(letter) })
            }
            _ => self.map_case(text, upper),
        }
    }

    /// Maps each character to one lower-case character.
    pub fn to_lower(self, text: &[u8]) -> Vec<u8> {
        match self {
            _ if text.is_ascii() => text.to_ascii_lowercase(),
            Charset::Gb18030 => {
                self.map_case(text, |letter| lower(if VARIANTS.contains(letter) { upper(letter) } else { letter }))
            }
            _ => self.map_case(text, lower),
        }
    }

    fn map_case(self, text: &[u8], map: fn(char) -> char) -> Vec<u8> {
        let convert = |letter| match map(letter) {
            mapped if mapped == letter || is_recent_capital(letter) || is_recent_capital(mapped) => letter,
            _ if self == Charset::Gbk && CASELESS_IN_GBK.contains(letter) => letter,
            mapped if self == Charset::Gb18030 && is_caseless_in_gb18030(letter, mapped) => letter,
            mapped => mapped,
        };
        utf8::repair(text).chars().map(convert).collect::<String>().into_bytes()
    }
}

/// Pinyin letters and Roman numerals that GBK has in only one case.
const CASELESS_IN_GBK: &str = "āáǎàēéěèīíǐìōóǒòūúǔùǖǘǚǜüêńňⅪⅫ";

/// Second forms of small letters. In `gb18030` they have no capital, and their lower case is the usual form.
const VARIANTS: &str = "\u{b5}ǅǈǋǲςϐϑϕϖϰϱϵẛ\u{1fbe}";

/// Returns whether a mapping is missing in `gb18030`, whose table of cases is that of an early version of Unicode.
fn is_caseless_in_gb18030(letter: char, mapped: char) -> bool {
    #[rustfmt::skip]
    let is_later_capital = |letter: char| matches!(
        u32::from(letter),
        0x37f | 0x526..=0x52e | 0x10c7 | 0x10cd | 0x13a0..=0x13f5 | 0x1c90..=0x1cbf | 0x2cf2 | 0xa660 | 0xa698..=0xa69a
            | 0xa78d | 0xa790..=0xa7be | 0xa7c2..=0xa7c9 | 0xa7f5 | 0x104b0..=0x104d3 | 0x10c80..=0x10cb2
            | 0x118a0..=0x118bf | 0x16e40..=0x16e5f | 0x1e900..=0x1e921
    );
    matches!(u32::from(letter), 0x1c80..=0x1c88 | 0x1d79 | 0x1d7d)
        || is_later_capital(letter)
        || is_later_capital(mapped)
}

/// Returns whether a capital letter is newer than Unicode 15, by which TiDB maps case.
fn is_recent_capital(letter: char) -> bool {
    matches!(
        u32::from(letter),
        0x1c89 | 0xa7cb | 0xa7cc | 0xa7ce | 0xa7d2 | 0xa7d4 | 0xa7da | 0xa7dc | 0x10d50..=0x10d65 | 0x16ea0..=0x16eb8
    )
}

/// Unicode's simple mapping. It differs from Rust's full one where that has several characters.
fn upper(letter: char) -> char {
    let code = u32::from(letter);
    let mut full = letter.to_uppercase();
    let simple = match code {
        // Greek vowels with an iota subscript.
        0x1f80..=0x1faf => char::from_u32(code | 8),
        0x1fb3 | 0x1fc3 | 0x1ff3 => char::from_u32(code + 9),
        _ if full.len() == 1 => full.next(),
        _ => None,
    };
    simple.unwrap_or(letter)
}

/// Unicode's simple mapping. Only `İ` has a longer full one, which starts with the simple one.
fn lower(letter: char) -> char {
    letter.to_lowercase().next().unwrap_or(letter)
}

/// Returns the two-byte code of a character.
pub(super) fn gbk_code(character: char) -> Option<u16> {
    Some(Weighting::GbkCode.of_char(character.into()) as u16).filter(|code| *code != NOT_IN_GBK)
}

fn encode_gbk(text: &[u8]) -> Result<Vec<u8>, &[u8]> {
    let mut bytes = Vec::with_capacity(text.len());
    for sequence in utf8::sequences(text) {
        if sequence.is_ascii() {
            bytes.extend_from_slice(sequence);
        } else {
            let code = bstr::decode_utf8(sequence).0.and_then(gbk_code).ok_or(sequence)?;
            bytes.extend_from_slice(&code.to_be_bytes());
        }
    }
    Ok(bytes)
}

fn decode_gbk(bytes: &[u8]) -> Option<Vec<u8>> {
    let text = encoding_rs::GBK.decode_without_bom_handling_and_without_replacement(bytes)?;
    // The web's GBK also has a one-byte euro sign, private-use characters and four-byte codes. TiDB decodes the
    // two-byte euro sign, although it encodes none.
    let encoded_len = |character: char| match character {
        ..='\x7f' => Some(1),
        '€' => Some(2),
        _ => gbk_code(character).map(|_| 2),
    };
    let len: usize = text.chars().map(encoded_len).sum::<Option<_>>()?;
    (len == bytes.len()).then(|| text.into_owned().into_bytes())
}
