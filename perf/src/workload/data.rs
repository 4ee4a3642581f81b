//! Keys and values of all workloads.

use std::ops::Range;

use base::Prng;
use bytes::Bytes;

use crate::table::{grouped, short};
use crate::workload::zipf::{self, Zipf};

pub(crate) const KEY_BYTES: usize = 16;
/// Default value size.
pub(crate) const VALUE_BYTES: usize = 128;

/// Key numbers are below this.
pub(crate) const KEYS_MAX: u64 = 1 << 40;

/// The keys of a load, their values, and how often each is used.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataSet {
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    /// `None` if all keys are equally popular.
    zipf: Option<Zipf>,
    /// The distance between keys that follow each other in popularity. It has no common divisor with `keys`.
    stride: u64,
}

impl From<u64> for DataSet {
    fn from(keys: u64) -> DataSet {
        DataSet { keys, value_bytes: VALUE_BYTES, zipf: None, stride: 1 }
    }
}

impl DataSet {
    pub(crate) fn with_value_bytes(self, value_bytes: usize) -> DataSet {
        DataSet { value_bytes, ..self }
    }

    /// Makes the popularity of the keys Zipfian, with YCSB's exponent. The golden ratio spreads the popular ones evenly.
    pub(crate) fn zipfian(self) -> DataSet {
        let stride = (self.keys * 618 / 1000..).find(|stride| gcd(*stride, self.keys) == 1).unwrap_or(1);
        DataSet { zipf: Some(Zipf::new(self.keys, zipf::YCSB)), stride, ..self }
    }

    /// Draws a key's number.
    pub(crate) fn draw(&self, prng: &mut Prng) -> u64 {
        match &self.zipf {
            None => prng.below(self.keys),
            Some(zipf) => (u128::from(zipf.draw(prng)) * u128::from(self.stride) % u128::from(self.keys)) as u64,
        }
    }

    /// Draws the numbers of a run of `rows` keys.
    pub(crate) fn draw_range(&self, prng: &mut Prng, rows: u64) -> Range<u64> {
        if self.zipf.is_none() {
            return scan_range(prng, self.keys, rows);
        }
        let first = self.draw(prng).min(self.keys.saturating_sub(rows));
        first..self.keys.min(first + rows)
    }

    /// Returns how many values fit in `bytes`, from 1 to `count_max`.
    pub(crate) fn values_in(&self, bytes: usize, count_max: usize) -> usize {
        (bytes / self.value_bytes).clamp(1, count_max)
    }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Returns `prefix` followed by the big-endian `number`, so that keys sort by number.
pub(crate) fn key(prefix: &[u8; 8], number: u64) -> Bytes {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(prefix);
    key[8..].copy_from_slice(&number.to_be_bytes());
    Bytes::copy_from_slice(&key)
}

/// Returns the numbers of a random run of `rows` of `keys` keys, or of all keys if there are fewer.
pub(crate) fn scan_range(prng: &mut Prng, keys: u64, rows: u64) -> Range<u64> {
    let first = prng.below(keys.saturating_sub(rows).max(1));
    first..keys.min(first + rows)
}

/// Returns the numbers of some of `keys` keys: at least one in every SST block of 4 KiB or more.
pub(crate) fn block_samples(keys: u64) -> impl Iterator<Item = u64> {
    (0..keys).step_by((4 << 10) / (KEY_BYTES + VALUE_BYTES) - 4)
}

/// Returns the number of a key that [`key`] made.
pub(crate) fn key_number(key: &[u8]) -> Option<u64> {
    key.last_chunk().map(|number| u64::from_be_bytes(*number))
}

/// Describes a data set, for example `100,000 keys (14.4 MB)`.
pub(crate) fn describe(data: impl Into<DataSet>) -> String {
    let DataSet { keys, value_bytes, .. } = data.into();
    let megabytes = keys as f64 * (KEY_BYTES + value_bytes) as f64 / 1e6;
    format!("{} keys ({} MB)", grouped(keys as f64), short(megabytes))
}

/// The prefix of the raw workloads' keys.
pub(crate) const RAW: &[u8; 8] = b"benchkey";

/// A pool of random bytes from which values are sliced without copying.
#[derive(Clone)]
pub(crate) struct Values(Bytes);

/// The smallest size of the pool.
const POOL_BYTES: usize = 1 << 20;

impl Values {
    pub(crate) fn new(prng: &mut Prng, value_bytes: usize) -> Values {
        let mut pool = vec![0; POOL_BYTES.max(2 * value_bytes)];
        prng.fill(&mut pool);
        Values(pool.into())
    }

    /// Returns a random value of `bytes` bytes, which must be less than the pool has.
    pub(crate) fn value(&self, prng: &mut Prng, bytes: usize) -> Bytes {
        let at = prng.below((self.0.len() - bytes) as u64) as usize;
        self.0.slice(at..at + bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipfian_keys_are_skewed_and_scattered_and_all_occur() {
        for keys in [1, 2, 1000, 1024] {
            let (data, mut prng, mut seen) = (DataSet::from(keys).zipfian(), Prng::new(1), vec![0; keys as usize]);
            (0..200_000).for_each(|_| seen[data.draw(&mut prng) as usize] += 1);
            assert!(!seen.contains(&0), "{keys} keys");
            if keys >= 1000 {
                let hot = Vec::from_iter((0..keys).filter(|number| seen[*number as usize] > 2000));
                assert!((10..16).contains(&hot.len()), "{hot:?}");
                assert!(hot[hot.len() - 1] - hot[0] > keys / 2, "{hot:?}");
            }
        }
    }

    #[test]
    fn a_scan_of_more_rows_than_keys_starts_at_the_first_key() {
        let mut prng = Prng::new(1);
        assert_eq!([1, 99, 100].map(|keys| scan_range(&mut prng, keys, 100)), [0..1, 0..99, 0..100]);
        assert!((0..1000).all(|_| scan_range(&mut prng, 150, 100).count() == 100));
    }
}
