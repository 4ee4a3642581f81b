//! An index lookup: the index entries of a plan become the rows that they name.
//!
//! ```text
//!  index scan ─▶ executors ─▶ handles ─▶ the caller reads rows ─▶ table scan ─▶ executors ─▶ chunks
//!                                │                 │ not read
//!                                └─────────────────┴─▶ the channel, whose rows TiDB reads itself
//! ```
//!
//! Any entry may go to the channel. One whose row is missing does too, so that TiDB reports the inconsistency.

use std::collections::VecDeque;

use bytes::Bytes;
use mvcc::txn::{Pairs, TimeStamp, key};
use proto::tipb::{self, ExecType};

use crate::chain::{Chain, Sink};
use crate::codec::key::{INT_ROW_KEY_LEN, row_prefix_of_index};
use crate::column::Value;
use crate::executors::{Batch, Scan as _, TableScan, required};
use crate::output::Output;
use crate::types::{EvalType, FieldType};
use crate::{Error, EvalContext, Result};

/// The entries of the first round of reads, if a limit on the rows may end the plan early. Rounds double in size.
const ROUND_ROWS_MIN: usize = 32;
const ROUND_ROWS_MAX: usize = 1024;
/// Rounds shrink so that their rows have about this size.
const ROUND_BYTES: usize = 1 << 20;

/// The most rows of one batch that are looked up. Only a large TopN or aggregation of entries has more.
const BATCH_ROWS_MAX: usize = 4 * ROUND_ROWS_MAX;

/// A batch of rows ends at this size.
const BATCH_BYTES: usize = 256 << 10;

/// A row that the caller has read for a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundRow {
    /// The row's value.
    pub value: Bytes,
    /// The row's commit timestamp. It is used only if [`Task::needs_commit_ts`](crate::Task::needs_commit_ts).
    pub commit_ts: TimeStamp,
}

/// The part of a plan from the table scan on.
pub(crate) struct RowSide<'a> {
    table: &'a tipb::TableScan,
    lookup: &'a tipb::IndexLookUp,
    channel: &'a tipb::IntermediateOutputChannel,
    executors: &'a [tipb::Executor],
}

impl<'a> RowSide<'a> {
    /// Divides a plan into the executors on the index and, if it has a lookup, the rest.
    pub(crate) fn split(plan: &'a tipb::DagRequest) -> Result<(&'a [tipb::Executor], Option<RowSide<'a>>)> {
        let lookup = plan.executors.iter().position(|executor| executor.tp() == ExecType::TypeIndexLookUp);
        for (position, executor) in plan.executors.iter().enumerate() {
            // The last executor on the index precedes the table scan.
            let expected = if lookup == Some(position + 2) { position + 2 } else { position + 1 };
            let parent = if executor.parent_idx == 0 { position + 1 } else { executor.parent_idx as usize };
            if parent != expected {
                return Err(Error::plan(format!("the parent_idx of executor {position} must be {expected}")));
            }
        }
        let (position, channel) = match (lookup, &plan.intermediate_output_channels[..]) {
            (None, []) => return Ok((&plan.executors, None)),
            (Some(position), [channel]) if channel.executor_idx as usize == position => (position, channel),
            _ => return Err(Error::plan("intermediate_output_channels must name the index lookup, and nothing else")),
        };
        let (index_side, table) = match plan.executors[..position].split_last() {
            Some((table, index_side @ [first, ..]))
                if table.tp() == ExecType::TypeTableScan && first.tp() == ExecType::TypeIndexScan =>
            {
                (index_side, required(&table.tbl_scan)?)
            }
            _ => return Err(Error::plan("an index lookup needs an index scan and a table scan")),
        };
        let lookup = required(&plan.executors[position].index_lookup)?;
        if lookup.keep_order {
            return Err(Error::plan("keep_order is not supported in an index lookup"));
        }
        Ok((index_side, Some(RowSide { table, lookup, channel, executors: &plan.executors[position + 1..] })))
    }

