//! Decodes the columns of table rows.

use bytes::Bytes;
use mvcc::txn::Pairs;
use proto::tipb;

use super::{
    COMMIT_TS_COLUMN, HANDLE_COLUMN, PARTITION_ID_COLUMN, PHYSICAL_TABLE_ID_COLUMN, Scan, scan_schema,
    unsupported_column,
};
use crate::codec::datum;
use crate::codec::key::{KeyBuffer, TableKey};
use crate::codec::row::{self, Cell};
use crate::column::{Column, Value, check_size};
use crate::types::{EvalType, FieldFlags, FieldType, TimeZone};
use crate::{Error, Result};

/// Where a column's values are stored.
enum Source {
    IntHandle,
    TableId,
    CommitTs,
    /// In the row's value. If the value lacks the column, it is read from the common handle at `handle_position`, or
    /// else from the `default` datum.
    Row {
        id: i64,
        handle_position: Option<usize>,
        default: Bytes,
    },
}

pub(crate) struct TableScan {
    schema: Vec<FieldType>,
    sources: Vec<Source>,
    keyspace_len: usize,
}

impl TableScan {
    /// `primary_column_ids` are the columns of a common handle. Keys start with `keyspace_len` bytes of keyspace.
    pub(crate) fn new(columns: &[tipb::ColumnInfo], primary_column_ids: &[i64], keyspace_len: usize) -> Result<Self> {
        let schema = scan_schema(columns, primary_column_ids)?;
        let source = |(column, field): (&tipb::ColumnInfo, &FieldType)| {
            let source = match column.column_id {
                PHYSICAL_TABLE_ID_COLUMN | PARTITION_ID_COLUMN => Source::TableId,
                COMMIT_TS_COLUMN => Source::CommitTs,
                id if id < HANDLE_COLUMN => return Err(unsupported_column(id, "a table scan")),
                _ if column.pk_handle => Source::IntHandle,
                id => {
                    let handle_position = primary_column_ids.iter().position(|primary| *primary == id);
                    return Ok(Source::Row { id, handle_position, default: column.default_val.clone() });
                }
            };
            match field.tp.eval_type() {
                EvalType::Int => Ok(source),
                _ => Err(Error::plan("a handle, a table id or a commit timestamp must be an integer")),
            }
        };
        let sources = columns.iter().zip(&schema).map(source).collect::<Result<_>>()?;
        Ok(TableScan { schema, sources, keyspace_len })
    }

    /// Returns whether no column comes from the row's value.
    pub(crate) fn is_key_only(&self) -> bool {
        !self.sources.iter().any(|source| matches!(source, Source::Row { .. }))
    }

    /// Returns whether the pairs must have their commit timestamps.
    pub(crate) fn needs_commit_ts(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, Source::CommitTs))
    }

    #[inline(never)]
    fn decode_column(&self, pairs: &Pairs, rows: &[u32], position: usize, zone: &TimeZone) -> Result<Column> {
        let (field, mut keys) = (&self.schema[position], KeyBuffer::new(self.keyspace_len));
        let mut column = Column::new(field.tp.eval_type(), rows.len());
        let Source::Row { id, handle_position, default } = &self.sources[position] else {
            for row in rows {
                let mut key = TableKey::row(keys.decode(pairs.key(*row as usize))?)?;
                column.push(Value::Int(match self.sources[position] {
                    Source::TableId => key.table_id,
                    Source::CommitTs => {
                        let commit_ts = pairs.commit_ts(*row as usize);
                        commit_ts.ok_or_else(|| unsupported_column(COMMIT_TS_COLUMN, "ANALYZE"))?.0.cast_signed()
                    }
                    _ => datum::decode_i64(&mut key.rest)?,
                }));
            }
            return Ok(column);
        };
        let mut absent = |row: usize, column: &mut Column| {
            let datum = match handle_position {
                Some(position) => {
                    let mut handle = TableKey::row(keys.decode(pairs.key(row))?)?.rest;
                    (0..=*position).try_fold(handle, |_, _| datum::split(&mut handle))?
                }
                None if !default.is_empty() => default,
                None if !field.has(FieldFlags::NOT_NULL) => &[datum::NULL],
                None => return Err(Error::corrupt(format_args!("a row lacks the NOT NULL column {id}"))),
            };
            check_size(column.data_len())?;
            datum::decode_into(datum, field, zone, column)
        };
        let cells = Cells { pairs, rows, id: *id, field, zone };
        // The frequent types get a loop of their own.
        match field.tp.eval_type() {
            EvalType::Int => cells.decode(EvalType::Int, &mut absent, &mut column)?,
            EvalType::Decimal => cells.decode(EvalType::Decimal, &mut absent, &mut column)?,
            EvalType::String => cells.decode(EvalType::String, &mut absent, &mut column)?,
            EvalType::Time => cells.decode(EvalType::Time, &mut absent, &mut column)?,
            other => cells.decode(other, &mut absent, &mut column)?,
        }
        Ok(column)
    }
}

/// The cells of one column.
struct Cells<'a> {
    pairs: &'a Pairs,
    rows: &'a [u32],
    id: i64,
    field: &'a FieldType,
    zone: &'a TimeZone,
}

impl Cells<'_> {
    #[inline(always)]
    fn decode(
        &self,
        eval_type: EvalType,
        absent: &mut dyn FnMut(usize, &mut Column) -> Result<()>,
        column: &mut Column,
    ) -> Result<()> {
        let mut hint = 0;
        for row in self.rows.iter().map(|row| *row as usize) {
            let cell = row::find(self.pairs.value(row), self.id, &mut hint)?;
            if let (EvalType::Decimal, Cell::Compact(bytes), Column::Decimal(values)) = (eval_type, &cell, &mut *column)
                && values.push_same_format(bytes)
            {
                continue;
            }
            match cell {
                Cell::Compact(bytes) => column.push(row::decode(bytes, eval_type, self.field, self.zone)?),
                Cell::Datum(datum) => datum::decode_into(datum, self.field, self.zone, column)?,
                Cell::Null => column.push(Value::Null),
                Cell::Absent => absent(row, column)?,
            }
        }
        Ok(())
    }
}

impl Scan for TableScan {
    fn schema(&self) -> &[FieldType] {
        &self.schema
    }

    fn decode(&self, pairs: &Pairs, rows: &[u32], positions: &[usize], zone: &TimeZone) -> Result<Vec<Column>> {
        let mut bytes = 0;
        let decode = |position: &usize| {
            let column = self.decode_column(pairs, rows, *position, zone)?;
            bytes += column.data_len();
            check_size(bytes).map(|()| column)
        };
        positions.iter().map(decode).collect()
    }
}
