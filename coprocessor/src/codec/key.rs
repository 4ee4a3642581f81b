//! The keys of rows and index entries.
//!
//! ```text
//!  row     't' table "_r" handle
//!  index   't' table "_i" index  datum... [0x7E partition] [handle]
//! ```
//!
//! The ids are 8 bytes that sort like their value. Only the entries of a global index may name their partition.

use super::datum::{decode_i64, take};
use crate::{Error, Result};

/// The length of a row key with an integer handle.
pub(crate) const INT_ROW_KEY_LEN: usize = 19;

/// Decodes stored keys into a reusable buffer.
#[derive(Debug, Default)]
pub(crate) struct KeyBuffer {
    /// The length of the keyspace prefix under API V2, or 0.
    prefix_len: usize,
    buffer: Vec<u8>,
}

impl KeyBuffer {
    pub(crate) fn new(prefix_len: usize) -> KeyBuffer {
        KeyBuffer { prefix_len, buffer: Vec::new() }
    }

    /// Returns the user key of a memcomparable key, without its keyspace.
    #[inline]
    pub(crate) fn decode(&mut self, encoded: &[u8]) -> Result<&[u8]> {
        let (groups, rest) = encoded.as_chunks::<9>();
        self.buffer.clear();
        groups.iter().for_each(|group| self.buffer.extend_from_slice(&group[..8]));
        let padding = groups.last().filter(|_| rest.is_empty()).map(|group| usize::from(0xFF - group[8]));
        let end = padding.filter(|padding| (1..=8).contains(padding)).map(|padding| self.buffer.len() - padding);
        end.and_then(|end| self.buffer.get(self.prefix_len..end)).ok_or_else(|| Error::corrupt("a key is malformed"))
    }
}

/// A key of a table.
pub(crate) struct TableKey<'a> {
    /// The id of the table or the partition.
    pub(crate) table_id: i64,
    /// The handle of a row, or the datums of an index entry.
    pub(crate) rest: &'a [u8],
}

impl<'a> TableKey<'a> {
    /// Parses a row key.
    #[inline]
    pub(crate) fn row(key: &'a [u8]) -> Result<TableKey<'a>> {
        TableKey::parse(key, *b"_r")
    }

    /// Parses an index key.
    #[inline]
    pub(crate) fn index(key: &'a [u8]) -> Result<TableKey<'a>> {
        let mut key = TableKey::parse(key, *b"_i")?;
        take(&mut key.rest, 8)?;
        Ok(key)
    }

    #[inline(always)]
    fn parse(key: &'a [u8], separator: [u8; 2]) -> Result<TableKey<'a>> {
        match key.split_first_chunk::<11>() {
            Some(([b't', id @ .., first, second], rest)) if [*first, *second] == separator => {
                Ok(TableKey { table_id: decode_i64(&mut &id[..])?, rest })
            }
            _ => Err(wrong_kind(key)),
        }
    }
}

/// Returns the start of the row keys of the table `table_id`, if `key` is in one of its indexes. Both have a keyspace.
pub(crate) fn row_prefix_of_index(key: &[u8], keyspace_len: usize, table_id: i64) -> Option<Vec<u8>> {
    let index = TableKey::parse(key.get(keyspace_len..)?, *b"_i").ok().filter(|index| index.table_id == table_id)?;
    Some([&key[..key.len() - index.rest.len() - 1], b"r"].concat())
}

#[cold]
fn wrong_kind(key: &[u8]) -> Error {
    Error::corrupt(format_args!("the scanned key {} is of the wrong kind", hex::encode_upper(key)))
}
