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
    let (mut pending, mut buffer) = (all_rows(input), Vec::new());
    for branch in args.chunks(2) {
        let rows = match branch {
            _ if pending.is_empty() => break,
            [condition, _] => split_true(&condition.eval(cx, input.select(&pending, &mut buffer))?, &pending),
            _ => (pending, Vec::new()),
        };
        pending = rows.1;
        if let Some(result) = branch.last().filter(|_| !rows.0.is_empty()) {
            choice.fill(&result.eval(cx, input.select(&rows.0, &mut buffer))?, &rows.0)?;
        }
    }
    Ok(choice.finish())
}

fn first_not_null(cx: &mut EvalContext, args: &[Expr], input: Input<'_>) -> Result<Column> {
    let mut choice = Choice::new(args, input.len());
    let (mut pending, mut buffer) = (all_rows(input), Vec::new());
    for arg in args {
        if pending.is_empty() {
            break;
        }
        choice.fill(&arg.eval(cx, input.select(&pending, &mut buffer))?, &pending)?;
        pending.retain(|row| choice.positions[*row as usize] == 0);
    }
    Ok(choice.finish())
}

fn all_rows(input: Input<'_>) -> Vec<u32> {
    (0..input.len() as u32).collect()
}

/// Returns the rows whose condition is true, and the others.
#[inline(never)]
fn split_true(conditions: &Operand<'_>, rows: &[u32]) -> (Vec<u32>, Vec<u32>) {
    let conditions = conditions.reader::<i64>();
    let (mut chosen, mut others) = (Vec::with_capacity(rows.len()), Vec::with_capacity(rows.len()));
    for (position, row) in rows.iter().enumerate() {
        let target = if conditions(position).unwrap_or(0) != 0 { &mut chosen } else { &mut others };
        target.push(*row);
    }
    (chosen, others)
}

/// A result that is filled in out of order. Its methods are not inlined, so that the frames of nested expressions stay
/// small.
struct Choice {
    /// NULL, and then the values in the order of their arrival.
    values: Column,
    /// The position in `values` of each row's result.
    positions: Vec<u32>,
    filled: u32,
}

impl Choice {
    #[inline(never)]
    fn new(args: &[Expr], len: usize) -> Choice {
        let mut values = Column::new(args.last().expect("the call has arguments").eval_type(), len + 1);
        values.push(Value::Null);
        Choice { values, positions: vec![0; len], filled: 0 }
    }

    /// Sets the results of `rows`, except where `operand` is NULL.
    #[inline(never)]
    fn fill(&mut self, operand: &Operand<'_>, rows: &[u32]) -> Result<()> {
        for (position, row) in rows.iter().enumerate() {
            let value = operand.value(position);
            if !value.is_null() {
                self.values.push(value);
                self.filled += 1;
                self.positions[*row as usize] = self.filled;
                check_size(self.values.data_len())?;
            }
        }
        Ok(())
    }

    #[inline(never)]
    fn finish(&self) -> Column {
        self.values.gather(&self.positions)
    }
}
