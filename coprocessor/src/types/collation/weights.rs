//! The weights of characters.
//!
//! The tables hold MySQL's weights. Those of `unicode_ci` and `0900_ai_ci` are the primary weights of the Unicode
//! Collation Algorithm's default table (DUCET, © Unicode, Inc.), versions 4.0.0 and 9.0.0.
//! `tests/tidb/collation_tables.py` generates the tables from `WEIGHT_STRING` of every code point.
//!
//! A table is read in place. It divides the code points into blocks of 32, and is little endian:
//!
//! | Part | Contents |
//! |---|---|
//! | count | A `u32`, the number of blocks. Later code points follow the rule of [`Weighting::beyond_table`]. |
//! | blocks | A `u32` each: `offset << 8 \| run << 7 \| width`. The offset counts bytes from the start of the table. |
//! | weights | For each code point of a block, `width` weights of type `u16`, padded with zeros. A run holds only those of its first code point; the last weight increases by one with each further code point. |

use std::cmp::Ordering;

use super::utf8;

const BLOCK_LEN: usize = 32;
const RUN: usize = 1 << 7;

/// The weight of a character that GBK lacks.
pub(super) const NOT_IN_GBK: u16 = b'?' as u16;

static GENERAL: &[u8] = include_bytes!("tables/utf8mb4_general_ci.bin");
static UNICODE_400: &[u8] = include_bytes!("tables/utf8mb4_unicode_ci.bin");
static UNICODE_900: &[u8] = include_bytes!("tables/utf8mb4_0900_ai_ci.bin");
static GBK_CODE: &[u8] = include_bytes!("tables/gbk_bin.bin");
static GBK_CHINESE: &[u8] = include_bytes!("tables/gbk_chinese_ci.bin");

/// A mapping from characters to weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weighting {
    General,
    Unicode400,
    Unicode900,
    /// The weight is the character's code in GBK.
    GbkCode,
    GbkChinese,
}

/// The weights of one character, up to eight. The first is in the lowest 16 bits.
type Weights = u128;

impl Weighting {
    /// Orders two strings by their weights.
    pub(super) fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
        // Equal ASCII prefixes have equal weights and end between characters.
        let same = left.iter().zip(right).take_while(|(a, b)| a == b && a.is_ascii()).count();
        self.of_text(&left[same..]).cmp(self.of_text(&right[same..]))
    }

    /// Appends the weights in big-endian order. GBK's take one byte if they fit.
    pub(super) fn write_sort_key(self, text: &[u8], out: &mut Vec<u8>) {
        let is_gbk = matches!(self, Weighting::GbkCode | Weighting::GbkChinese);
        for weight in self.of_text(text) {
            match u8::try_from(weight) {
                Ok(byte) if is_gbk => out.push(byte),
                _ => out.extend_from_slice(&weight.to_be_bytes()),
            }
        }
    }

    /// Returns whether LIKE takes two characters for the same.
    #[inline]
    pub(super) fn is_like(self, a: u32, b: u32) -> bool {
        if a == b {
            return true;
        }
        let weights = self.of_char(a);
        // In `unicode_ci`, supplementary characters and those with more than four weights match only themselves.
        weights == self.of_char(b) && (self != Weighting::Unicode400 || a.max(b) <= 0xffff && weights >> 64 == 0)
    }

    #[inline]
    fn of_text(self, text: &[u8]) -> impl Iterator<Item = u16> {
        // The Unicode collations skip characters without weights. In the others every character has one weight, which
        // may be 0.
        let has_ignorables = matches!(self, Weighting::Unicode400 | Weighting::Unicode900);
        let mut sequences = utf8::sequences(text);
        let mut pending: Weights = 0;
        std::iter::from_fn(move || {
            while pending == 0 {
                pending = self.of_char(utf8::code_point(sequences.next()?));
                if !has_ignorables {
                    break;
                }
            }
            let weight = pending as u16;
            pending >>= 16;
            Some(weight)
        })
    }

    /// Returns the weights of a code point.
    #[inline]
    pub(super) fn of_char(self, code: u32) -> Weights {
        let table = match self {
            Weighting::General => GENERAL,
            Weighting::Unicode400 => UNICODE_400,
            Weighting::Unicode900 => UNICODE_900,
            Weighting::GbkCode => GBK_CODE,
            Weighting::GbkChinese => GBK_CHINESE,
        };
        look_up(table, code as usize).unwrap_or_else(|| self.beyond_table(code))
    }

    fn beyond_table(self, code: u32) -> Weights {
        match self {
            Weighting::General | Weighting::Unicode400 => 0xfffd,
            // The algorithm's implicit weights for unassigned code points.
            Weighting::Unicode900 => Weights::from((0xfbc0 + (code >> 15)) | (code & 0x7fff | 0x8000) << 16),
            Weighting::GbkCode | Weighting::GbkChinese => NOT_IN_GBK.into(),
        }
    }
}

#[inline]
pub(super) fn look_up(table: &[u8], code: usize) -> Option<Weights> {
    let (words, _) = table.as_chunks();
    let word = |index: usize| u32::from_le_bytes(words[index]) as usize;
    let (number, position) = (code / BLOCK_LEN, code % BLOCK_LEN);
    if number >= word(0) {
        return None;
    }
    let block = word(1 + number);
    let width = block % RUN;
    let (row, increase) = if block & RUN == 0 { (position, 0) } else { (0, position) };
    let (stored, _) = table[(block >> 8) + row * width * 2..][..width * 2].as_chunks();
    let (last, others) = stored.split_last()?;
    let last = Weights::from(u16::from_le_bytes(*last)) + increase as Weights;
    Some(others.iter().rfold(last, |weights, weight| weights << 16 | Weights::from(u16::from_le_bytes(*weight))))
}
