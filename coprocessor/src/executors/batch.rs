//! A batch of rows whose columns are decoded on first use.

use mvcc::txn::Pairs;

use super::Scan;
use crate::column::{CELL_BYTES, Column};
use crate::expr::{Expr, Input, Operand};
use crate::{EvalContext, Result};

/// Rows on their way through the executors. A filter that drops a row spares decoding its remaining columns.
#[derive(Default)]
pub(crate) struct Batch<'a> {
    len: usize,
    columns: Vec<Option<Column>>,
    source: Option<Source<'a>>,
}

/// The pairs from which missing columns are decoded.
struct Source<'a> {
    scan: &'a dyn Scan,
    pairs: &'a Pairs,
    /// The pair of each row.
    rows: Vec<u32>,
}

impl<'a> Batch<'a> {
    /// Returns a batch of scanned pairs, with no column decoded.
    pub(crate) fn scanned(scan: &'a dyn Scan, pairs: &'a Pairs) -> Batch<'a> {
        let source = Source { scan, pairs, rows: (0..pairs.len() as u32).collect() };
        Batch { len: pairs.len(), columns: vec![None; scan.schema().len()], source: Some(source) }
    }

    /// Returns a batch of computed columns.
    pub(crate) fn computed(columns: Vec<Column>, len: usize) -> Batch<'a> {
        Batch { len, columns: columns.into_iter().map(Some).collect(), source: None }
    }

    /// Returns the batch without its pairs. Only the columns that are loaded can then be used.
    pub(crate) fn into_loaded(self) -> Batch<'static> {
        Batch { len: self.len, columns: self.columns, source: None }
    }

    /// Returns the approximate memory of the loaded columns.
    pub(crate) fn loaded_bytes(&self) -> usize {
        self.columns.iter().flatten().map(|column| column.data_len() + self.len * CELL_BYTES).sum()
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Decodes the columns at `positions`, unless they are decoded already.
    pub(crate) fn load(&mut self, cx: &EvalContext, positions: impl IntoIterator<Item = usize>) -> Result<()> {
        let Some(Source { scan, pairs, rows }) = &self.source else { return Ok(()) };
        let mut missing: Vec<usize> = positions.into_iter().filter(|at| self.columns[*at].is_none()).collect();
        missing.sort_unstable();
        missing.dedup();
        if !missing.is_empty() {
            for (position, column) in missing.iter().zip(scan.decode(pairs, rows, &missing, &cx.time_zone)?) {
                self.columns[*position] = Some(column);
            }
        }
        Ok(())
    }

    /// Decodes the columns that `exprs` read.
    pub(crate) fn load_for<'e>(&mut self, cx: &EvalContext, exprs: impl IntoIterator<Item = &'e Expr>) -> Result<()> {
        let mut positions = Vec::new();
        exprs.into_iter().for_each(|expr| expr.collect_columns(&mut positions));
        self.load(cx, positions)
    }

    /// Returns a loaded column.
    pub(crate) fn column(&self, position: usize) -> &Column {
        self.columns[position].as_ref().expect("the column is loaded")
    }

    /// Returns all rows as the input of expressions whose columns are loaded.
    pub(crate) fn input(&self) -> Input<'_> {
        Input::new(&self.columns, self.len)
    }

    /// Evaluates expressions whose columns are loaded. A result that borrows a column or a constant counts toward the
    /// batch's memory limit as if it were a copy, because the caller may copy it.
    pub(crate) fn eval_all<'e>(&'e self, cx: &mut EvalContext, exprs: &'e [Expr]) -> Result<Vec<Operand<'e>>> {
        cx.hold(exprs.len().max(1) * self.len * CELL_BYTES)?;
        let eval = |expr: &'e Expr| {
            let operand = expr.eval(cx, self.input())?;
            cx.hold(operand.borrowed_bytes(self.len))?;
            Ok(operand)
        };
        exprs.iter().map(eval).collect()
    }

    /// Keeps the rows at the ascending `positions`.
    pub(crate) fn retain(&mut self, positions: &[u32]) {
        if positions.len() == self.len {
            return;
        }
        self.len = positions.len();
        for column in self.columns.iter_mut().flatten() {
            *column = column.gather(positions);
        }
        if let Some(Source { rows, .. }) = &mut self.source {
            *rows = positions.iter().map(|position| rows[*position as usize]).collect();
        }
    }
}
