//! The aggregate functions. Each keeps one partial result per group, which TiDB merges across regions.

use std::cmp::Ordering;

use proto::tipb::{self, AggFunctionMode, ExprType};

use super::{Batch, required};
use crate::column::{Column, OwnedValue, Value};
use crate::expr::{Expr, Operand};
use crate::types::{Decimal, EvalType, FieldType, SqlType, number};
use crate::{Error, EvalContext, Result};

/// The partial results of all groups.
enum State {
    Count(Vec<i64>),
    /// Integers add up exactly in 128 bits, and become a decimal at the end.
    SumInt(Vec<Option<i128>>),
    /// The aggregate SumInt, whose result is a BIGINT. Each partial sum must be in its range.
    SumBigint(Vec<Option<i64>>),
    SumDecimal(Vec<Option<Decimal>>),
    SumReal(Vec<Option<f64>>),
    /// The operator, its identity and the results.
    Bits(fn(i64, i64) -> i64, i64, Vec<i64>),
    /// MIN (`Less`) or MAX (`Greater`): a value replaces its group's result if it has this ordering to the result.
    Extreme(Ordering, Vec<OwnedValue>),
    First(Vec<OwnedValue>),
}

/// One output column of an aggregation.
pub(super) struct Aggregate {
    args: Vec<Expr>,
    field: FieldType,
    state: State,
    /// The bytes of variable-length values in `state`.
    data_len: usize,
}

impl Aggregate {
    /// Appends the aggregates that compute `function`: a count and a sum for AVG, and otherwise one.
    pub(super) fn build(
        function: &tipb::Expr,
        schema: &[FieldType],
        cx: &mut EvalContext,
        out: &mut Vec<Aggregate>,
    ) -> Result<()> {
        let mode = AggFunctionMode::try_from(function.agg_func_mode);
        let takes_rows = matches!(mode, Ok(AggFunctionMode::CompleteMode | AggFunctionMode::Partial1Mode));
        if function.has_distinct || !takes_rows {
            return Err(Error::plan("only the first phase of an aggregate without DISTINCT is supported"));
        }
        let Ok(tp) = ExprType::try_from(function.tp) else {
            return Err(Error::plan(format!("the aggregate {} is not supported", function.tp)));
        };
        let field = FieldType::from_proto(required(&function.field_type)?)?;
        if tp == ExprType::Avg {
            out.push(Aggregate::new(ExprType::Count, field.clone(), Expr::build_args(function, schema, cx)?)?);
        }
        out.push(Aggregate::new(tp, field, Expr::build_args(function, schema, cx)?)?);
        Ok(())
    }

    fn new(tp: ExprType, field: FieldType, mut args: Vec<Expr>) -> Result<Aggregate> {
        let name = tp.as_str_name();
        if tp == ExprType::Count {
            let field = FieldType::new(SqlType::LongLong);
            return Ok(Aggregate { args, field, state: State::Count(Vec::new()), data_len: 0 });
        }
        let (Some(arg), None) = (args.pop(), args.pop()) else {
            return Err(Error::plan(format!("the aggregate {name} takes one argument")));
        };
        let (source, target) = (arg.eval_type(), field.tp.eval_type());
        let (state, arg_type) = match (tp, target) {
            (ExprType::SumInt, EvalType::Int) => (State::SumBigint(Vec::new()), target),
            (ExprType::Sum | ExprType::Avg, EvalType::Decimal) if source == EvalType::Int => {
                (State::SumInt(Vec::new()), source)
            }
            (ExprType::Sum | ExprType::Avg, EvalType::Decimal) => (State::SumDecimal(Vec::new()), target),
            (ExprType::Sum | ExprType::Avg, EvalType::Real) => (State::SumReal(Vec::new()), source),
            (ExprType::AggBitAnd, EvalType::Int) => (State::Bits(|a, b| a & b, -1, Vec::new()), target),
            (ExprType::AggBitOr, EvalType::Int) => (State::Bits(|a, b| a | b, 0, Vec::new()), target),
            (ExprType::AggBitXor, EvalType::Int) => (State::Bits(|a, b| a ^ b, 0, Vec::new()), target),
            (ExprType::Min, _) => (State::Extreme(Ordering::Less, Vec::new()), target),
            (ExprType::Max, _) => (State::Extreme(Ordering::Greater, Vec::new()), target),
            (ExprType::First, _) => (State::First(Vec::new()), target),
            _ => return Err(Error::plan(format!("the aggregate {name} with a {target:?} result is not supported"))),
        };
        let field = FieldType { elems: field.elems.or_else(|| arg.field().elems.clone()), ..field };
        Ok(Aggregate { args: vec![arg.coerce(arg_type)?], field, state, data_len: 0 })
    }

