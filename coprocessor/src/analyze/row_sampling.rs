//! Version 2 of the statistics: a sample of whole rows, and totals for each column and each group of columns.

use std::collections::BTreeMap;
use std::time::Duration;

use mvcc::txn::Pairs;
use prost::Message;
use prost::encoding::{self, WireType};
use proto::tipb;

use super::sketch::FmSketch;
use super::{encode_comparable, encode_value, size};
use crate::column::check_size;
use crate::executors::{Batch, COLUMNS_MAX, Scan, TableScan};
use crate::handler::Handler;
use crate::{Error, EvalContext, Result};

// The field numbers of `AnalyzeColumnsResp.row_collector`, `RowSampleCollector.samples` and `RowSample.row`.
const COLLECTOR_FIELD: u32 = 3;
const SAMPLES_FIELD: u32 = 1;
const ROW_FIELD: u32 = 1;

/// The totals of a column or of a group of columns.
#[derive(Clone)]
struct Totals {
    nulls: i64,
    /// The bytes of the values, without flag bytes.
    size: i64,
    distinct: FmSketch,
}

pub(super) struct RowSampling {
    scan: TableScan,
    columns: Vec<Totals>,
    /// The positions of each group's columns.
    groups: Vec<(Vec<usize>, Totals)>,
    rows: i64,
    sampler: Sampler,
}

/// Keeps the `size` rows with the largest random weights or, if `size` is 0, each row with the probability `rate`.
struct Sampler {
    size: usize,
    rate: f64,
    /// The encoded `RowSample`s, by weight and row number. Decoded, a small number would take ten times the memory.
    samples: BTreeMap<(i64, i64), Vec<u8>>,
    bytes: usize,
}

impl Sampler {
    /// Returns the weight of the next row if it is sampled.
    fn draw(&self, cx: &mut EvalContext) -> Option<i64> {
        if self.size == 0 {
            return (cx.prng.unit() < self.rate).then_some(0);
        }
        let weight = (cx.prng.next_u64() >> 1) as i64;
        let lightest = self.samples.first_key_value().filter(|_| self.samples.len() >= self.size);
        lightest.is_none_or(|((lightest, _), _)| weight > *lightest).then_some(weight)
    }

    /// `number` is the row's position in the scan, which tells rows of equal weight apart.
    fn insert(&mut self, weight: i64, number: i64, row: Vec<u8>) {
        let bytes_of = |row: &[u8]| size_of::<((i64, i64), Vec<u8>)>() + row.len();
        self.bytes += bytes_of(&row);
        self.samples.insert((weight, number), row);
        if self.size > 0 && self.samples.len() > self.size {
            self.bytes -= self.samples.pop_first().map_or(0, |(_, row)| bytes_of(&row));
        }
    }
}

impl RowSampling {
    pub(super) fn new(request: &tipb::AnalyzeColumnsReq, keyspace_len: usize) -> Result<RowSampling> {
        if request.column_groups.iter().map(|group| group.column_offsets.len().max(1)).sum::<usize>() > COLUMNS_MAX {
            return Err(Error::plan(format!("the column groups have more than {COLUMNS_MAX} columns")));
        }
        let totals = Totals { nulls: 0, size: 0, distinct: FmSketch::new(request.sketch_size)? };
        let position = |offset: &i64| {
            let position = usize::try_from(*offset).ok().filter(|position| *position < request.columns_info.len());
            position.ok_or_else(|| Error::plan(format!("a column group names the unknown column {offset}")))
        };
        let group = |group: &tipb::AnalyzeColumnGroup| {
            Ok((group.column_offsets.iter().map(position).collect::<Result<_>>()?, totals.clone()))
        };
        let size = size(request.sample_size, "sample_size")?;
        Ok(RowSampling {
            scan: TableScan::new(&request.columns_info, &request.primary_column_ids, keyspace_len)?,
            columns: vec![totals.clone(); request.columns_info.len()],
            groups: request.column_groups.iter().map(group).collect::<Result<_>>()?,
            rows: 0,
            sampler: Sampler { size, rate: request.sample_rate, samples: BTreeMap::new(), bytes: 0 },
        })
    }

    /// Returns the totals of the columns, and then those of the groups. A group of one column copies that column's.
    fn totals(&self) -> impl Iterator<Item = &Totals> {
        self.columns.iter().chain(self.groups.iter().map(|(positions, totals)| match positions[..] {
            [position] => &self.columns[position],
            _ => totals,
        }))
    }
}

impl Handler for RowSampling {
    fn bytes(&self) -> usize {
        self.sampler.bytes + self.totals().map(|totals| totals.distinct.bytes()).sum::<usize>()
    }

    fn push(&mut self, cx: &mut EvalContext, pairs: &Pairs) -> Result<()> {
        let (mut batch, schema) = (Batch::scanned(&self.scan, pairs), self.scan.schema());
        batch.load(cx, 0..schema.len())?;
        let (mut datums, mut scratch) = (vec![Vec::new(); schema.len()], Vec::new());
        for row in 0..batch.len() {
            for (position, (totals, datum)) in self.columns.iter_mut().zip(&mut datums).enumerate() {
                let value = batch.column(position).get(row);
                datum.clear();
                encode_comparable(value, &schema[position], &mut scratch, datum)?;
                totals.size += datum.len() as i64 - 1;
                if value.is_null() { totals.nulls += 1 } else { totals.distinct.insert(datum) }
            }
            for (positions, totals) in self.groups.iter_mut().filter(|(positions, _)| positions.len() != 1) {
                scratch.clear();
                for position in positions.iter() {
                    scratch.extend_from_slice(&datums[*position]);
                    check_size(scratch.len())?;
                }
                totals.size += (scratch.len() - positions.len()) as i64;
                totals.distinct.insert(&scratch);
            }
            self.rows += 1;
            if let Some(weight) = self.sampler.draw(cx) {
                let mut sample = tipb::RowSample { row: Vec::new(), weight }.encode_to_vec();
                for (position, field) in schema.iter().enumerate() {
                    scratch.clear();
                    encode_value(batch.column(position).get(row), field, &mut scratch)?;
                    encoding::bytes::encode(ROW_FIELD, &scratch, &mut sample);
                }
                sample.shrink_to_fit();
                self.sampler.insert(weight, self.rows, sample);
            }
        }
        Ok(())
    }

    fn finish(&mut self, _: &mut EvalContext, _: Duration) -> Result<Vec<u8>> {
        let samples = Vec::from_iter(std::mem::take(&mut self.sampler.samples).into_values());
        let collector = tipb::RowSampleCollector {
            samples: Vec::new(),
            null_counts: self.totals().map(|totals| totals.nulls).collect(),
            count: self.rows,
            fm_sketch: self.totals().map(|totals| totals.distinct.to_proto()).collect(),
            total_size: self.totals().map(|totals| totals.size).collect(),
        };
        let totals = collector.encode_to_vec();
        let len = encoding::bytes::encoded_len_repeated(SAMPLES_FIELD, &samples) + totals.len();
        let mut response = Vec::new();
        encoding::encode_key(COLLECTOR_FIELD, WireType::LengthDelimited, &mut response);
        encoding::encode_varint(len as u64, &mut response);
        response.reserve_exact(len);
        encoding::bytes::encode_repeated(SAMPLES_FIELD, &samples, &mut response);
        response.extend(totals);
        Ok(response)
    }
}
