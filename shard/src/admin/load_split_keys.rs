//! Chooses the keys at which a hot region is split, from samples of its requests.
//!
//! A key qualifies if it divides the requests evenly, few requests span it, and both sides have load throughout the
//! sampled period. The last condition excludes sequential access, which a split would not spread.

use crate::state::Sample;
use crate::types::LoadSplitConfig;

/// A region is halved at most this many times at once, which gives 16 parts.
const HALVINGS_MAX: u32 = 4;
/// A part with fewer samples is not halved again.
const PART_SAMPLES_MIN: usize = 16;
/// In each half of the period, the less loaded side of a split key must have one in this many of the requests.
const STEADY_ONE_IN: usize = 6;

/// Returns the split keys in ascending order, or none if no split would spread the load. `samples` are in the order
/// of their time. `is_hot` tells whether a part with the given fraction of the load should be split again.
pub(super) fn choose(config: &LoadSplitConfig, samples: &[&Sample], is_hot: &dyn Fn(f64) -> bool) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut parts = vec![(samples.to_vec(), 1)];
    while let Some((part, halvings)) = parts.pop() {
        let Some(key) = best_key(config, &part).filter(|key| is_steady(&part, key)) else { continue };
        keys.push(key.to_vec());
        for is_on_side in [is_left, is_right] {
            let side: Vec<&Sample> = part.iter().copied().filter(|sample| is_on_side(sample, key)).collect();
            let fraction = side.len() as f64 / samples.len() as f64;
            if halvings < HALVINGS_MAX && side.len() >= PART_SAMPLES_MIN && is_hot(fraction) {
                parts.push((side, halvings + 1));
            }
        }
    }
    keys.sort();
    keys
}

fn is_left(sample: &Sample, key: &[u8]) -> bool {
    !sample.end.is_empty() && sample.end[..] <= *key
}

fn is_right(sample: &Sample, key: &[u8]) -> bool {
    sample.start[..] >= *key
}

/// Returns the start of a sample that has the lowest sum of the two scores, if both are below their limits.
fn best_key<'a>(config: &LoadSplitConfig, samples: &[&'a Sample]) -> Option<&'a [u8]> {
    let mut starts: Vec<&[u8]> = samples.iter().map(|sample| &sample.start[..]).collect();
    let mut ends: Vec<&[u8]> = samples.iter().map(|sample| &sample.end[..]).filter(|end| !end.is_empty()).collect();
    starts.sort_unstable();
    ends.sort_unstable();
    let score = |key: &'a [u8]| {
        let left = ends.partition_point(|end| *end <= key);
        let right = starts.len() - starts.partition_point(|start| *start < key);
        let balance = left.abs_diff(right) as f64 / (left + right) as f64;
        let contained = samples.len().saturating_sub(left + right) as f64 / samples.len() as f64;
        let qualifies = left > 0 && balance < config.balance_score && contained < config.contained_score;
        qualifies.then_some((balance + contained, key))
    };
    starts.iter().copied().filter_map(score).min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, key)| key)
}

/// Returns whether both sides of `key` had requests in the earlier and in the later half of the samples.
fn is_steady(samples: &[&Sample], key: &[u8]) -> bool {
    let (earlier, later) = samples.split_at(samples.len() / 2);
    [earlier, later].into_iter().all(|half| {
        let left = half.iter().filter(|sample| is_left(sample, key)).count();
        let right = half.iter().filter(|sample| is_right(sample, key)).count();
        left.min(right) * STEADY_ONE_IN >= left + right
    })
}

#[cfg(test)]
mod tests {
    use base::Prng;

    use super::*;

    const SAMPLES: u64 = 200;

    /// Draws the request with the given position in time.
    type Workload = fn(&mut Prng, u64) -> Sample;

    fn key(number: u64) -> Sample {
        Sample::of_key(&number.to_be_bytes())
    }

    fn range(start: u64, length: u64) -> Sample {
        Sample { start: start.to_be_bytes().to_vec(), end: (start + length).to_be_bytes().to_vec() }
    }

    /// Returns the split keys as numbers. Parts above `fraction_max` of the load are still hot.
    fn split(seed: u64, workload: Workload, fraction_max: f64) -> Vec<u64> {
        let mut prng = Prng::new(seed);
        let samples: Vec<Sample> = (0..SAMPLES).map(|at| workload(&mut prng, at)).collect();
        let samples: Vec<&Sample> = samples.iter().collect();
        let keys = choose(&LoadSplitConfig::default(), &samples, &|fraction| fraction > fraction_max);
        keys.into_iter().map(|key| u64::from_be_bytes(key.try_into().expect("eight bytes"))).collect()
    }

    #[test]
    fn a_region_is_split_only_where_that_spreads_its_load() {
        let cases: [(&str, Workload, Option<std::ops::Range<u64>>); 8] = [
            ("uniform keys", |prng, _| key(prng.below(1000)), Some(350..650)),
            ("two keys", |_, at| key(at % 2 * 9), Some(9..10)),
            ("short ranges", |prng, _| range(prng.below(1000), 20), Some(300..700)),
            ("one key", |_, _| key(7), None),
            ("mostly one key", |prng, _| key(if prng.one_in(4) { prng.below(1000) } else { 500 }), None),
            ("ascending keys", |prng, at| key(at * 10 + prng.below(30)), None),
            ("long ranges", |prng, _| range(prng.below(1000), 900), None),
            ("unbounded ranges", |prng, _| Sample { end: Vec::new(), ..key(prng.below(1000)) }, None),
        ];
        for (name, workload, expected) in cases {
            for seed in 0..50 {
                match (&split(seed, workload, 1.0)[..], &expected) {
                    ([], None) => {}
                    ([key], Some(expected)) if expected.contains(key) => {}
                    (keys, _) => panic!("{name}, seed {seed}: split at {keys:?}"),
                }
            }
        }
    }

    #[test]
    fn parts_that_are_still_hot_are_split_again() {
        for (fraction_max, counts) in [(0.6, 1..=1), (0.3, 3..=3), (0.0, 8..=15)] {
            for seed in 0..50 {
                let keys = split(seed, |prng, _| key(prng.below(100_000)), fraction_max);
                assert!(counts.contains(&keys.len()) && keys.is_sorted(), "{fraction_max}, seed {seed}: {keys:?}");
            }
        }
    }
}