    pub(crate) fn has_common_handle(&self) -> bool {
        !self.table.primary_column_ids.is_empty()
    }
}

/// How the entries name their rows.
struct Naming {
    /// The start of the rows' keys.
    prefix: Vec<u8>,
    /// The entries' column with the handle: an integer, or the bytes of a common handle.
    position: usize,
}

/// The state of an index lookup. It takes the entries as a [`Sink`].
pub(crate) struct Lookup {
    /// `None` if all entries go to the channel.
    naming: Option<Naming>,
    table: TableScan,
    pub(crate) chain: Chain,
    pub(crate) channel: Output,
    /// The entries of this round, with the channel's columns.
    entries: Vec<Batch<'static>>,
    /// The key of each entry's row.
    keys: Vec<Bytes>,
    /// The rows that have been read but not processed, with their keys.
    found: VecDeque<(Bytes, FoundRow)>,
    /// The memory of `entries` and `keys`, and that of `found`.
    held_bytes: [usize; 2],
    round_rows: usize,
    /// The number and the size of all rows that were supplied.
    supplied: (usize, usize),
}

/// What a lookup needs to know of the executors on the index.
pub(crate) struct IndexSide<'a> {
    /// The types of their output.
    pub(crate) schema: &'a [FieldType],
    /// The column with the bytes of the common handle, if the output has one.
    pub(crate) common_handle: Option<usize>,
    /// The start of the scanned ranges, or `None` if the request may read no rows.
    pub(crate) start: Option<&'a [u8]>,
    pub(crate) keyspace_len: usize,
}

impl Lookup {
    /// Returns the lookup, and the types of the plan's output.
    pub(crate) fn new(
        plan: &tipb::DagRequest,
        rows: &RowSide<'_>,
        index: &IndexSide<'_>,
        cx: &mut EvalContext,
    ) -> Result<(Lookup, Vec<FieldType>)> {
        let is_int = |offset: u32| index.schema.get(offset as usize).is_some_and(|f| f.tp.eval_type() == EvalType::Int);
        let position = match rows.lookup.index_handle_offsets[..] {
            _ if rows.has_common_handle() => index.common_handle,
            [offset] if is_int(offset) => Some(offset as usize),
            _ => return Err(Error::plan("index_handle_offsets must name one integer column")),
        };
        // A request is authorized by its ranges, so it reads only rows of the table in which they start.
        let prefix = index.start.and_then(|start| row_prefix_of_index(start, index.keyspace_len, rows.table.table_id));
        let table = TableScan::new(&rows.table.columns, &rows.table.primary_column_ids, index.keyspace_len)?;
        let mut schema = table.schema().to_vec();
        let has_limit = rows.executors.iter().any(|executor| executor.tp() == ExecType::TypeLimit);
        let lookup = Lookup {
            naming: prefix.zip(position).map(|(prefix, position)| Naming { prefix, position }),
            table,
            chain: Chain::new(rows.executors, &mut schema, cx)?,
            channel: Output::new(plan, &rows.channel.output_offsets, index.schema)?,
            entries: Vec::new(),
            keys: Vec::new(),
            found: VecDeque::new(),
            held_bytes: [0; 2],
            supplied: (0, 0),
            round_rows: if has_limit { ROUND_ROWS_MIN } else { ROUND_ROWS_MAX },
        };
        Ok((lookup, schema))
    }

    pub(crate) fn needs_commit_ts(&self) -> bool {
        self.table.needs_commit_ts()
    }

    /// Returns whether the rows of [`keys`](Self::keys) should be read before more entries are.
    pub(crate) fn is_round_full(&self) -> bool {
        self.keys.len() >= self.round_rows
    }

    /// Returns the most entries that one step should scan.
    pub(crate) fn entries_wanted(&self) -> usize {
        match self.chain.rows_wanted() {
            0 => 0,
            _ if self.naming.is_some() => self.round_rows,
            _ => usize::MAX,
        }
    }

    /// Returns the size of all rows that were supplied.
    pub(crate) fn supplied_bytes(&self) -> u64 {
        self.supplied.1 as u64
    }

