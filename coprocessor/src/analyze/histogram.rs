//! An equi-depth histogram, built in one pass over sorted values.

use proto::tipb;

use super::size;
use crate::Result;

struct Bucket {
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// The values in this bucket.
    count: i64,
    /// The values that equal `upper`.
    repeats: i64,
    distinct: i64,
}

/// When all buckets are full, neighbours merge and the capacity doubles. Equal values share a bucket.
pub(super) struct Histogram {
    buckets: Vec<Bucket>,
    buckets_max: usize,
    /// The number of values at which a bucket is full.
    capacity: i64,
}

impl Histogram {
    pub(super) fn new(buckets_max: i64) -> Result<Histogram> {
        Ok(Histogram { buckets: Vec::new(), buckets_max: size(buckets_max, "bucket_size")?.max(1), capacity: 1 })
    }

    pub(super) fn push(&mut self, value: &[u8]) {
        if let Some(last) = self.buckets.last_mut().filter(|last| last.upper == value) {
            last.count += 1;
            last.repeats += 1;
            return;
        }
        while self.buckets.len() == self.buckets_max && self.open_bucket().is_none() {
            self.merge_pairs();
        }
        match self.open_bucket() {
            Some(last) => {
                value.clone_into(&mut last.upper);
                (last.count, last.repeats, last.distinct) = (last.count + 1, 1, last.distinct + 1);
            }
            None => self.buckets.push(Bucket {
                lower: value.into(),
                upper: value.into(),
                count: 1,
                repeats: 1,
                distinct: 1,
            }),
        }
    }

    fn open_bucket(&mut self) -> Option<&mut Bucket> {
        self.buckets.last_mut().filter(|last| last.count < self.capacity)
    }

    fn merge_pairs(&mut self) {
        let mut buckets = std::mem::take(&mut self.buckets).into_iter();
        while let Some(left) = buckets.next() {
            self.buckets.push(match buckets.next() {
                Some(right) => {
                    let (count, distinct) = (left.count + right.count, left.distinct + right.distinct);
                    Bucket { lower: left.lower, count, distinct, ..right }
                }
                None => left,
            });
        }
        self.capacity *= 2;
    }

    pub(super) fn bytes(&self) -> usize {
        self.buckets.last().map_or(0, |last| self.buckets.len() * (size_of::<Bucket>() + 2 * last.upper.len()))
    }

    /// Only version 2 of the statistics has the number of distinct values per bucket.
    pub(super) fn to_proto(&self, version: i32) -> tipb::Histogram {
        let mut count = 0;
        let bucket = |bucket: &Bucket| {
            count += bucket.count;
            tipb::Bucket {
                count,
                lower_bound: bucket.lower.clone().into(),
                upper_bound: bucket.upper.clone().into(),
                repeats: bucket.repeats,
                ndv: Some(if version >= 2 { bucket.distinct } else { 0 }),
            }
        };
        let ndv = self.buckets.iter().map(|bucket| bucket.distinct).sum();
        tipb::Histogram { ndv, buckets: self.buckets.iter().map(bucket).collect() }
    }
}
