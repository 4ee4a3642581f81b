//! Keeps the rows for which every condition is true.

use proto::tipb;

use super::{Batch, Executor};
use crate::expr::Expr;
use crate::types::{EvalType, FieldType};
use crate::{EvalContext, Result};

pub(super) struct Selection {
    conditions: Vec<Expr>,
}

impl Selection {
    pub(super) fn new(selection: &tipb::Selection, schema: &[FieldType], cx: &mut EvalContext) -> Result<Selection> {
        let conditions = selection.conditions.iter().map(|condition| Expr::build(condition, schema, cx));
        Ok(Selection { conditions: conditions.collect::<Result<_>>()? })
    }
}

impl Executor for Selection {
    /// Each condition sees only the rows that passed the earlier ones.
    fn push<'a>(&mut self, cx: &mut EvalContext, mut batch: Batch<'a>) -> Result<Batch<'a>> {
        for condition in &self.conditions {
            batch.load_for(cx, [condition])?;
            let passed = passing_rows(cx, condition, &batch)?;
            batch.retain(&passed);
            if passed.is_empty() {
                break;
            }
        }
        Ok(batch)
    }
}

fn passing_rows(cx: &mut EvalContext, condition: &Expr, batch: &Batch<'_>) -> Result<Vec<u32>> {
    let values = condition.eval(cx, batch.input())?;
    let (mut passed, mut count) = (vec![0; batch.len()], 0);
    // Every row is written and only the count depends on the outcome, which avoids an unpredictable branch.
    let mut record = |row: usize, is_true: bool| {
        passed[count] = row as u32;
        count += usize::from(is_true);
    };
    if condition.eval_type() == EvalType::Int {
        let value = values.reader::<i64>();
        (0..batch.len()).for_each(|row| record(row, value(row).unwrap_or(0) != 0));
    } else {
        for row in 0..batch.len() {
            record(row, values.value(row).truth(cx)? == Some(true));
        }
    }
    passed.truncate(count);
    Ok(passed)
}
