//! Sketches of a set of values. TiDB merges them across stores, so the hash function is part of the protocol.

use hashbrown::HashTable;
use proto::tipb;

use super::size;
use crate::{Error, Result};

/// The most counters that the CM sketches of one request may have.
const COUNTERS_MAX: usize = 32 << 20;

/// The most rows of a CM sketch, each of which costs time for every value. TiDB's default is 5.
const DEPTH_MAX: i32 = 1024;

fn hash(value: &[u8]) -> (u64, u64) {
    mur3::murmurhash3_x64_128(value, 0)
}

/// A Flajolet-Martin sketch, which estimates the number of distinct values. It keeps the hashes that end in enough
/// zero bits for the set to stay within its size.
#[derive(Clone)]
pub(super) struct FmSketch {
    mask: u64,
    hashes: HashTable<u64>,
    size_max: usize,
}

impl FmSketch {
    pub(super) fn new(size_max: i64) -> Result<FmSketch> {
        Ok(FmSketch { mask: 0, hashes: HashTable::new(), size_max: size(size_max, "sketch_size")? })
    }

    pub(super) fn insert(&mut self, value: &[u8]) {
        let hash = hash(value).0;
        if hash & self.mask != 0 {
            return;
        }
        // The kept hashes end in zeros, so the table needs them mixed again.
        let mix = |hash: &u64| base::hash::mix64(*hash);
        self.hashes.entry(mix(&hash), |known| *known == hash, mix).or_insert(hash);
        if self.hashes.len() > self.size_max {
            self.mask = self.mask << 1 | 1;
            self.hashes.retain(|hash| *hash & self.mask == 0);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.hashes.allocation_size()
    }

    pub(super) fn to_proto(&self) -> tipb::FmSketch {
        tipb::FmSketch { mask: self.mask, hashset: self.hashes.iter().copied().collect() }
    }
}

/// A count-min sketch, which estimates how often a value occurs.
#[derive(Clone)]
pub(super) struct CmSketch {
    width: usize,
    /// The rows, one after another.
    counters: Vec<u32>,
}

impl CmSketch {
    /// Returns `None` if the depth or the width is 0. The request needs `copies` such sketches.
    pub(super) fn new(depth: i32, width: i32, copies: usize) -> Result<Option<CmSketch>> {
        if depth > DEPTH_MAX {
            return Err(Error::plan(format!("the CM sketch is deeper than {DEPTH_MAX}; use a smaller depth")));
        }
        let width = size(width, "cmsketch_width")?;
        let counters = size(depth, "cmsketch_depth")? * width;
        if counters.saturating_mul(copies.max(1)) > COUNTERS_MAX {
            return Err(Error::plan(format!(
                "the CM sketches need more than {COUNTERS_MAX} counters; use a smaller width"
            )));
        }
        Ok((counters > 0).then(|| CmSketch { width, counters: vec![0; counters] }))
    }

    /// Adds `count`, which may be negative, to the counters of `value`.
    pub(super) fn add(&mut self, value: &[u8], count: i64) {
        let (first, second) = hash(value);
        for (index, row) in self.counters.chunks_mut(self.width).enumerate() {
            let counter =
                &mut row[(first.wrapping_add(second.wrapping_mul(index as u64)) % self.width as u64) as usize];
            *counter = counter.wrapping_add(count as u32);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.counters[..])
    }

    pub(super) fn to_proto(&self) -> tipb::CmSketch {
        let rows = self.counters.chunks(self.width).map(|row| tipb::CmSketchRow { counters: row.to_vec() });
        tipb::CmSketch { rows: rows.collect(), ..Default::default() }
    }
}
