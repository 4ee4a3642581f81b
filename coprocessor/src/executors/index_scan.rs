//! Decodes the columns of index entries.

use mvcc::txn::Pairs;
use proto::tipb;

use super::{HANDLE_COLUMN, PARTITION_ID_COLUMN, PHYSICAL_TABLE_ID_COLUMN, Scan, scan_schema, unsupported_column};
use crate::codec::datum;
use crate::codec::index::{IndexValue, PARTITION_ID};
use crate::codec::key::{KeyBuffer, TableKey};
use crate::codec::row::{self, Cell};
use crate::column::{Column, Value, check_size};
use crate::types::{EvalType, FieldType, SqlType, TimeZone};
use crate::{Error, Result};

/// A count of restored trailing spaces from this number on is corrupt: no index key is that long.
const SPACES_MAX: i64 = 1 << 16;

/// The columns are the index's own, then the handle if it is wanted, then the table id if it is wanted. A lookup may add
/// a last one with the bytes of the common handle.
pub(crate) struct IndexScan {
    schema: Vec<FieldType>,
    ids: Vec<i64>,
    index_columns: usize,
    /// The position after the handle's columns.
    handle_end: usize,
    has_int_handle: bool,
    keyspace_len: usize,
}

impl IndexScan {
    /// Keys start with `keyspace_len` bytes of keyspace.
    pub(crate) fn new(scan: &tipb::IndexScan, keyspace_len: usize) -> Result<IndexScan> {
        let schema = scan_schema(&scan.columns, &scan.primary_column_ids)?;
        let ids: Vec<i64> = scan.columns.iter().map(|column| column.column_id).collect();
        let is_table_id = |id: &&i64| matches!(**id, PHYSICAL_TABLE_ID_COLUMN | PARTITION_ID_COLUMN);
        let handle_end = ids.len() - ids.iter().rev().take_while(is_table_id).count();
        if let Some(id) = ids[..handle_end].iter().find(|id| **id < HANDLE_COLUMN) {
            return Err(unsupported_column(*id, "this place of an index scan"));
        }
        let has_int_handle = scan.columns[..handle_end].last().is_some_and(|column| column.pk_handle);
        let handle_columns = if has_int_handle { 1 } else { scan.primary_column_ids.len() };
        let Some(index_columns) = handle_end.checked_sub(handle_columns) else {
            return Err(Error::plan("an index scan has fewer columns than its handle"));
        };
        if schema[handle_end - usize::from(has_int_handle)..].iter().any(|field| field.tp.eval_type() != EvalType::Int)
        {
            return Err(Error::plan("a handle or a table id must be an integer"));
        }
        Ok(IndexScan { schema, ids, index_columns, handle_end, has_int_handle, keyspace_len })
    }

    /// Adds a column with the bytes of the common handle, and returns its position. `None` if the scan has no such handle.
    pub(crate) fn add_common_handle(&mut self) -> Option<usize> {
        (!self.has_int_handle && self.index_columns < self.handle_end).then(|| {
            self.schema.push(FieldType::new(SqlType::VarChar));
            self.ids.len()
        })
    }

