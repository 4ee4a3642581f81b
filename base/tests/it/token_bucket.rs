//! Token bucket tests: the scripts in `scripts/*.txt`, and a model test with random requests.
//!
//! `bucket RATE BURST` creates a bucket. `take MILLISECONDS BYTES` prints the wait.

use std::fmt::Write;

use base::{Instant, Prng, TokenBucket};

struct World(TokenBucket);

impl Default for World {
    fn default() -> World {
        World(TokenBucket::unbounded())
    }
}

impl script_runner::World for World {
    fn command(&mut self, line: &str, out: &mut String) {
        let number = |word: &str| word.parse::<u64>().expect("a number");
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["bucket", rate, burst] => self.0 = TokenBucket::new(number(rate), number(burst)),
            ["take", millis, bytes] => {
                let wait = self.0.take(Instant(number(millis) * 1_000_000), number(bytes));
                let _ = writeln!(out, "{wait:?}");
            }
            _ => panic!("no such command: {line}"),
        }
    }
}

#[test]
fn scripts() {
    // Fails if there are fewer than 6 scripts.
    script_runner::run_dir::<World>("tests/scripts", 6);
}

/// Waits match a naive bucket whose balance may go negative. No window exceeds the rate plus the burst or one request.
#[test]
fn waits_match_model_and_no_window_exceeds_limit() {
    for seed in 0..200 {
        let mut prng = Prng::new(seed);
        let (rate, burst) = (prng.range(1, 2000), prng.below(5000));
        let bucket = TokenBucket::new(rate, burst);
        let mut now = prng.below(1 << 40);
        // In billionths of a byte.
        let full = i128::from(burst) * 1_000_000_000;
        let mut tokens = full;
        let mut grants: Vec<(u64, u64)> = Vec::new();
        for _ in 0..200 {
            let pause = prng.below(3_000_000_000);
            now += pause;
            let bytes = prng.below(3000);
            let wait = bucket.take(Instant(now), bytes).as_nanos() as u64;
            tokens = (tokens + i128::from(pause) * i128::from(rate)).min(full) - i128::from(bytes) * 1_000_000_000;
            let expected = (-tokens).max(0) / i128::from(rate);
            // A nanosecond of rounding for each take.
            assert!((i128::from(wait) - expected).abs() <= 201, "seed {seed}: {wait} instead of {expected}");
            grants.push((now + wait, bytes));
        }
        assert!(
            grants.windows(2).all(|pair| pair[0].0 <= pair[1].0),
            "seed {seed}: requests were granted out of order"
        );
        let largest = grants.iter().map(|grant| grant.1).max().unwrap_or(0).max(burst);
        for first in 0..grants.len() {
            let mut sum = 0;
            for &(at, bytes) in &grants[first..] {
                sum += bytes;
                let allowed = (at - grants[first].0) * rate / 1_000_000_000;
                assert!(sum <= allowed + largest + 1, "seed {seed}: {sum} bytes, {allowed} allowed");
            }
        }
    }
}
