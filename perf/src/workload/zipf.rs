//! Numbers of which the first is the most frequent: the `k`-th, from 1, in proportion to `1 / k^s`.

use base::Prng;

/// The exponent that YCSB uses.
pub(crate) const YCSB: f64 = 0.99;

/// Zipf's distribution over `1..=count`.
///
/// By rejection-inversion (Hörmann and Derflinger, "Rejection-inversion to generate variates from monotone discrete
/// distributions", 1996): exact, without a table, and at any `count` at once. YCSB's own generator approximates it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Zipf {
    count: f64,
    exponent: f64,
    /// Values of the integral at both ends: numbers between them are drawn evenly.
    first: f64,
    last: f64,
    /// Numbers so near to what was drawn are taken without a look at the hat.
    near: f64,
}

impl Zipf {
    /// `exponent` is above 0, and not 1.
    pub(crate) fn new(count: u64, exponent: f64) -> Zipf {
        let mut zipf = Zipf { count: count as f64, exponent, first: 0.0, last: 0.0, near: 0.0 };
        zipf.first = zipf.integral(1.5) - 1.0;
        zipf.last = zipf.integral(zipf.count + 0.5);
        zipf.near = 2.0 - zipf.inverse(zipf.integral(2.5) - zipf.weight(2.0));
        zipf
    }

    /// The next number.
    pub(crate) fn draw(&self, prng: &mut Prng) -> u64 {
        loop {
            let area = self.last + prng.unit() * (self.first - self.last);
            let place = self.inverse(area);
            let number = place.round().clamp(1.0, self.count);
            if number - place <= self.near || area >= self.integral(number + 0.5) - self.weight(number) {
                return number as u64;
            }
        }
    }

    fn weight(&self, x: f64) -> f64 {
        x.powf(-self.exponent)
    }

    /// The integral of the weight from 1 to `x`.
    fn integral(&self, x: f64) -> f64 {
        (x.powf(1.0 - self.exponent) - 1.0) / (1.0 - self.exponent)
    }

    fn inverse(&self, area: f64) -> f64 {
        (1.0 + area * (1.0 - self.exponent)).powf(1.0 / (1.0 - self.exponent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_as_frequent_as_the_formula_says() {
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
                // Kolmogorov and Smirnov: beyond 1.95/√n once in a thousand samples.
                let apart = (drawn - expected).abs();
                assert!(apart < 1.95 / (DRAWS as f64).sqrt(), "{count}, {exponent}: {apart} at {number}");
            }
        }
    }
}
