//! The keys and rows of a table with integers and strings.

use base::codec::{encode_varint, memcomparable};
use proto::coprocessor::KeyRange;

/// The id of the table.
pub const TABLE: i64 = 7;

/// A value. The order is SQL's, with NULL lowest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Cell {
    Null,
    Int(i64),
    Text(Vec<u8>),
}

impl Cell {
    /// Returns a string.
    pub fn text(text: &str) -> Cell {
        Cell::Text(text.into())
    }

    /// Returns the datum in the compact encoding that TiDB uses in values.
    pub fn datum(&self) -> Vec<u8> {
        let (flag, number, data) = match self {
            Cell::Null => return vec![0],
            Cell::Int(value) => (8, *value, &[][..]),
            Cell::Text(text) => (2, text.len() as i64, &text[..]),
        };
        let mut datum = vec![flag];
        encode_varint((number << 1 ^ number >> 63) as u64, &mut datum);
        [&datum[..], data].concat()
    }

    /// Returns the datum in the memcomparable encoding that TiDB uses in keys.
    pub fn key_datum(&self) -> Vec<u8> {
        match self {
            Cell::Null => vec![0],
            Cell::Int(value) => [&[3][..], &ordered(*value)].concat(),
            Cell::Text(text) => [vec![1], memcomparable(text)].concat(),
        }
    }

    /// Returns the value as a row of version 2 stores it, or `None` for NULL.
    fn compact(&self) -> Option<Vec<u8>> {
        match self {
            Cell::Null => None,
            Cell::Int(value) => {
                let len = [1usize, 2, 4].into_iter().find(|len| matches!(*value >> (8 * len - 1), 0 | -1));
                Some(value.to_le_bytes()[..len.unwrap_or(8)].to_vec())
            }
            Cell::Text(text) => Some(text.clone()),
        }
    }
}

/// Returns the bytes that sort like `value`.
pub fn ordered(value: i64) -> [u8; 8] {
    (value ^ i64::MIN).to_be_bytes()
}

/// Returns the key of the row with an integer handle.
pub fn row_key(handle: i64) -> Vec<u8> {
    [&b"t"[..], &ordered(TABLE), b"_r", &ordered(handle)].concat()
}

/// Returns the key of the row with a common handle.
pub fn common_key(handle: &[Cell]) -> Vec<u8> {
    [row_key(0)[..11].to_vec(), handle.iter().flat_map(Cell::key_datum).collect()].concat()
}

/// Returns the key of an entry of the table's index.
pub fn index_key(cells: &[Cell]) -> Vec<u8> {
    let datums: Vec<u8> = cells.iter().flat_map(Cell::key_datum).collect();
    [&b"t"[..], &ordered(TABLE), b"_i", &ordered(1), &datums].concat()
}

/// Returns the range of the handles from `start` to before `end`.
pub fn handles(start: i64, end: i64) -> KeyRange {
    KeyRange { start: row_key(start).into(), end: row_key(end).into() }
}

/// Returns a row of version 1 with these column ids and values.
pub fn row_v1(cells: &[(i64, Cell)]) -> Vec<u8> {
    let row: Vec<u8> = cells.iter().flat_map(|(id, cell)| [Cell::Int(*id).datum(), cell.datum()].concat()).collect();
    if row.is_empty() { vec![0] } else { row }
}

/// Returns a row of version 2 with these ascending column ids and values.
pub fn row_v2(cells: &[(i64, Cell)], is_large: bool) -> Vec<u8> {
    let (id_len, offset_len) = if is_large { (4, 4) } else { (1, 2) };
    let (mut ids, mut null_ids, mut offsets, mut values) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (id, cell) in cells {
        let id = &id.to_le_bytes()[..id_len];
        let Some(value) = cell.compact() else {
            null_ids.extend_from_slice(id);
            continue;
        };
        ids.extend_from_slice(id);
        values.extend(value);
        offsets.extend_from_slice(&values.len().to_le_bytes()[..offset_len]);
    }
    let count = |ids: &[u8]| ((ids.len() / id_len) as u16).to_le_bytes();
    [&[0x80, is_large.into()][..], &count(&ids), &count(&null_ids), &ids, &null_ids, &offsets, &values].concat()
}
