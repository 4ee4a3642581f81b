//! Keeps the first rows of the input, or of each run of equal partition values.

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
