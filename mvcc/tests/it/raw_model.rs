//! Checks gets and scans of random raw keys, versions and TTLs against a model, in every format.

use crate::raw_support::{RawModel, View, decoded, reader};
use base::Prng;
use bytes::Bytes;
use mvcc::raw::{RawMode, RawRange, ScanOptions, ScanState, Step, get};
use mvcc::run_loader::RunKind;
use mvcc::{Cf, Cursors, ReadError};

const SEEDS: u64 = 900;
const NOW: u64 = 1_000;

/// Returns a key from a small alphabet, so that keys collide. Lengths surround the memcomparable group size of eight.
fn key(prng: &mut Prng) -> Vec<u8> {
    let len = [0, 1, 1, 2, 2, 3, 7, 8, 9, 16][prng.below(10) as usize];
    (0..len).map(|_| [0, b'a', b'b', 0xFF][prng.below(4) as usize]).collect()
}

fn random_model(prng: &mut Prng) -> RawModel {
    let mut model = RawModel::default();
    for _ in 0..prng.below(60) {
        let key = key(prng);
        if prng.one_in(5) {
            model.delete(&key);
            continue;
        }
        let mut value = vec![0; prng.below(12) as usize];
        prng.fill(&mut value);
        let expires = [0, 0, 1, NOW - 1, NOW, NOW + 1, u64::MAX][prng.below(7) as usize];
        model.put(&key, &value, expires);
    }
    model
}

/// Scans in steps of random length, with random cache misses, and drains the results and drops the cursor at random points.
fn scan_in_steps(
    prng: &mut Prng,
    view: &View,
    mode: RawMode,
    options: ScanOptions,
    range: &RawRange,
    region: (&[u8], &[u8]),
) -> Vec<(Bytes, Bytes)> {
    let cold = view.cold(prng.fork(), prng.range(2, 6));
    let mut state = ScanState::new(reader(mode, NOW), options, range, region.0, region.1);
    let (mut pairs, mut cursors) = (Vec::new(), Cursors::default());
    for _ in 0..10_000 {
        let entries = prng.range(1, 6);
        let before = state.entries_visited();
        let step = state.step_with(if prng.one_in(2) { &cold } else { view }, &mut cursors, entries as usize);
        assert!(state.entries_visited() - before <= entries, "{options:?}");
        match step {
            Ok(Step::Done) => {
                pairs.extend(decoded(state.into_pairs()));
                return pairs;
            }
            Ok(Step::More) | Err(ReadError::NotCached) => {}
            Err(error) => panic!("{error}"),
        }
        if prng.one_in(4) {
            cursors = Cursors::default();
        }
        if prng.one_in(3) {
            pairs.extend(decoded(state.drain_pairs()));
        }
    }
    panic!("the scan does not end");
}

#[test]
fn reads_match_model_in_every_format() {
    let (mut found, mut missing) = (0, 0);
    for seed in 0..SEEDS {
        let mut prng = Prng::new(seed);
        let mode = [RawMode::V1, RawMode::V1Ttl, RawMode::V2][seed as usize % 3];
        let model = random_model(&mut prng);
        let view = model.view(mode, Cf::Default);
        for _ in 0..30 {
            let key = key(&mut prng);
            let expected = model.get(mode, NOW, &key);
            if expected.is_some() {
                found += 1;
            } else {
                missing += 1;
            }
            assert_eq!(get(&view, reader(mode, NOW), &key), Ok(expected.clone()), "seed {seed} {mode:?} {key:?}");
            let cold = get(&view.cold(prng.fork(), 2), reader(mode, NOW), &key);
            assert!(cold == Ok(expected) || cold == Err(ReadError::NotCached), "seed {seed}: {cold:?}");
        }
        for _ in 0..20 {
            let options = ScanOptions {
                reverse: prng.one_in(2),
                key_only: prng.one_in(3),
                limit: [0, 1, 2, 5, usize::MAX][prng.below(5) as usize],
            };
            let (start, end) = (key(&mut prng), key(&mut prng));
            let (low, high) = (key(&mut prng), key(&mut prng));
            let (low, high) = if high.is_empty() || low <= high { (low, high) } else { (high, low) };
            let range = RawRange { start: start.clone().into(), end: end.clone().into() };
            let region = (mode.prefix(&low), if high.is_empty() { Vec::new() } else { mode.prefix(&high) });
            let view = view.with_random_runs(&mut prng, RunKind::Raw(mode), |prng| mode.prefix(&key(prng)).into());
            let pairs = scan_in_steps(&mut prng, &view, mode, options, &range, (&region.0, &region.1));
            let from = start.max(low);
            let to = match (end.is_empty(), high.is_empty()) {
                (true, _) => high,
                (false, true) => end,
                (false, false) => end.min(high),
            };
            let expected = model.scan(mode, NOW, &from, &to, options);
            assert_eq!(pairs, expected, "seed {seed} {mode:?} {options:?} {range:?} {region:?}");
        }
    }
    assert!(found > 1_000 && missing > 1_000, "{found} {missing}");
}
