//! Version 1 of the statistics of columns: a sample and two sketches for each column.

use std::time::Duration;

use bytes::Bytes;
use mvcc::txn::Pairs;
use prost::Message;
use proto::tipb;

use super::histogram::Histogram;
use super::sketch::{CmSketch, FmSketch};
use super::{encode_comparable, size};
use crate::executors::{Batch, Scan, TableScan};
use crate::handler::Handler;
use crate::{EvalContext, Result};

pub(super) struct ColumnStatistics {
    scan: TableScan,
    /// The histogram of a leading integer handle, which has no collector.
    handle: Option<Histogram>,
    collectors: Vec<Collector>,
    sample_size: usize,
}

#[derive(Clone)]
struct Collector {
    samples: Vec<Bytes>,
    sample_bytes: usize,
    nulls: i64,
    /// The values that are not NULL, and their size without flag bytes.
    count: u64,
    total_size: i64,
    distinct: FmSketch,
    frequencies: Option<CmSketch>,
}

impl Collector {
    fn push(&mut self, cx: &mut EvalContext, datum: &[u8], sample_size: usize) {
        self.count += 1;
        self.total_size += datum.len() as i64 - 1;
        self.distinct.insert(datum);
        self.frequencies.iter_mut().for_each(|sketch| sketch.add(datum, 1));
        if self.samples.len() >= sample_size {
            // Reservoir sampling. The samples stay in key order, from which TiDB computes the column's correlation.
            let replaced = cx.prng.below(self.count) as usize;
            if replaced >= sample_size {
                return;
            }
            self.sample_bytes -= self.samples.remove(replaced).len();
        }
        self.sample_bytes += datum.len();
        self.samples.push(Bytes::copy_from_slice(datum));
    }

    fn bytes(&self) -> usize {
        let sketches = self.distinct.bytes() + self.frequencies.as_ref().map_or(0, CmSketch::bytes);
        self.sample_bytes + size_of_val(&self.samples[..]) + sketches
    }

    fn into_proto(self) -> tipb::SampleCollector {
        tipb::SampleCollector {
            samples: self.samples,
            null_count: self.nulls,
            count: self.count as i64,
            fm_sketch: Some(self.distinct.to_proto()),
            cm_sketch: self.frequencies.as_ref().map(CmSketch::to_proto),
            total_size: Some(self.total_size),
        }
    }
}

impl ColumnStatistics {
    pub(super) fn new(request: &tipb::AnalyzeColumnsReq, keyspace_len: usize) -> Result<ColumnStatistics> {
        let has_handle = request.columns_info.first().is_some_and(|column| column.pk_handle);
        let collectors = request.columns_info.len() - usize::from(has_handle);
        let collector = Collector {
            samples: Vec::new(),
            sample_bytes: 0,
            nulls: 0,
            count: 0,
            total_size: 0,
            distinct: FmSketch::new(request.sketch_size)?,
            frequencies: CmSketch::new(request.cmsketch_depth, request.cmsketch_width, collectors)?,
        };
        Ok(ColumnStatistics {
            scan: TableScan::new(&request.columns_info, &request.primary_column_ids, keyspace_len)?,
            handle: has_handle.then(|| Histogram::new(request.bucket_size)).transpose()?,
            collectors: vec![collector; collectors],
            sample_size: size(request.sample_size, "sample_size")?,
        })
    }

    pub(super) fn response(&mut self) -> tipb::AnalyzeColumnsResp {
        tipb::AnalyzeColumnsResp {
            collectors: self.collectors.drain(..).map(Collector::into_proto).collect(),
            pk_hist: Some(self.handle.as_ref().map(|histogram| histogram.to_proto(1)).unwrap_or_default()),
            row_collector: None,
        }
    }
}

impl Handler for ColumnStatistics {
    fn bytes(&self) -> usize {
        self.collectors.iter().map(Collector::bytes).sum::<usize>() + self.handle.as_ref().map_or(0, Histogram::bytes)
    }

    fn push(&mut self, cx: &mut EvalContext, pairs: &Pairs) -> Result<()> {
        let (mut batch, schema) = (Batch::scanned(&self.scan, pairs), self.scan.schema());
        batch.load(cx, 0..schema.len())?;
        let (mut sort_key, mut datum) = (Vec::new(), Vec::new());
        let first_collected = usize::from(self.handle.is_some());
        for (position, field) in schema.iter().enumerate() {
            for value in (0..batch.len()).map(|row| batch.column(position).get(row)) {
                datum.clear();
                encode_comparable(value, field, &mut sort_key, &mut datum)?;
                match position.checked_sub(first_collected).map(|index| &mut self.collectors[index]) {
                    None => self.handle.iter_mut().for_each(|histogram| histogram.push(&datum)),
                    Some(collector) if value.is_null() => collector.nulls += 1,
                    Some(collector) => collector.push(cx, &datum, self.sample_size),
                }
            }
        }
        Ok(())
    }

    fn finish(&mut self, _: &mut EvalContext, _: Duration) -> Result<Vec<u8>> {
        Ok(self.response().encode_to_vec())
    }
}
