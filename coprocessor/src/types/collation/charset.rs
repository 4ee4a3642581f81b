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
            mapped if mapped == letter || !is_in_unicode_15(letter) || !is_in_unicode_15(mapped) => letter,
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

/// Returns whether a letter with case exists in Unicode 15, by which TiDB maps case.
///
/// Rust's tables follow the newest Unicode. That pairs only a new character with another, and these ranges have no room
/// for one, so the mappings within them never change.
#[rustfmt::skip]
fn is_in_unicode_15(letter: char) -> bool {
    matches!(
        u32::from(letter),
        0x41..=0x377 | 0x37b..=0x37f | 0x386..=0x38a | 0x38c | 0x38e..=0x3a1 | 0x3a3..=0x52f | 0x531..=0x556
            | 0x561..=0x587 | 0x10a0..=0x10c5 | 0x10c7 | 0x10cd | 0x10d0..=0x10ff | 0x13a0..=0x13f5 | 0x13f8..=0x13fd
            | 0x1c80..=0x1c88 | 0x1c90..=0x1cba | 0x1cbd..=0x1cbf | 0x1d79..=0x1f15 | 0x1f18..=0x1f1d | 0x1f20..=0x1f45
            | 0x1f48..=0x1f4d | 0x1f50..=0x1f57 | 0x1f59 | 0x1f5b | 0x1f5d | 0x1f5f..=0x1f7d | 0x1f80..=0x1fb4
            | 0x1fb6..=0x1fc4 | 0x1fc6..=0x1fd3 | 0x1fd6..=0x1fdb | 0x1fe0..=0x1fec | 0x1ff2..=0x1ff4 | 0x1ff6..=0x1ffc
            | 0x2126..=0x2184 | 0x24b6..=0x24e9 | 0x2c00..=0x2cf3 | 0x2d00..=0x2d25 | 0x2d27 | 0x2d2d | 0xa640..=0xa69b
            | 0xa722..=0xa7ca | 0xa7d0..=0xa7d1 | 0xa7d6..=0xa7d9 | 0xa7f5..=0xa7f6 | 0xab53 | 0xab70..=0xabbf
            | 0xfb00..=0xfb06 | 0xfb13..=0xfb17 | 0xff21..=0xff5a | 0x10400..=0x1044f | 0x104b0..=0x104d3
            | 0x104d8..=0x104fb | 0x10570..=0x1057a | 0x1057c..=0x1058a | 0x1058c..=0x10592 | 0x10594..=0x10595
            | 0x10597..=0x105a1 | 0x105a3..=0x105b1 | 0x105b3..=0x105b9 | 0x105bb..=0x105bc | 0x10c80..=0x10cb2
            | 0x10cc0..=0x10cf2 | 0x118a0..=0x118df | 0x16e40..=0x16e7f | 0x1e900..=0x1e943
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
