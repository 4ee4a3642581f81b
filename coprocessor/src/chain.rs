//! A list of executors, each of which feeds the next.

use proto::tipb;

use crate::executors::{self, Batch, Executor};
use crate::types::FieldType;
use crate::{EvalContext, Result};

/// The work of one executor.
#[derive(Clone, Copy, Default)]
pub(crate) struct Summary {
    pub(crate) rows: u64,
    pub(crate) iterations: u64,
}

impl Summary {
    fn record(&mut self, batch: &Batch<'_>) {
        self.rows += batch.len() as u64;
        self.iterations += 1;
    }
}

/// Receives the rows that leave a chain.
pub(crate) trait Sink {
    fn push(&mut self, cx: &mut EvalContext, batch: Batch<'_>) -> Result<()>;
}

/// The executors after a scan.
pub(crate) struct Chain {
    executors: Vec<Box<dyn Executor>>,
    /// The scan's summary, and then one for each of `executors`.
    pub(crate) summaries: Vec<Summary>,
}

impl Chain {
    /// Builds a chain whose input has the types in `schema`, and replaces them by the types of its output.
    pub(crate) fn new(list: &[tipb::Executor], schema: &mut Vec<FieldType>, cx: &mut EvalContext) -> Result<Chain> {
        let executors = list.iter().map(|executor| executors::build(executor, schema, cx)).collect::<Result<_>>()?;
        Ok(Chain { executors, summaries: vec![Summary::default(); list.len() + 1] })
    }

    /// Pushes a batch of scanned rows through the executors.
    pub(crate) fn push(&mut self, cx: &mut EvalContext, batch: Batch<'_>, sink: &mut impl Sink) -> Result<()> {
        self.push_from(cx, 0, batch, sink)
    }

    fn push_from(
        &mut self,
        cx: &mut EvalContext,
        first: usize,
        mut batch: Batch<'_>,
        sink: &mut impl Sink,
    ) -> Result<()> {
        self.summaries[first].record(&batch);
        for (executor, summary) in self.executors.iter_mut().zip(&mut self.summaries[1..]).skip(first) {
            if batch.len() == 0 {
                return Ok(());
            }
            cx.held_bytes = 0;
            batch = executor.push(cx, batch)?;
            summary.record(&batch);
        }
        if batch.len() == 0 { Ok(()) } else { sink.push(cx, batch) }
    }

    /// Passes on the rows that the executors have held back. It is called once.
    pub(crate) fn finish(&mut self, cx: &mut EvalContext, sink: &mut impl Sink) -> Result<()> {
        for index in 0..self.executors.len() {
            let batch = self.executors[index].finish()?;
            if batch.len() > 0 {
                self.push_from(cx, index + 1, batch, sink)?;
            }
        }
        Ok(())
    }

    /// Returns how many more scanned rows can affect the output.
    pub(crate) fn rows_wanted(&self) -> usize {
        // A limit bounds the number of scanned rows only if it directly follows the scan. A limit that is already
        // reached ends the scan wherever it is in the chain.
        let mut wanted = self.executors.iter().map(|executor| executor.rows_wanted());
        let first = wanted.next().unwrap_or(usize::MAX);
        if wanted.any(|rows| rows == 0) { 0 } else { first }
    }

    /// Returns the number of held rows that count toward the page size.
    pub(crate) fn pending_rows(&self) -> usize {
        self.executors.iter().map(|executor| executor.pending_rows()).sum()
    }

    /// Returns the approximate memory of the held rows.
    pub(crate) fn bytes(&self) -> usize {
        self.executors.iter().map(|executor| executor.bytes()).sum()
    }
}
