//! Encodes the rows that leave the last executor.

use proto::tipb::{self, EncodeType};

use crate::chain::Sink;
use crate::codec::{chunk, datum};
use crate::column::check_size;
use crate::executors::Batch;
use crate::types::FieldType;
use crate::{Error, EvalContext, Result};

/// The result rows of a DAG request, one chunk per batch.
pub(crate) struct Output {
    /// The position and the type of each output column.
    columns: Vec<(usize, FieldType)>,
    pub(crate) encode_type: EncodeType,
    pub(crate) chunks: Vec<tipb::Chunk>,
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

impl Output {
    /// `offsets` select among the last executor's columns, whose types are in `schema`.
    pub(crate) fn new(request: &tipb::DagRequest, offsets: &[u32], schema: &[FieldType]) -> Result<Output> {
        let column = |offset: &u32| match schema.get(*offset as usize) {
            Some(field) => Ok((*offset as usize, field.clone())),
            None => Err(Error::plan(format!("the output offset {offset} is not among the {} columns", schema.len()))),
        };
        let columns = offsets.iter().map(column).collect::<Result<_>>()?;
        let is_big_endian =
            request.chunk_memory_layout.is_some_and(|layout| layout.endian() == tipb::Endian::BigEndian);
        // The response names its encoding, and TiDB accepts datums whatever it asked for.
        let is_chunk = request.encode_type() == EncodeType::TypeChunk && !is_big_endian;
        let encode_type = if is_chunk { EncodeType::TypeChunk } else { EncodeType::TypeDefault };
        Ok(Output { columns, encode_type, chunks: Vec::new(), rows: 0, bytes: 0 })
    }

    /// Returns the positions of the output columns.
    pub(crate) fn positions(&self) -> impl Iterator<Item = usize> {
        self.columns.iter().map(|(position, _)| *position)
    }
}

impl Sink for Output {
    fn push(&mut self, cx: &mut EvalContext, mut batch: Batch<'_>) -> Result<()> {
        batch.load(cx, self.positions())?;
        let mut data = Vec::new();
        if self.encode_type == EncodeType::TypeChunk {
            for (position, field) in &self.columns {
                chunk::encode_column(batch.column(*position), batch.len(), field, &mut data)?;
                check_size(data.len())?;
            }
        } else {
            for row in 0..batch.len() {
                for (position, field) in &self.columns {
                    datum::encode(batch.column(*position).get(row), field, &cx.time_zone, &mut data)?;
                    check_size(data.len())?;
                }
            }
        }
        self.rows += batch.len();
        self.bytes += data.len();
        self.chunks.push(tipb::Chunk { rows_data: data.into() });
        Ok(())
    }
}