    pub(super) fn args(&self) -> &[Expr] {
        &self.args
    }

    /// Returns the type of the result.
    pub(super) fn field(&self) -> &FieldType {
        &self.field
    }

    pub(super) fn data_len(&self) -> usize {
        self.data_len
    }

    /// Adds each row of `batch` to its group in `groups`. There are `count` groups in all.
    pub(super) fn update(
        &mut self,
        cx: &mut EvalContext,
        batch: &Batch<'_>,
        groups: &[u32],
        count: usize,
    ) -> Result<()> {
        let args = batch.eval_all(cx, &self.args)?;
        let rows = groups.iter().map(|group| *group as usize).enumerate();
        match &mut self.state {
            State::Count(counts) => {
                counts.resize(count, 0);
                let is_counted = |row| args.iter().all(|arg| !arg.is_null(row));
                if count == 1 && self.args.iter().all(|arg| arg.as_constant().is_some()) {
                    counts[0] += i64::from(is_counted(0)) * groups.len() as i64;
                } else if let [arg] = &args[..] {
                    rows.for_each(|(row, group)| counts[group] += i64::from(!arg.is_null(row)));
                } else {
                    rows.for_each(|(row, group)| counts[group] += i64::from(is_counted(row)));
                }
            }
            State::SumInt(sums) => {
                sums.resize(count, None);
                let (value, field) = (args[0].reader::<i64>(), self.args[0].field());
                for (value, group) in rows.filter_map(|(row, group)| Some((value(row)?, group))) {
                    *sums[group].get_or_insert(0) += widen(value, field);
                }
            }
            State::SumBigint(sums) => {
                sums.resize(count, None);
                let (value, field) = (args[0].reader::<i64>(), self.args[0].field());
                for (value, group) in rows.filter_map(|(row, group)| Some((value(row)?, group))) {
                    sums[group] = Some(add_bigint(sums[group].unwrap_or(0), widen(value, field), &self.field)?);
                }
            }
            State::SumDecimal(sums) => {
                sums.resize(count, None);
                sum_decimals(&args[0], groups, sums)?;
            }
            State::SumReal(sums) => {
                sums.resize(count, None);
                for (row, group) in rows {
                    let Some(value) = to_real(cx, args[0].value(row), self.args[0].field())? else { continue };
                    sums[group] = Some(sums[group].unwrap_or(0.0) + value);
                }
            }
            State::Bits(operator, identity, results) => {
                results.resize(count, *identity);
                let value = args[0].reader::<i64>();
                rows.for_each(|(row, group)| {
                    results[group] = operator(results[group], value(row).unwrap_or(*identity))
                });
            }
            State::Extreme(wanted, results) => {
                results.resize(count, OwnedValue::new(Value::Null));
                for (row, group) in rows {
                    let (value, result) = (args[0].value(row), &mut results[group]);
                    if !value.is_null()
                        && (result.get().is_null() || compare(value, result.get(), self.args[0].field())? == *wanted)
                    {
                        let replaced = std::mem::replace(result, OwnedValue::new(value));
                        self.data_len = self.data_len + result.bytes() - replaced.bytes();
                    }
                }
            }
            State::First(results) => {
                // Groups are numbered in the order of their first rows.
                for (row, group) in rows {
                    if group == results.len() {
                        results.push(OwnedValue::new(args[0].value(row)));
                        self.data_len += results[group].bytes();
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the result of each group.
    pub(super) fn finish(self) -> Column {
        match self.state {
            State::Count(results) | State::Bits(_, _, results) => Column::Int(results.into_iter().map(Some).collect()),
            State::SumInt(sums) => Column::Decimal(sums.into_iter().map(|sum| Some(Decimal::new(sum?, 0))).collect()),
            State::SumDecimal(sums) => Column::Decimal(sums.into_iter().collect()),
            State::SumBigint(sums) => Column::Int(sums),
            State::SumReal(sums) => Column::Real(sums),
            State::Extreme(_, results) | State::First(results) => {
                let mut column = Column::new(self.field.tp.eval_type(), results.len());
                results.iter().for_each(|result| column.push(result.get()));
                column
            }
        }
    }
}

fn sum_decimals(values: &Operand<'_>, groups: &[u32], sums: &mut [Option<Decimal>]) -> Result<()> {
    let add = |sum: &mut Option<Decimal>, value: Option<Decimal>| {
        *sum = match (*sum, value) {
            (Some(sum), Some(value)) => {
                Some(sum.checked_add(value).ok_or_else(|| Error::out_of_range("DECIMAL", "sum"))?)
            }
            (sum, value) => sum.or(value),
        };
        Ok(())
    };
    // With few groups, the batch is first summed as integers.
    if sums.len() < groups.len()
        && let Some(batch_sums) = values.values::<Decimal>().sum_by_group(groups, sums.len())
    {
        return sums.iter_mut().zip(batch_sums).try_for_each(|(sum, value)| add(sum, value));
    }
    let value = values.reader::<Decimal>();
    groups.iter().enumerate().try_for_each(|(row, group)| add(&mut sums[*group as usize], value(row)))
}

/// Adds to a sum of the type `field`.
#[inline]
fn add_bigint(sum: i64, value: i128, field: &FieldType) -> Result<i64> {
    let sum = widen(sum, field);
    let (result, sql_type) = match field.is_unsigned() {
        true => (u64::try_from(sum + value).map(u64::cast_signed), "BIGINT UNSIGNED"),
        false => (i64::try_from(sum + value), "BIGINT"),
    };
    result.map_err(|_| Error::out_of_range(sql_type, format_args!("({sum} + {value})")))
}

#[inline]
fn widen(value: i64, field: &FieldType) -> i128 {
    if field.is_unsigned() || field.tp.is_hybrid() { (value as u64).into() } else { value.into() }
}

/// Converts an argument of SUM, which TiDB does not wrap in a cast.
#[inline]
fn to_real(cx: &mut EvalContext, value: Value<'_>, field: &FieldType) -> Result<Option<f64>> {
    Ok(Some(match value {
        Value::Null => return Ok(None),
        Value::Real(value) => value,
        Value::Int(value) => widen(value, field) as f64,
        Value::Decimal(value) => value.to_f64(),
        Value::String(text) => number::cast_str_to_f64(cx, text)?,
        Value::Time(value) => value.to_decimal().to_f64(),
        Value::Duration(value) => value.to_decimal().to_f64(),
        Value::Json(value) => value.to_f64(cx)?,
        Value::Vector(_) => return Err(Error::plan("vectors cannot be summed")),
    }))
}

/// Orders values for MIN and MAX, which compare an ENUM or a SET by name.
#[inline]
fn compare(a: Value<'_>, b: Value<'_>, field: &FieldType) -> Result<Ordering> {
    let (Value::Int(a), Value::Int(b), SqlType::Enum | SqlType::Set) = (a, b, field.tp) else {
        return Ok(a.compare(b, field));
    };
    let (mut name_a, mut name_b) = (Vec::new(), Vec::new());
    field.write_hybrid(a as u64, &mut name_a)?;
    field.write_hybrid(b as u64, &mut name_b)?;
    Ok(field.collation.compare(&name_a, &name_b))
}