    /// Returns the partition id and the handle that follow the index's columns in a key.
    fn key_suffix<'a>(&self, mut datums: &'a [u8]) -> Result<(Option<i64>, &'a [u8])> {
        (0..self.index_columns).try_for_each(|_| datum::split(&mut datums).map(drop))?;
        Ok((take_partition_id(&mut datums)?, datums))
    }

    /// Appends one entry's values at the ascending `positions` to `columns`.
    fn decode_entry(
        &self,
        key: TableKey<'_>,
        value: &IndexValue<'_>,
        positions: &[usize],
        columns: &mut [Column],
        zone: &TimeZone,
    ) -> Result<()> {
        // The datums from the column at `next` on.
        let (mut datums, mut next) = (key.rest, 0);
        for (position, column) in positions.iter().copied().zip(columns) {
            if position >= self.handle_end {
                column.push(match (position == self.ids.len(), value.common_handle, value.partition_id) {
                    (true, Some(handle), _) => Value::String(handle),
                    (true, None, _) => Value::String(self.key_suffix(key.rest)?.1),
                    (false, _, Some(id)) => Value::Int(id),
                    (false, _, None) => Value::Int(self.key_suffix(key.rest)?.0.unwrap_or(key.table_id)),
                });
                continue;
            }
            let is_int_handle = self.has_int_handle && position == self.index_columns;
            if let Some(handle) = value.int_handle.filter(|_| is_int_handle) {
                column.push(Value::Int(handle));
                continue;
            }
            let mut datum = &[][..];
            while next <= position {
                if next == self.index_columns {
                    take_partition_id(&mut datums)?;
                    datums = value.common_handle.unwrap_or(datums);
                }
                (datum, next) = (datum::split(&mut datums)?, next + 1);
            }
            self.decode_value(datum, value, position, column, zone)?;
        }
        Ok(())
    }

    /// Decodes a datum of the key or the handle. A key holds only a string's sort key, so the original string is
    /// restored from the index value where that has it.
    fn decode_value(
        &self,
        datum: &[u8],
        value: &IndexValue<'_>,
        position: usize,
        column: &mut Column,
        zone: &TimeZone,
    ) -> Result<()> {
        let field = &self.schema[position];
        let restored = match field.tp.eval_type() {
            // The value has a count of trailing spaces even for a NULL.
            EvalType::String if datum != [datum::NULL] => row::find(value.restored, self.ids[position], &mut 0)?,
            _ => Cell::Absent,
        };
        match restored {
            Cell::Compact(_) if datum == [datum::NULL] => column.push(Value::Null),
            Cell::Compact(count) if value.restores_spaces && field.collation.is_byte_order() => {
                let (mut text, count) = (datum::decode_key_string(datum)?, row::decode_int(count, false)?);
                if !(0..SPACES_MAX).contains(&count) {
                    return Err(Error::corrupt("an index value restores too many spaces"));
                }
                text.resize(text.len() + count as usize, b' ');
                column.push(Value::String(&text));
            }
            Cell::Compact(text) => column.push(Value::String(text)),
            _ => datum::decode_into(datum, field, zone, column)?,
        }
        Ok(())
    }
}

/// Consumes the partition id that the key of a global index may have before its handle. No datum has that flag.
#[inline]
fn take_partition_id(rest: &mut &[u8]) -> Result<Option<i64>> {
    let [PARTITION_ID, after @ ..] = *rest else { return Ok(None) };
    *rest = after;
    datum::decode_i64(rest).map(Some)
}

impl Scan for IndexScan {
    fn schema(&self) -> &[FieldType] {
        &self.schema
    }

    fn decode(&self, pairs: &Pairs, rows: &[u32], positions: &[usize], zone: &TimeZone) -> Result<Vec<Column>> {
        let new_column = |position: &usize| Column::new(self.schema[*position].tp.eval_type(), rows.len());
        let mut columns: Vec<Column> = positions.iter().map(new_column).collect();
        let mut keys = KeyBuffer::new(self.keyspace_len);
        for row in rows.iter().map(|row| *row as usize) {
            let key = TableKey::index(keys.decode(pairs.key(row))?)?;
            let value = IndexValue::parse(pairs.value(row))?;
            self.decode_entry(key, &value, positions, &mut columns, zone)?;
            if !value.restored.is_empty() {
                check_size(columns.iter().map(Column::data_len).sum())?;
            }
        }
        Ok(columns)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_null_ignores_its_count_of_spaces() {
        // A VARCHAR (15) in `utf8mb4_bin` (-46). The index value restores 0 spaces for it.
        let text = tipb::ColumnInfo { column_id: 1, tp: 15, collation: -46, ..Default::default() };
        let scan =
            IndexScan::new(&tipb::IndexScan { columns: vec![text], ..Default::default() }, 0).expect("a valid scan");
        let value = IndexValue::parse(b"\x00\x7d\x01\x80\x00\x01\x00\x00\x00\x01\x01\x00\x00").expect("a valid value");
        let mut column = Column::new(EvalType::String, 1);
        scan.decode_value(&[datum::NULL], &value, 0, &mut column, &TimeZone::utc()).expect("a NULL");
        assert_matches!(column.get(0), Value::Null);
    }
}
