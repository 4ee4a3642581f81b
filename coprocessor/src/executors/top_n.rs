//! Keeps the lowest rows of the input, or of each run of equal partition values, in order.

use std::cmp::Ordering;

use proto::tipb;

use super::aggregation::Runs;
use super::{Batch, Executor, build_by_items};
use crate::column::{Column, OwnedValue, Value};
use crate::expr::Expr;
use crate::types::{EvalType, FieldType};
use crate::{EvalContext, Result};

/// The values of the sort keys, and then those of the columns.
type Row = Vec<OwnedValue>;

/// Candidates gather until there are twice as many as the limit, and are then sorted and cut. Ties keep the input order.
pub(super) struct TopN {
    limit: usize,
    order_by: Vec<Expr>,
    is_descending: Vec<bool>,
    partition_by: Vec<Expr>,
    runs: Runs,
    types: Vec<EvalType>,
    candidates: Vec<Row>,
    /// Whether the first `limit` candidates are sorted, so that the last of them bounds the rows that can still enter.
    has_bound: bool,
    bytes: usize,
}

impl TopN {
    pub(super) fn new(top_n: &tipb::TopN, schema: &[FieldType], cx: &mut EvalContext) -> Result<TopN> {
        Ok(TopN {
            limit: top_n.limit as usize,
            order_by: build_by_items(&top_n.order_by, schema, cx)?,
            is_descending: top_n.order_by.iter().map(|item| item.desc).collect(),
            partition_by: build_by_items(&top_n.partition_by, schema, cx)?,
            runs: Runs::default(),
            types: schema.iter().map(|field| field.tp.eval_type()).collect(),
            candidates: Vec::new(),
            has_bound: false,
            bytes: 0,
        })
    }

    fn compare<'a>(&self, key: impl Fn(usize) -> Value<'a>, row: &Row) -> Ordering {
        let orderings = self.order_by.iter().zip(&self.is_descending).enumerate().map(|(index, (expr, descending))| {
            let ordering = key(index).compare(row[index].get(), expr.field());
            if *descending { ordering.reverse() } else { ordering }
        });
        orderings.into_iter().find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
    }

    fn can_enter<'a>(&self, key: impl Fn(usize) -> Value<'a>) -> bool {
        !self.has_bound || self.compare(key, &self.candidates[self.limit - 1]).is_lt()
    }

    fn sort_and_cut(&mut self) {
        let mut candidates = std::mem::take(&mut self.candidates);
        candidates.sort_by(|a, b| self.compare(|index| a[index].get(), b));
        candidates.truncate(self.limit);
        self.bytes = candidates.iter().flatten().map(OwnedValue::bytes).sum();
        (self.has_bound, self.candidates) = (candidates.len() == self.limit, candidates);
    }

    /// Returns the sorted rows of the current run, and starts a new one.
    fn end_run(&mut self) -> Vec<Row> {
        self.sort_and_cut();
        (self.has_bound, self.bytes) = (false, 0);
        std::mem::take(&mut self.candidates)
    }

    fn to_batch(&self, rows: &[Row]) -> Batch<'static> {
        let column = |(position, eval_type): (usize, &EvalType)| {
            let mut column = Column::new(*eval_type, rows.len());
            rows.iter().for_each(|row| column.push(row[self.order_by.len() + position].get()));
            column
        };
        Batch::computed(self.types.iter().enumerate().map(column).collect(), rows.len())
    }
}

impl Executor for TopN {
    fn push<'a>(&mut self, cx: &mut EvalContext, mut batch: Batch<'a>) -> Result<Batch<'a>> {
        if self.limit == 0 {
            return Ok(Batch::default());
        }
        batch.load_for(cx, self.order_by.iter().chain(&self.partition_by))?;
        let len = batch.len();
        let keys: Vec<Column> =
            batch.eval_all(cx, &self.order_by)?.into_iter().map(|key| key.into_column(len)).collect();
        let (mut rows, mut ready): (Vec<u32>, _) = ((0..len as u32).collect(), Vec::new());
        if self.partition_by.is_empty() {
            // Rows that cannot enter are dropped before their other columns are decoded.
            rows.retain(|row| self.can_enter(|index| keys[index].get(*row as usize)));
            batch.retain(&rows);
        }
        batch.load(cx, 0..self.types.len())?;
        let partition_by = std::mem::take(&mut self.partition_by);
        let partitions = batch.eval_all(cx, &partition_by)?;
        for (position, row) in rows.iter().map(|row| *row as usize).enumerate() {
            if self.runs.starts_run(&partition_by, &partitions, position) {
                ready.extend(self.end_run());
            }
            if !self.can_enter(|index| keys[index].get(row)) {
                continue;
            }
            let values = (0..self.types.len()).map(|column| batch.column(column).get(position));
            let candidate: Row = keys.iter().map(|key| key.get(row)).chain(values).map(OwnedValue::new).collect();
            self.bytes += candidate.iter().map(OwnedValue::bytes).sum::<usize>();
            self.candidates.push(candidate);
            if self.candidates.len() / 2 >= self.limit {
                self.sort_and_cut();
            }
        }
        drop(partitions);
        self.partition_by = partition_by;
        Ok(self.to_batch(&ready))
    }

    fn finish(&mut self) -> Result<Batch<'static>> {
        let rows = self.end_run();
        Ok(self.to_batch(&rows))
    }

    fn rows_wanted(&self) -> usize {
        if self.limit == 0 { 0 } else { usize::MAX }
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}
