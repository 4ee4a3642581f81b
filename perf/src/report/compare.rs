//! `basalt perf compare`: reports the differences between two runs that exceed their noise.
//!
//! Each case's measurement window is divided into equal time intervals, called slices. A metric's change is the ratio
//! of its medians over the slices of the two runs. Bootstrap resampling (Efron, 1979) estimates the noise within the
//! runs. The calibrations show how much the machine itself drifted between the runs.

use std::path::PathBuf;

use anyhow::Result;
use base::Prng;

use crate::case::{Case, Slice};
use crate::results::Report;
use crate::results::pairs::median;
use crate::table::{Table, short};

/// Arguments of `basalt perf compare`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct CompareArgs {
    /// The baseline results, from `perf bench --json`.
    before: PathBuf,
    /// The new results.
    after: PathBuf,
}

/// Smaller changes are never reported, because code layout alone can cause them.
const CHANGE_MIN: f64 = 0.03;
/// Number of bootstrap samples, and how many of them fall outside each end of the confidence interval.
const SAMPLES: usize = 1000;
const OUTLIERS: usize = 5;

pub(crate) fn run(args: &CompareArgs) -> Result<()> {
    print!("{}", compare(&Report::load(&args.before)?, &Report::load(&args.after)?));
    Ok(())
}

/// The ratio of after to before, with its 99% confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Change {
    ratio: f64,
    low: f64,
    high: f64,
}

impl Change {
    /// Returns `None` if either median is zero.
    fn between(before: &[f64], after: &[f64]) -> Option<Change> {
        let ratio = median(after.to_vec()) / median(before.to_vec());
        if !ratio.is_finite() || ratio <= 0.0 {
            return None;
        }
        let mut prng = Prng::new(1);
        let mut resample = |samples: &[f64]| {
            median(samples.iter().map(|_| samples[prng.below(samples.len() as u64) as usize]).collect())
        };
        let mut ratios: Vec<f64> = (0..SAMPLES).map(|_| resample(after) / resample(before)).collect();
        ratios.sort_by(f64::total_cmp);
        Some(Change { ratio, low: ratios[OUTLIERS], high: ratios[SAMPLES - 1 - OUTLIERS] })
    }

    /// Returns whether the change exceeds both the noise and the machine's `drift`.
    fn is_significant(&self, drift: f64) -> bool {
        let least = CHANGE_MIN.max(drift);
        (self.low > 1.0 || self.high < 1.0) && (self.ratio > 1.0 + least || self.ratio < 1.0 / (1.0 + least))
    }
}

/// A compared metric: its name, whether higher is better, and its accessor.
type Metric = (&'static str, bool, fn(&Slice) -> f64);

const METRICS: [Metric; 3] = [
    ("operations/s", true, |slice| slice.operations_per_second),
    ("p99 µs", false, |slice| slice.p99),
    ("CPU µs", false, |slice| slice.cpu_micros),
];

/// Returns the median relative change between the calibrations of two runs.
fn drift(before: &Report, after: &Report) -> f64 {
    let costs = |report: &Report| {
        let machine = &report.calibration;
        [
            machine.syscall_nanos,
            machine.copy_hot_bytes_per_second,
            machine.crc_bytes_per_second,
            machine.protobuf_get_nanos,
            machine.loopback.p50,
        ]
    };
    let both = costs(before).into_iter().zip(costs(after)).filter(|(a, b)| *a > 0.0 && *b > 0.0);
    median(both.map(|(a, b)| (b / a).max(a / b) - 1.0).collect())
}

fn compare(before: &Report, after: &Report) -> String {
    let drift = drift(before, after);
    let mut table = Table::new(&["", "server", "path", "load", "", "before", "after", "ratio", "99% interval"], 5);
    let (mut compared, mut changed) = (0, 0);
    for new in &after.cases {
        let Some(old) = before.cases.iter().find(|old| old.is_same_case(new)) else {
            continue;
        };
        for (name, more_is_better, of) in METRICS {
            let values = |case: &Case| case.slices.iter().map(of).collect::<Vec<_>>();
            let (one, other) = (values(old), values(new));
            let Some(change) = Change::between(&one, &other) else {
                continue;
            };
            compared += 1;
            if change.is_significant(drift) {
                changed += 1;
                table.row(vec![
                    if (change.ratio > 1.0) == more_is_better { "better".into() } else { "WORSE".into() },
                    new.server.clone(),
                    new.workload.clone(),
                    new.load(),
                    name.into(),
                    short(median(one)),
                    short(median(other)),
                    format!("{:.2}", change.ratio),
                    format!("{:.2} to {:.2}", change.low, change.high),
                ]);
            }
        }
    }
    let rows = if changed == 0 { String::new() } else { table.render() };
    format!(
        "{rows}{changed} of {compared} metrics changed beyond the noise. The calibrations differ by {:.1}% (median); \
         smaller changes are not reported.\n",
        drift * 100.0
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns slices that deviate from `mean` by up to the fraction `noise`.
    fn slices(mean: f64, noise: f64, prng: &mut Prng) -> Vec<f64> {
        (0..8).map(|_| mean * (1.0 + noise * (2.0 * prng.unit() - 1.0))).collect()
    }

    fn times_reported(shift: f64, noise: f64) -> usize {
        let mut prng = Prng::new(5);
        let mut is_reported = || {
            let (before, after) = (slices(1000.0, noise, &mut prng), slices(1000.0 * shift, noise, &mut prng));
            Change::between(&before, &after).is_some_and(|change| change.is_significant(0.0))
        };
        (0..200).filter(|_| is_reported()).count()
    }

    #[test]
    fn noise_is_rarely_reported_as_a_change() {
        for noise in [0.01, 0.05, 0.2] {
            assert!(times_reported(1.0, noise) <= 6, "{noise}: {} of 200", times_reported(1.0, noise));
        }
    }

    #[test]
    fn a_change_larger_than_the_noise_is_reported() {
        for (shift, noise) in [(1.1, 0.03), (0.8, 0.05), (2.0, 0.3)] {
            assert!(times_reported(shift, noise) >= 190, "{shift}, {noise}: {} of 200", times_reported(shift, noise));
        }
        assert_eq!(times_reported(1.02, 0.001), 0, "too small to matter");
    }

    #[test]
    fn a_change_within_the_machine_drift_is_not_reported() {
        let change = Change { ratio: 0.9, low: 0.89, high: 0.91 };
        assert!(change.is_significant(0.05) && !change.is_significant(0.15));
    }

    #[test]
    fn only_cases_in_both_runs_are_compared() {
        let case = |workload: &str, rate: f64| Case {
            workload: workload.into(),
            slices: vec![Slice { operations_per_second: rate, p99: 0.0, cpu_micros: 10.0 }; 8],
            ..Case::default()
        };
        let before = Report { cases: vec![case("a", 100.0), case("gone", 1.0)], ..Report::default() };
        let after = Report { cases: vec![case("a", 150.0), case("new", 1.0)], ..Report::default() };
        let text = compare(&before, &after);
        assert!(text.contains("better") && text.contains("1.50") && !text.contains("new"), "{text}");
        assert!(text.contains("1 of 2 metrics"), "{text}");
    }
}