    /// Returns the user keys of the rows to read.
    pub(crate) fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    /// Takes the row of each key. An entry without one goes to the channel.
    pub(crate) fn supply(&mut self, cx: &mut EvalContext, rows: Vec<Option<FoundRow>>) -> Result<()> {
        let (mut rows, mut keys) = (rows.into_iter(), std::mem::take(&mut self.keys).into_iter());
        self.held_bytes[0] = 0;
        for mut batch in std::mem::take(&mut self.entries) {
            let mut missing = Vec::new();
            for (position, key) in (0..batch.len() as u32).zip(&mut keys) {
                match rows.next().flatten() {
                    Some(row) => {
                        self.held_bytes[1] += row.value.len();
                        self.supplied = (self.supplied.0 + 1, self.supplied.1 + key.len() + row.value.len());
                        self.found.push_back((key, row));
                    }
                    None => missing.push(position),
                }
            }
            if !missing.is_empty() {
                batch.retain(&missing);
                self.channel.push(cx, batch)?;
            }
        }
        let fitting = ROUND_BYTES / (self.supplied.1 / self.supplied.0.max(1)).max(1);
        self.round_rows = fitting.min(2 * self.round_rows).clamp(ROUND_ROWS_MIN, ROUND_ROWS_MAX);
        Ok(())
    }

    /// Returns whether rows wait to be processed.
    pub(crate) fn has_rows(&self) -> bool {
        !self.found.is_empty() && self.chain.rows_wanted() > 0
    }

    /// Moves up to `count` of the waiting rows to `out`.
    pub(crate) fn take_rows(&mut self, count: usize, out: &mut Pairs) {
        let count = count.min(self.chain.rows_wanted());
        while out.len() < count
            && out.bytes() < BATCH_BYTES
            && let Some((key, row)) = self.found.pop_front()
        {
            self.held_bytes[1] -= row.value.len();
            out.push(&key::encode(&key), &row.value);
            out.push_commit_ts(row.commit_ts);
        }
    }

    /// Pushes rows through the executors after the lookup.
    pub(crate) fn push_rows(&mut self, cx: &mut EvalContext, rows: &Pairs, output: &mut Output) -> Result<()> {
        self.chain.push(cx, Batch::scanned(&self.table, rows), output)
    }

    /// Returns the number of entries and rows that count toward the page size.
    pub(crate) fn pending_rows(&self) -> usize {
        self.keys.len() + self.found.len() + self.channel.rows + self.chain.pending_rows()
    }

    /// Returns the approximate memory in use.
    pub(crate) fn bytes(&self) -> usize {
        self.held_bytes.iter().sum::<usize>() + self.channel.bytes + self.chain.bytes()
    }
}

impl Sink for Lookup {
    fn push(&mut self, cx: &mut EvalContext, mut batch: Batch<'_>) -> Result<()> {
        let Some(Naming { prefix, position }) = self.naming.as_ref().filter(|_| batch.len() <= BATCH_ROWS_MAX) else {
            return self.channel.push(cx, batch);
        };
        batch.load(cx, self.channel.positions().chain([*position]))?;
        let (mut keys, mut ends) = (Vec::with_capacity(batch.len() * INT_ROW_KEY_LEN), Vec::with_capacity(batch.len()));
        for row in 0..batch.len() {
            keys.extend_from_slice(prefix);
            match batch.column(*position).get(row) {
                Value::Int(handle) => keys.extend_from_slice(&(handle ^ i64::MIN).to_be_bytes()),
                Value::String(handle) => keys.extend_from_slice(handle),
                _ => return Err(Error::corrupt("an index entry has no handle")),
            }
            ends.push(keys.len());
        }
        let (keys, mut start, batch) = (Bytes::from(keys), 0, batch.into_loaded());
        self.keys.extend(ends.into_iter().map(|end| keys.slice(std::mem::replace(&mut start, end)..end)));
        self.held_bytes[0] += keys.len() + batch.loaded_bytes();
        self.entries.push(batch);
        Ok(())
    }
}
