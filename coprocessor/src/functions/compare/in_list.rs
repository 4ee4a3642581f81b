//! IN. The constants of the list are sorted once. Its other items are evaluated for the rows without a match so far.

use std::cmp::Ordering;

use super::{Comparable, Rules};
use crate::column::{Column, Value};
use crate::expr::{Call, Expr, Input, Operand};
use crate::{EvalContext, Result};

pub(super) fn in_list<T: Comparable>(call: Call) -> Result<Expr> {
    let list = List::new::<T>(&call)?;
    let types = vec![T::TYPE; call.args().len()];
    call.vectorized::<i64>(&types, move |cx, args, input| {
        let needles = args[0].eval(cx, input)?;
        let mut results = list.search_constants::<T>(&needles, input.len());
        if !list.variables.is_empty() {
            list.search_variables::<T>(cx, args, input, &needles, &mut results)?;
        }
        Ok(Column::Int(results))
    })
}

struct List {
    /// The constants other than NULL, sorted if their type allows it.
    constants: Column,
    constant_count: usize,
    /// The result if no constant matches: NULL if the list holds a NULL, and otherwise 0.
    miss: Option<i64>,
    /// Compares the first argument with a constant, or two constants.
    rules: Rules,
    /// The positions of the other items among the arguments.
    variables: Vec<(usize, Rules)>,
}

impl List {
    fn new<T: Comparable>(call: &Call) -> Result<List> {
        let needle = call.arg_field(0)?;
        let rules = Rules::new(call.field.collation, &needle, &needle);
        let mut list =
            List { constants: Column::new(T::TYPE, 0), constant_count: 0, miss: Some(0), rules, variables: Vec::new() };
        for (position, item) in call.args().iter().enumerate().skip(1) {
            let rules = Rules { right_unsigned: item.field().is_unsigned(), ..rules };
            match item.as_constant().filter(|value| value.is_null() || item.eval_type() == T::TYPE) {
                Some(Value::Null) => list.miss = None,
                // A negative `i64` of the other signedness is outside the first argument's range, and can never match.
                Some(Value::Int(..0)) if rules.left_unsigned != rules.right_unsigned => {}
                Some(value) => {
                    list.constants.push(value);
                    list.constant_count += 1;
                }
                None => list.variables.push((position, rules)),
            }
        }
        if T::SORTABLE {
            let values = T::values_of(&list.constants);
            list.constants = sorted(&list.constants, list.constant_count, &|left, right| {
                let pair = T::get(values, left).zip(T::get(values, right));
                pair.map_or(Ordering::Equal, |(left, right)| T::compare(left, right, rules))
            });
        }
        Ok(list)
    }

    // The searches are not inlined, so that the frames of nested expressions stay small.
    #[inline(never)]
    fn search_constants<T: Comparable>(&self, needles: &Operand<'_>, len: usize) -> Vec<Option<i64>> {
        let (needles, constants) = (needles.reader::<T>(), T::values_of(&self.constants));
        let search = |row| {
            let needle = needles(row)?;
            let (mut low, mut high) = (0, self.constant_count);
            while low < high {
                let probe = if T::SORTABLE { low.midpoint(high) } else { low };
                match T::compare(needle, T::get(constants, probe)?, self.rules) {
                    Ordering::Equal => return Some(1),
                    Ordering::Less if T::SORTABLE => high = probe,
                    _ => low = probe + 1,
                }
            }
            self.miss
        };
        (0..len).map(search).collect()
    }

    #[inline(never)]
    fn search_variables<T: Comparable>(
        &self,
        cx: &mut EvalContext,
        args: &[Expr],
        input: Input<'_>,
        needles: &Operand<'_>,
        results: &mut [Option<i64>],
    ) -> Result<()> {
        let (mut pending, mut buffer) = ((0..input.len() as u32).collect::<Vec<_>>(), Vec::new());
        for (position, rules) in &self.variables {
            pending.retain(|row| results[*row as usize] != Some(1) && !needles.value(*row as usize).is_null());
            if pending.is_empty() {
                break;
            }
            let items = args[*position].eval(cx, input.select(&pending, &mut buffer))?;
            match_items::<T>(needles, &items, &pending, *rules, results);
        }
        Ok(())
    }
}

#[inline(never)]
fn match_items<T: Comparable>(
    needles: &Operand<'_>,
    items: &Operand<'_>,
    rows: &[u32],
    rules: Rules,
    results: &mut [Option<i64>],
) {
    let (needles, items) = (needles.reader::<T>(), items.reader::<T>());
    for (position, row) in rows.iter().map(|row| *row as usize).enumerate() {
        match needles(row).zip(items(position)) {
            None => results[row] = None,
            Some((needle, item)) if T::compare(needle, item, rules).is_eq() => results[row] = Some(1),
            Some(_) => {}
        }
    }
}

fn sorted(column: &Column, len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Column {
    let mut rows: Vec<_> = (0..len as u32).collect();
    rows.sort_unstable_by(|left, right| compare(*left as usize, *right as usize));
    column.gather(&rows)
}
