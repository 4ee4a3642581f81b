//! The values of index entries.
//!
//! ```text
//!  short       '0', or the handle of a unique entry                 at most 9 bytes
//!  version 0   tail length, options, tail (padding or the handle)
//!  version 1   tail length, 0x7D, 1, options, tail                  tables with a common handle
//!  options     [0x7F, u16 length, common handle] [0x7E, partition id] [restored data, as a row of version 2]
//! ```

use super::datum::{decode_i64, take, take_array};
use crate::{Error, Result};

const SHORT_LEN_MAX: usize = 9;
const VERSION: u8 = 0x7D;
pub(crate) const PARTITION_ID: u8 = 0x7E;
const COMMON_HANDLE: u8 = 0x7F;

/// The parts of an index value.
#[derive(Debug, Default)]
pub(crate) struct IndexValue<'a> {
    /// The integer handle of a unique entry.
    pub(crate) int_handle: Option<i64>,
    /// The datums of a unique entry's common handle.
    pub(crate) common_handle: Option<&'a [u8]>,
    /// The partition of the row, in a global index.
    pub(crate) partition_id: Option<i64>,
    /// The original values of strings, of which the key has only sort keys. Empty if there are none.
    pub(crate) restored: &'a [u8],
    /// Whether `restored` has only the number of trailing spaces for a string with a byte-order collation.
    pub(crate) restores_spaces: bool,
}

impl<'a> IndexValue<'a> {
    pub(crate) fn parse(value: &'a [u8]) -> Result<IndexValue<'a>> {
        let handle_in = |bytes: &[u8]| bytes.first_chunk().copied().map(i64::from_be_bytes);
        if value.len() <= SHORT_LEN_MAX {
            return Ok(IndexValue { int_handle: handle_in(value), ..IndexValue::default() });
        }
        let options_len = (value.len() - 1).checked_sub(usize::from(value[0]));
        let (mut options, tail) = value[1..].split_at(options_len.ok_or_else(|| Error::corrupt("an index value"))?);
        let mut parsed = IndexValue { int_handle: handle_in(tail), ..IndexValue::default() };
        match options {
            [VERSION, 1, rest @ ..] => (options, parsed.restores_spaces) = (rest, true),
            [VERSION, ..] => return Err(Error::corrupt("an index value has an unknown version")),
            _ => {}
        }
        if let [COMMON_HANDLE, rest @ ..] = options {
            options = rest;
            let len = u16::from_be_bytes(take_array(&mut options)?);
            parsed.common_handle = Some(take(&mut options, len.into())?);
        }
        if let [PARTITION_ID, rest @ ..] = options {
            options = rest;
            parsed.partition_id = Some(decode_i64(&mut options)?);
        }
        Ok(IndexValue { restored: options, ..parsed })
    }
}
