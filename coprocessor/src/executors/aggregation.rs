//! Groups rows, by hashing or in runs of sorted input, and computes partial aggregates for each group.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use proto::tipb;

use super::aggregate::Aggregate;
use super::{Batch, Executor, build_output};
use crate::column::Column;
use crate::expr::{Expr, Operand};
use crate::types::{EvalType, FieldType};
use crate::{EvalContext, Result};

/// The approximate memory of one group's entry in a table or a column.
const ENTRY_BYTES: usize = 64;

fn write_key(exprs: &[Expr], values: &[Operand<'_>], row: usize, key: &mut Vec<u8>) {
    for (expr, values) in exprs.iter().zip(values) {
        values.value(row).write_group_key(expr.field(), key);
    }
}

/// Detects the runs of equal values in sorted input.
#[derive(Default)]
pub(super) struct Runs {
    previous: Option<Vec<u8>>,
    key: Vec<u8>,
}

impl Runs {
    /// Returns whether `values` of `exprs` at `row` differ from those of the previous call.
    #[inline]
    pub(super) fn starts_run(&mut self, exprs: &[Expr], values: &[Operand<'_>], row: usize) -> bool {
        if exprs.is_empty() && self.previous.is_some() {
            return false;
        }
        self.key.clear();
        write_key(exprs, values, row, &mut self.key);
        let is_new = self.previous.as_ref() != Some(&self.key);
        if is_new {
            std::mem::swap(self.previous.get_or_insert_default(), &mut self.key);
        }
        is_new
    }
}

/// Numbers the distinct keys in the order of their first appearance.
struct GroupTable {
    hasher: FixedState,
    /// Each group's number and the bounds of its key in `keys`.
    table: HashTable<(u32, usize, usize)>,
    keys: Vec<u8>,
}

impl GroupTable {
    #[inline]
    fn group_of(&mut self, exprs: &[Expr], values: &[Operand<'_>], row: usize) -> u32 {
        let start = self.keys.len();
        write_key(exprs, values, row, &mut self.keys);
        let (keys, hasher) = (&self.keys, &self.hasher);
        let hash = hasher.hash_one(&keys[start..]);
        if let Some((group, ..)) = self.table.find(hash, |(_, from, to)| keys[*from..*to] == keys[start..]) {
            self.keys.truncate(start);
            return *group;
        }
        let group = self.table.len() as u32;
        self.table.insert_unique(hash, (group, start, keys.len()), |(_, from, to)| hasher.hash_one(&keys[*from..*to]));
        group
    }
}

/// A [`GroupTable`] for keys of one integer, which need no encoding.
struct IntGroupTable {
    hasher: FixedState,
    table: HashTable<(u32, Option<i64>)>,
}

impl IntGroupTable {
    #[inline]
    fn group_of(&mut self, key: Option<i64>) -> u32 {
        let hash = self.hasher.hash_one(key);
        if let Some((group, _)) = self.table.find(hash, |(_, stored)| *stored == key) {
            return *group;
        }
        let group = self.table.len() as u32;
        self.table.insert_unique(hash, (group, key), |(_, stored)| self.hasher.hash_one(stored));
        group
    }
}

enum Grouping {
    Sorted(Runs),
    Hashed(GroupTable),
    HashedInt(IntGroupTable),
}

/// The output has the aggregates, and then the values of each group's first row. No input gives no output.
pub(super) struct Aggregation {
    aggregates: Vec<Aggregate>,
    group_by: Vec<Expr>,
    grouping: Grouping,
    group_values: Vec<Column>,
    groups: usize,
}

impl Aggregation {
    pub(super) fn new(
        aggregation: &tipb::Aggregation,
        is_sorted: bool,
        schema: &mut Vec<FieldType>,
        cx: &mut EvalContext,
    ) -> Result<Aggregation> {
        let (mut aggregates, mut output) = (Vec::new(), Vec::new());
        for function in &aggregation.agg_func {
            Aggregate::build(function, schema, cx, &mut aggregates)?;
        }
        let group_by = aggregation.group_by.iter().map(|expr| build_output(expr, schema, cx));
        let group_by = group_by.collect::<Result<Vec<_>>>()?;
        output.extend(aggregates.iter().map(Aggregate::field).chain(group_by.iter().map(Expr::field)).cloned());
        *schema = output;
        let grouping = if is_sorted || group_by.is_empty() {
            Grouping::Sorted(Runs::default())
        } else {
            let hasher = FixedState::with_seed(cx.prng.next_u64());
            match &group_by[..] {
                [key] if key.eval_type() == EvalType::Int => {
                    Grouping::HashedInt(IntGroupTable { hasher, table: HashTable::new() })
                }
                _ => Grouping::Hashed(GroupTable { hasher, table: HashTable::new(), keys: Vec::new() }),
            }
        };
        let group_values = group_by.iter().map(|expr| Column::new(expr.eval_type(), 0)).collect();
        Ok(Aggregation { aggregates, group_by, grouping, group_values, groups: 0 })
    }

    /// Returns the group of each row, and creates the new groups.
    fn assign_groups(&mut self, cx: &mut EvalContext, batch: &Batch<'_>) -> Result<Vec<u32>> {
        if self.group_by.is_empty() {
            self.groups = 1;
            return Ok(vec![0; batch.len()]);
        }
        let values = batch.eval_all(cx, &self.group_by)?;
        let group_of = |row| {
            let group = match &mut self.grouping {
                Grouping::Hashed(table) => table.group_of(&self.group_by, &values, row),
                Grouping::HashedInt(table) => table.group_of(values[0].reader::<i64>()(row)),
                Grouping::Sorted(runs) => {
                    self.groups as u32 + u32::from(runs.starts_run(&self.group_by, &values, row)) - 1
                }
            };
            if group as usize == self.groups {
                self.groups += 1;
                self.group_values.iter_mut().zip(&values).for_each(|(column, values)| column.push(values.value(row)));
            }
            group
        };
        Ok((0..batch.len()).map(group_of).collect())
    }
}

impl Executor for Aggregation {
    fn push<'a>(&mut self, cx: &mut EvalContext, mut batch: Batch<'a>) -> Result<Batch<'a>> {
        batch.load_for(cx, self.group_by.iter().chain(self.aggregates.iter().flat_map(Aggregate::args)))?;
        let groups = self.assign_groups(cx, &batch)?;
        for aggregate in &mut self.aggregates {
            aggregate.update(cx, &batch, &groups, self.groups)?;
        }
        Ok(Batch::default())
    }

    fn finish(&mut self) -> Result<Batch<'static>> {
        let aggregates = self.aggregates.drain(..).map(Aggregate::finish);
        Ok(Batch::computed(aggregates.chain(self.group_values.drain(..)).collect(), self.groups))
    }

    fn pending_rows(&self) -> usize {
        // The first group does not count. Otherwise a single group would end a page of size 1 after every batch.
        self.groups.saturating_sub(1)
    }

    fn bytes(&self) -> usize {
        // A group's value is held as it is and as a key.
        let values = self.group_values.iter().map(|column| 2 * column.data_len());
        let data: usize = values.chain(self.aggregates.iter().map(Aggregate::data_len)).sum();
        data + self.groups * ENTRY_BYTES * (1 + self.aggregates.len() + self.group_by.len())
    }
}
