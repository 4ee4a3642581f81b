//! Keeps the first rows of the input, or of each run of equal partition values, or the first rows and their ties.

use proto::tipb;

use super::aggregation::Runs;
use super::{Batch, Executor, build_by_items};
use crate::expr::Expr;
use crate::types::FieldType;
use crate::{EvalContext, Result};

pub(super) struct Limit {
    limit: usize,
    /// The rows that the current run may still have.
    remaining: usize,
    partition_by: Vec<Expr>,
    runs: Runs,
}

impl Limit {
    pub(super) fn new(limit: &tipb::Limit, schema: &[FieldType], cx: &mut EvalContext) -> Result<Limit> {
        let partition_by = build_by_items(&limit.partition_by, schema, cx)?;
        let limit = limit.limit as usize;
        Ok(Limit { limit, remaining: limit, partition_by, runs: Runs::default() })
    }
}

impl Executor for Limit {
    fn push<'a>(&mut self, cx: &mut EvalContext, mut batch: Batch<'a>) -> Result<Batch<'a>> {
        batch.load_for(cx, &self.partition_by)?;
        let partitions = batch.eval_all(cx, &self.partition_by)?;
        let is_kept = |row: &u32| {
            if self.runs.starts_run(&self.partition_by, &partitions, *row as usize) {
                self.remaining = self.limit;
            }
            self.remaining.checked_sub(1).inspect(|remaining| self.remaining = *remaining).is_some()
        };
        let kept: Vec<u32> = (0..batch.len() as u32).filter(is_kept).collect();
        batch.retain(&kept);
        Ok(batch)
    }

    fn rows_wanted(&self) -> usize {
        if self.partition_by.is_empty() { self.remaining } else { usize::MAX }
    }
}

/// Keeps the first rows of sorted input, and all further ones that equal the last of them. TiDB sorts those by the rest
/// of a key of which an index has only a prefix.
pub(super) struct LimitWithTies {
    remaining: usize,
    keys: Vec<Expr>,
    runs: Runs,
    is_finished: bool,
}

impl LimitWithTies {
    pub(super) fn new(limit: &tipb::Limit, schema: &[FieldType], cx: &mut EvalContext) -> Result<LimitWithTies> {
        let keys = limit.truncate_key_expr.iter().map(|key| Expr::build(key, schema, cx)).collect::<Result<_>>()?;
        Ok(LimitWithTies {
            remaining: limit.limit as usize,
            keys,
            runs: Runs::default(),
            is_finished: limit.limit == 0,
        })
    }
}

impl Executor for LimitWithTies {
    fn push<'a>(&mut self, cx: &mut EvalContext, mut batch: Batch<'a>) -> Result<Batch<'a>> {
        let counted = self.remaining.min(batch.len());
        self.remaining -= counted;
        if self.is_finished {
            batch.retain(&[]);
        } else if self.remaining == 0 {
            batch.load_for(cx, &self.keys)?;
            let keys = batch.eval_all(cx, &self.keys)?;
            if let Some(last) = counted.checked_sub(1) {
                self.runs.starts_run(&self.keys, &keys, last);
            }
            if let Some(end) = (counted..batch.len()).find(|row| self.runs.starts_run(&self.keys, &keys, *row)) {
                self.is_finished = true;
                batch.retain(&Vec::from_iter(0..end as u32));
            }
        }
        Ok(batch)
    }

    fn rows_wanted(&self) -> usize {
        if self.is_finished { 0 } else { usize::MAX }
    }
}
