//! IF, CASE, IFNULL and COALESCE. An operand is evaluated only for the rows that need it.

use super::{Sig, Table};
use crate::column::{Column, Scalar, Value, check_size};
use crate::expr::{Call, Expr, Input, Operand};
use crate::types::{Decimal, Duration, EvalType, Json, Str, Time};
use crate::{EvalContext, Result};

pub(super) const FUNCTIONS: Table = &[
    (Sig::IfInt, if_else::<i64>),
    (Sig::IfReal, if_else::<f64>),
    (Sig::IfDecimal, if_else::<Decimal>),
    (Sig::IfString, if_else::<Str>),
    (Sig::IfTime, if_else::<Time>),
    (Sig::IfDuration, if_else::<Duration>),
    (Sig::IfJson, if_else::<Json>),
    (Sig::IfNullInt, if_null::<i64>),
    (Sig::IfNullReal, if_null::<f64>),
    (Sig::IfNullDecimal, if_null::<Decimal>),
    (Sig::IfNullString, if_null::<Str>),
    (Sig::IfNullTime, if_null::<Time>),
    (Sig::IfNullDuration, if_null::<Duration>),
    (Sig::IfNullJson, if_null::<Json>),
    (Sig::CaseWhenInt, case::<i64>),
    (Sig::CaseWhenReal, case::<f64>),
    (Sig::CaseWhenDecimal, case::<Decimal>),
    (Sig::CaseWhenString, case::<Str>),
    (Sig::CaseWhenTime, case::<Time>),
    (Sig::CaseWhenDuration, case::<Duration>),
    (Sig::CaseWhenJson, case::<Json>),
    (Sig::CoalesceInt, coalesce::<i64>),
    (Sig::CoalesceReal, coalesce::<f64>),
    (Sig::CoalesceDecimal, coalesce::<Decimal>),
    (Sig::CoalesceString, coalesce::<Str>),
    (Sig::CoalesceTime, coalesce_with_fsp::<Time>),
    (Sig::CoalesceDuration, coalesce_with_fsp::<Duration>),
    (Sig::CoalesceJson, coalesce::<Json>),
];

fn if_else<T: Scalar>(call: Call) -> Result<Expr> {
    call.vectorized::<T>(&[EvalType::Int, T::TYPE, T::TYPE], first_true)
}

/// The arguments are pairs of a condition and a result, and then possibly the ELSE result.
fn case<T: Scalar>(call: Call) -> Result<Expr> {
    let count = call.args().len().max(1);
    let mut types = [EvalType::Int, T::TYPE].repeat(count / 2);
    types.resize(count, T::TYPE);
    call.vectorized::<T>(&types, first_true)
}

fn if_null<T: Scalar>(call: Call) -> Result<Expr> {
    call.vectorized::<T>(&[T::TYPE; 2], first_not_null)
}

fn coalesce<T: Scalar>(call: Call) -> Result<Expr> {
    let types = vec![T::TYPE; call.args().len().max(1)];
    call.vectorized::<T>(&types, first_not_null)
}

/// Unlike the other functions, COALESCE gives a time or a duration the fsp of its result type.
fn coalesce_with_fsp<T: Scalar>(call: Call) -> Result<Expr> {
    let (types, fsp) = (vec![T::TYPE; call.args().len().max(1)], call.field.fsp());
    call.vectorized::<T>(&types, move |cx, args, input| {
        let mut column = first_not_null(cx, args, input)?;
        match &mut column {
            Column::Time(values) => values.iter_mut().flatten().for_each(|value| *value = value.with_fsp(fsp)),
            Column::Duration(values) => values.iter_mut().flatten().for_each(|value| *value = value.with_fsp(fsp)),
            _ => {}
        }
        Ok(column)
    })
}

fn first_true(cx: &mut EvalContext, args: &[Expr], input: Input<'_>) -> Result<Column> {
    let mut choice = Choice::new(args, input.len());
    for branch in args.chunks(2) {
        match branch {
            [condition, _] => choice.choose(cx, condition, input)?,
            _ => choice.chosen = std::mem::take(&mut choice.pending),
        }
        choice.fill(cx, &branch[branch.len() - 1], input)?;
    }
    Ok(choice.values.gather(&choice.positions))
}

fn first_not_null(cx: &mut EvalContext, args: &[Expr], input: Input<'_>) -> Result<Column> {
    let mut choice = Choice::new(args, input.len());
    choice.chosen = std::mem::take(&mut choice.pending);
    for arg in args {
        choice.fill(cx, arg, input)?;
        choice.chosen.retain(|row| choice.positions[*row as usize] == 0);
    }
    Ok(choice.values.gather(&choice.positions))
}

/// A result that is filled in out of order. It is boxed, and its loops are not inlined, so that the frames of nested
/// expressions stay small.
struct Choice {
    /// The rows for which no condition has been true.
    pending: Vec<u32>,
    /// The rows that get their results from the next operand.
    chosen: Vec<u32>,
    /// NULL, and then the results in the order of their arrival.
    values: Column,
    filled: u32,
    /// The position in `values` of each row's result.
    positions: Vec<u32>,
}

impl Choice {
    #[inline(never)]
    fn new(args: &[Expr], len: usize) -> Box<Choice> {
        let mut values = Column::new(args.last().expect("the call has arguments").eval_type(), len + 1);
        values.push(Value::Null);
        let pending = (0..len as u32).collect();
        Box::new(Choice { pending, chosen: Vec::new(), values, filled: 0, positions: vec![0; len] })
    }

    /// Chooses the pending rows for which `condition` is true.
    fn choose(&mut self, cx: &mut EvalContext, condition: &Expr, input: Input<'_>) -> Result<()> {
        self.chosen.clear();
        if !self.pending.is_empty() {
            let (rows, mut buffer) = (std::mem::take(&mut self.pending), Vec::new());
            self.split(&condition.eval(cx, input.select(&rows, &mut buffer))?, &rows);
        }
        Ok(())
    }

    #[inline(never)]
    fn split(&mut self, conditions: &Operand<'_>, rows: &[u32]) {
        let conditions = conditions.reader::<i64>();
        for (position, row) in rows.iter().enumerate() {
            let target = if conditions(position).unwrap_or(0) != 0 { &mut self.chosen } else { &mut self.pending };
            target.push(*row);
        }
    }

    /// Sets the results of the chosen rows, except where `result` is NULL.
    fn fill(&mut self, cx: &mut EvalContext, result: &Expr, input: Input<'_>) -> Result<()> {
        if !self.chosen.is_empty() {
            let (rows, mut buffer) = (std::mem::take(&mut self.chosen), Vec::new());
            self.append(&result.eval(cx, input.select(&rows, &mut buffer))?, &rows)?;
            self.chosen = rows;
        }
        Ok(())
    }

    #[inline(never)]
    fn append(&mut self, results: &Operand<'_>, rows: &[u32]) -> Result<()> {
        for (position, row) in rows.iter().enumerate() {
            let value = results.value(position);
            if !value.is_null() {
                self.values.push(value);
                self.filled += 1;
                self.positions[*row as usize] = self.filled;
                check_size(self.values.data_len())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
