//! Collations and character sets.
//!
//! Strings of every character set are held in UTF-8, and may be malformed. A collation orders them by their bytes, or
//! by the weights of their characters, without contractions or normalisation.

mod charset;
mod gb18030;
mod pattern;
#[cfg(test)]
mod tests;
pub mod utf8;
mod weights;

use std::cmp::Ordering;

pub use charset::Charset;
pub use pattern::Pattern;
use weights::Weighting;

use crate::{Error, Result};

/// A character set and the order of its strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Collation {
    charset: Charset,
    order: Order,
    /// Whether trailing spaces are ignored.
    pads: bool,
    /// Whether the collation's name ends in `_ci`, for case-insensitive.
    named_ci: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// By bytes. To LIKE, each byte is a character.
    Bytes,
    /// By bytes, which for UTF-8 is the order of code points.
    CodePoints,
    Weights(Weighting),
    /// By the bytes in GB18030. To LIKE, each byte of UTF-8 is a character.
    Gb18030,
    /// By weights of up to four bytes, which ignore case and put Chinese characters in the order of their pinyin.
    Gb18030Chinese,
}

impl Collation {
    /// The collation `binary`.
    pub const BINARY: Collation =
        Collation { charset: Charset::Binary, order: Order::Bytes, pads: false, named_ci: false };

    /// Returns the collation with a protocol id, which is negated under the new collation framework. Under the old one
    /// every collation compares bytes without padding. 0 is binary.
    pub fn from_id(id: i32) -> Result<Collation> {
        let (order, pads) = match id {
            0 | -63 => return Ok(Collation::BINARY),
            // Any id of the old framework, and `utf8mb4_0900_bin`.
            1.. | -309 => (Order::CodePoints, false),
            // `utf8mb4_bin`, `utf8_bin`, `ascii_bin` and `latin1_bin`.
            -46 | -83 | -65 | -47 => (Order::CodePoints, true),
            // `utf8mb4_general_ci` and `utf8_general_ci`.
            -45 | -33 => (Order::Weights(Weighting::General), true),
            // `utf8mb4_unicode_ci` and `utf8_unicode_ci`.
            -224 | -192 => (Order::Weights(Weighting::Unicode400), true),
            // `utf8mb4_0900_ai_ci`.
            -255 => (Order::Weights(Weighting::Unicode900), false),
            // `gbk_bin`.
            -87 => (Order::Weights(Weighting::GbkCode), true),
            // `gbk_chinese_ci`.
            -28 => (Order::Weights(Weighting::GbkChinese), true),
            // `gb18030_bin`.
            -249 => (Order::Gb18030, true),
            // `gb18030_chinese_ci`.
            -248 => (Order::Gb18030Chinese, true),
            _ => return Err(Error::plan(format!("the collation with id {id} is not supported"))),
        };
        let id = id.unsigned_abs();
        let named_ci = matches!(id, 28 | 33 | 45 | 192 | 224 | 248 | 255);
        Ok(Collation { charset: Charset::of_collation(id), order, pads, named_ci })
    }

    /// Returns the default collation of the character set with this name, under the new collation framework.
    pub fn default_of(charset: &str) -> Option<Collation> {
        let mut defaults =
            [-63, -46, -83, -65, -47, -28, -248].into_iter().filter_map(|id| Collation::from_id(id).ok());
        defaults.find(|collation| collation.charset.name() == charset)
    }

    /// Orders two strings.
    #[inline]
    pub fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
        let (left, right) = (self.trim(left), self.trim(right));
        match self.order {
            Order::Bytes | Order::CodePoints => left.cmp(right),
            Order::Weights(weighting) => weighting.compare(left, right),
            Order::Gb18030 => gb18030::compare(left, right),
            Order::Gb18030Chinese => gb18030::compare_chinese(left, right),
        }
    }

    /// Appends the sort key, after removing trailing spaces if the collation pads.
    #[inline]
    pub fn write_sort_key(self, text: &[u8], out: &mut Vec<u8>) {
        match self.order {
            Order::Bytes | Order::CodePoints => out.extend_from_slice(self.trim(text)),
            Order::Weights(weighting) => weighting.write_sort_key(self.trim(text), out),
            Order::Gb18030 => gb18030::encode(self.trim(text), out),
            Order::Gb18030Chinese => gb18030::write_chinese_sort_key(self.trim(text), out),
        }
    }

    /// Removes trailing spaces if the collation pads. For a byte-order collation the result is the sort key.
    #[inline]
    pub fn trim(self, text: &[u8]) -> &[u8] {
        if self.pads { utf8::trim_end_spaces(text) } else { text }
    }

    /// Returns the character set.
    pub fn charset(self) -> Charset {
        self.charset
    }

    /// Returns whether the character set is `binary`.
    #[inline]
    pub fn is_binary(self) -> bool {
        self.charset == Charset::Binary
    }

    /// Returns whether the sort key is the string itself, apart from trailing spaces.
    #[inline]
    pub fn is_byte_order(self) -> bool {
        matches!(self.order, Order::Bytes | Order::CodePoints)
    }

    /// Returns whether regular expressions ignore case by default. They do so under the old framework too.
    pub fn regexp_ignores_case(self) -> bool {
        self.named_ci
    }

    /// Returns the length in bytes of the first `count` characters of `text`.
    pub fn prefix_len(self, text: &[u8], count: usize) -> usize {
        if self.is_binary() { count.min(text.len()) } else { utf8::prefix_len(text, count) }
    }
}
