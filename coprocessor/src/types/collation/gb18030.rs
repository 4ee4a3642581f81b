//! The encoding GB 18030-2022, which gives every character a code of one, two or four bytes, and its collations.

use std::cmp::Ordering;

use encoding_rs::GB18030;

use super::charset::gbk_code;
use super::{utf8, weights};

static CHINESE_WEIGHTS: &[u8] = include_bytes!("tables/gb18030_chinese_ci.bin");
/// The difference between the weight and the code point of a character beyond that table.
const WEIGHT_OFFSET: u32 = 0xff01_e248;

/// The private-use characters for which the standard differs from the web's GB18030, which `encoding_rs` implements.
///
/// The edition of 2022 gave the two-byte codes of 18 of them to regular characters, and gave them the four-byte codes
/// that those had. The web took over only the first half of that exchange.
#[rustfmt::skip]
const EXCEPTIONS: [(char, u32); 19] = [
    ('\u{e5e5}', 0xa3a0),
    ('\u{e78d}', 0x8431_8236), ('\u{e78e}', 0x8431_8238), ('\u{e78f}', 0x8431_8237), ('\u{e790}', 0x8431_8239),
    ('\u{e791}', 0x8431_8330), ('\u{e792}', 0x8431_8331), ('\u{e793}', 0x8431_8332), ('\u{e794}', 0x8431_8333),
    ('\u{e795}', 0x8431_8334), ('\u{e796}', 0x8431_8335),
    ('\u{e81e}', 0x8235_9037), ('\u{e826}', 0x8235_9038), ('\u{e82b}', 0x8235_9039), ('\u{e82c}', 0x8235_9130),
    ('\u{e832}', 0x8235_9131), ('\u{e843}', 0x8235_9132), ('\u{e854}', 0x8235_9133), ('\u{e864}', 0x8235_9134),
];

/// Orders two strings by their bytes in GB18030.
pub(super) fn compare(left: &[u8], right: &[u8]) -> Ordering {
    encoded(left).cmp(encoded(right))
}

/// Appends a string in GB18030. Each invalid byte counts as U+FFFD.
pub(super) fn encode(text: &[u8], out: &mut Vec<u8>) {
    out.extend(encoded(text));
}

/// Orders two strings in `gb18030_chinese_ci`.
pub(super) fn compare_chinese(left: &[u8], right: &[u8]) -> Ordering {
    mapped(left, chinese_weight).cmp(mapped(right, chinese_weight))
}

pub(super) fn write_chinese_sort_key(text: &[u8], out: &mut Vec<u8>) {
    out.extend(mapped(text, chinese_weight));
}

pub(super) fn chinese_weight(character: char) -> u32 {
    let Some(stored) = weights::look_up(CHINESE_WEIGHTS, character as usize) else {
        return WEIGHT_OFFSET + u32::from(character);
    };
    // Only a weight of four bytes starts with 0xFF. The table has it as two weights, of which the second may be zero.
    let (first, second) = (u32::from(stored as u16), u32::from((stored >> 16) as u16));
    if first < 0xff00 { first } else { first << 16 | second }
}

fn encoded(text: &[u8]) -> impl Iterator<Item = u8> {
    mapped(text, code_of)
}

/// Returns the numbers of all characters in big-endian order, each without its leading zeros.
fn mapped(mut text: &[u8], number_of: impl Fn(char) -> u32) -> impl Iterator<Item = u8> {
    let characters = std::iter::from_fn(move || {
        let (character, len) = utf8::first_char(text)?;
        text = &text[len..];
        Some(character)
    });
    characters
        .map(number_of)
        .flat_map(|code| code.to_be_bytes().into_iter().skip((code | 1).leading_zeros() as usize / 8))
}

/// Converts GB18030 to UTF-8. Returns `None` if the bytes are malformed.
pub(super) fn decode(mut bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = String::with_capacity(bytes.len());
    while !bytes.is_empty() {
        let len = match bytes {
            [..=0x7f, ..] => 1,
            [0x81..=0xfe, b'0'..=b'9', ..] => 4,
            [0x81..=0xfe, ..] => 2,
            _ => return None,
        };
        let sequence = bytes.split_off(..len)?;
        match EXCEPTIONS.iter().find(|(_, code)| *code == big_endian(sequence)) {
            Some((character, _)) => text.push(*character),
            None => text.push_str(&GB18030.decode_without_bom_handling_and_without_replacement(sequence)?),
        }
    }
    Some(text.into_bytes())
}

fn code_of(character: char) -> u32 {
    if character.is_ascii() {
        return character.into();
    }
    // GBK is a subset, and its table is faster than the searches of `encoding_rs`.
    if let Some(code) = gbk_code(character) {
        return code.into();
    }
    if let Some((_, code)) = EXCEPTIONS.iter().find(|(exception, _)| *exception == character) {
        return *code;
    }
    let (mut source, mut code) = ([0; 4], [0; 4]);
    let source = character.encode_utf8(&mut source);
    let (_, _, len) = GB18030.new_encoder().encode_from_utf8_without_replacement(source, &mut code, true);
    big_endian(&code[..len])
}

fn big_endian(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |code, byte| code << 8 | u32::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_of(text: &str) -> Vec<u8> {
        encoded(text.as_bytes()).collect()
    }

    #[test]
    fn codes_are_those_of_the_edition_of_2022() {
        for (text, code) in [
            ("\0a", "0061"),
            ("中€", "d6d0a2e3"),
            ("\u{80}\u{fffd}", "813081308431a437"),
            ("😀\u{10ffff}", "9439fc36e3329a35"),
            ("\u{fe10}\u{e78d}", "a6d984318236"),
            ("\u{9fbb}\u{e864}", "fea082359134"),
            ("\u{1e3f}\u{e7c7}", "a8bc8135f437"),
            ("\u{3000}\u{e5e5}", "a1a1a3a0"),
        ] {
            assert_eq!(hex::encode(bytes_of(text)), code, "{text:?}");
        }
    }

    #[test]
    fn every_character_is_decoded_from_its_code() {
        for character in ('\0'..='\u{ffff}').chain(('\u{10000}'..=char::MAX).step_by(97)) {
            let text = character.to_string();
            assert_eq!(decode(&bytes_of(&text)).as_deref(), Some(text.as_bytes()), "{character:?}");
        }
    }

    #[test]
    fn malformed_bytes_are_not_decoded() {
        for bytes in ["80", "ff40", "d6", "d67f", "d620", "813081", "81308140", "8431a530", "e3329a36"] {
            assert_eq!(decode(&hex::decode(bytes).expect("hexadecimal")), None, "{bytes}");
        }
    }
}
