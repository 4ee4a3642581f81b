//! The statistics of an index or a common handle, from keys in order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use mvcc::txn::Pairs;
use prost::Message;
use proto::tipb;

use super::histogram::Histogram;
use super::size;
use super::sketch::{CmSketch, FmSketch};
use crate::codec::datum;
use crate::codec::key::{KeyBuffer, TableKey};
use crate::handler::{Handler, ScanMode};
use crate::{EvalContext, Result};

pub(super) struct IndexStatistics {
    /// Whether the scanned keys are row keys with a common handle, and not index keys.
    is_handle: bool,
    /// The number of leading columns of a key that form its value.
    columns: usize,
    version: i32,
    keys: KeyBuffer,
    histogram: Histogram,
    distinct: FmSketch,
    /// Counts every prefix of a value's columns.
    frequencies: Option<CmSketch>,
    most_frequent: MostFrequent,
}

/// The longest runs of equal values.
struct MostFrequent {
    limit: usize,
    runs: BinaryHeap<Reverse<(u64, Vec<u8>)>>,
    /// The length and the value of the run in progress.
    current: (u64, Vec<u8>),
}

impl MostFrequent {
    fn push(&mut self, value: &[u8]) {
        if self.current.1 != value {
            self.end_run();
            value.clone_into(&mut self.current.1);
        }
        self.current.0 += 1;
    }

    fn end_run(&mut self) {
        let count = std::mem::take(&mut self.current.0);
        let shortest = self.runs.peek().filter(|_| self.runs.len() >= self.limit).map_or(0, |run| run.0.0);
        if self.limit > 0 && count > shortest {
            self.runs.push(Reverse((count, self.current.1.clone())));
            if self.runs.len() > self.limit {
                self.runs.pop();
            }
        }
    }
}

impl IndexStatistics {
    pub(super) fn new(request: &tipb::AnalyzeIndexReq, is_handle: bool, keyspace_len: usize) -> Result<Self> {
        let limit = if request.version >= 2 { size(request.top_n_size, "top_n_size")? } else { 0 };
        Ok(IndexStatistics {
            is_handle,
            columns: size(request.num_columns, "num_columns")?,
            version: request.version,
            keys: KeyBuffer::new(keyspace_len),
            histogram: Histogram::new(request.bucket_size)?,
            distinct: FmSketch::new(request.sketch_size)?,
            frequencies: CmSketch::new(request.cmsketch_depth, request.cmsketch_width, 1)?,
            most_frequent: MostFrequent { limit, runs: BinaryHeap::new(), current: (0, Vec::new()) },
        })
    }

    pub(super) fn response(&mut self) -> tipb::AnalyzeIndexResp {
        self.most_frequent.end_run();
        // The most frequent values move from the counters to a list of their own.
        let cms = self.frequencies.as_mut().map(|sketch| {
            let runs = std::mem::take(&mut self.most_frequent.runs).into_sorted_vec();
            let top_n = runs.into_iter().map(|Reverse((count, value))| {
                sketch.add(&value, -(count as i64));
                tipb::CmSketchTopN { data: value.into(), count }
            });
            let top_n = top_n.collect();
            tipb::CmSketch { top_n, ..sketch.to_proto() }
        });
        let collector = tipb::SampleCollector { fm_sketch: Some(self.distinct.to_proto()), ..Default::default() };
        tipb::AnalyzeIndexResp { hist: Some(self.histogram.to_proto(self.version)), cms, collector: Some(collector) }
    }
}

impl Handler for IndexStatistics {
    fn scan_mode(&self) -> ScanMode {
        ScanMode { key_only: true, ..ScanMode::default() }
    }

    fn bytes(&self) -> usize {
        self.histogram.bytes() + self.distinct.bytes() + self.frequencies.as_ref().map_or(0, CmSketch::bytes)
    }

    fn push(&mut self, _: &mut EvalContext, pairs: &Pairs) -> Result<()> {
        for row in 0..pairs.len() {
            let key = self.keys.decode(pairs.key(row))?;
            let datums = if self.is_handle { TableKey::row(key)? } else { TableKey::index(key)? }.rest;
            let (mut rest, mut value) = (datums, &datums[..0]);
            for _ in 0..self.columns {
                datum::split(&mut rest)?;
                value = &datums[..datums.len() - rest.len()];
                self.frequencies.iter_mut().for_each(|sketch| sketch.add(value, 1));
            }
            self.histogram.push(value);
            self.distinct.insert(value);
            self.most_frequent.push(value);
        }
        Ok(())
    }

    fn finish(&mut self, _: &mut EvalContext, _: Duration) -> Result<Vec<u8>> {
        Ok(self.response().encode_to_vec())
    }
}
