//! The Zipf distribution: rank `k`, counted from 1, has a probability proportional to `1 / k^s`.

use base::Prng;
use rand::TryRng;
use rand_distr::Distribution as _;

/// The exponent that YCSB uses.
pub(crate) const YCSB: f64 = 0.99;

/// The exact Zipf distribution over `1..=count`, which YCSB's own generator approximates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Zipf {
    count: u64,
    distribution: rand_distr::Zipf<f64>,
}

impl Zipf {
    /// `count` and `exponent` must be positive.
    pub(crate) fn new(count: u64, exponent: f64) -> Zipf {
        Zipf { count, distribution: rand_distr::Zipf::new(count as f64, exponent).expect("positive parameters") }
    }

    /// Draws a rank.
    pub(crate) fn draw(&self, prng: &mut Prng) -> u64 {
        // Floating-point rounding can yield `count + 1`.
        (self.distribution.sample(&mut RngAdapter(prng)) as u64).min(self.count)
    }
}

/// Lets `rand_distr` sample from the seeded [`Prng`].
struct RngAdapter<'a>(&'a mut Prng);

impl TryRng for RngAdapter<'_> {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok((self.0.next_u64() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(self.0.next_u64())
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), !> {
        self.0.fill(out);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequencies_match_the_distribution() {
        const DRAWS: usize = 400_000;
        for (count, exponent) in [(1, YCSB), (10, 0.5), (1000, YCSB), (50_000, YCSB), (1000, 1.5)] {
            let (zipf, mut prng) = (Zipf::new(count, exponent), Prng::new(7));
            let mut seen = vec![0u32; count as usize + 1];
            (0..DRAWS).for_each(|_| seen[zipf.draw(&mut prng) as usize] += 1);
            let all: f64 = (1..=count).map(|k| (k as f64).powf(-exponent)).sum();
            let (mut drawn, mut expected) = (0.0, 0.0);
            for number in 1..=count {
                drawn += f64::from(seen[number as usize]) / DRAWS as f64;
                expected += (number as f64).powf(-exponent) / all;
                // Kolmogorov-Smirnov test at a significance level of 0.001.
                let distance = (drawn - expected).abs();
                assert!(distance < 1.95 / (DRAWS as f64).sqrt(), "{count}, {exponent}: {distance} at {number}");
            }
        }
    }
}
