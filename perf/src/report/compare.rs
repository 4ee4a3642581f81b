//! `basalt perf compare`: what differs between two runs by more than their noise.
//!
//! A run divides each cell into slices. The median slice of one run over that of the other is the change; how far it would
//! move if other slices had been seen (bootstrap; Efron, 1979) is the noise within the runs. What the machine itself did
//! between them, its calibrated pieces tell.

use std::path::PathBuf;

use base::Prng;

use crate::case::{Cell, Slice};
use crate::report::Report;
use crate::report::table::{Table, short};

/// Which runs.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct CompareArgs {
    /// Results of `perf bench --json`: those before.
    before: PathBuf,
    /// And those after.
    after: PathBuf,
}

/// Changes below this are not told, however sure: they come from where the linker puts things.
const CHANGE_MIN: f64 = 0.03;
/// Samples of the bootstrap, and how many of them may lie beyond each end of the interval.
const SAMPLES: usize = 1000;
const BEYOND: usize = 5;

/// Prints the comparison.
///
/// # Errors
/// If one of the files is not a run's.
pub(crate) fn run(args: &CompareArgs) -> Result<(), String> {
    print!("{}", compare(&Report::load(&args.before)?, &Report::load(&args.after)?));
    Ok(())
}

/// How much more there is after than before: a ratio, and the interval in which it lies 99 times in 100.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Change {
    ratio: f64,
    low: f64,
    high: f64,
}

impl Change {
    /// `None` if there is nothing to divide.
    fn between(before: &[f64], after: &[f64]) -> Option<Change> {
        let ratio = median(after.to_vec()) / median(before.to_vec());
        if !ratio.is_finite() || ratio <= 0.0 {
            return None;
        }
        let mut prng = Prng::new(1);
        let mut again = |samples: &[f64]| {
            median(samples.iter().map(|_| samples[prng.below(samples.len() as u64) as usize]).collect())
        };
        let mut ratios: Vec<f64> = (0..SAMPLES).map(|_| again(after) / again(before)).collect();
        ratios.sort_by(f64::total_cmp);
        Some(Change { ratio, low: ratios[BEYOND], high: ratios[SAMPLES - 1 - BEYOND] })
    }

    /// Whether it is more than noise, on a machine that has itself changed by `drift`.
    fn is_real(&self, drift: f64) -> bool {
        let least = CHANGE_MIN.max(drift);
        (self.low > 1.0 || self.high < 1.0) && (self.ratio > 1.0 + least || self.ratio < 1.0 / (1.0 + least))
    }
}

/// The middle of the samples, or between the two in the middle; 0 without samples.
pub(crate) fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    match samples.len() {
        0 => 0.0,
        count if count % 2 == 1 => samples[count / 2],
        count => (samples[count / 2 - 1] + samples[count / 2]) / 2.0,
    }
}

/// What is compared: its name, whether more is better, and where it stands.
type Metric = (&'static str, bool, fn(&Slice) -> f64);

const METRICS: [Metric; 3] = [
    ("operations/s", true, |slice| slice.operations_per_second),
    ("p99 µs", false, |slice| slice.p99),
    ("CPU µs", false, |slice| slice.cpu_micros),
];

/// How far the machine's own pieces are apart: the median of their changes.
fn drift(before: &Report, after: &Report) -> f64 {
    let pieces = |report: &Report| {
        let machine = &report.calibration;
        [
            machine.syscall_nanos,
            machine.copy_hot_bytes_per_second,
            machine.crc_bytes_per_second,
            machine.protobuf_get_nanos,
            machine.loopback.p50,
        ]
    };
    let apart = pieces(before).into_iter().zip(pieces(after)).filter(|(a, b)| *a > 0.0 && *b > 0.0);
    median(apart.map(|(a, b)| (b / a).max(a / b) - 1.0).collect())
}

fn compare(before: &Report, after: &Report) -> String {
    let drift = drift(before, after);
    let mut table = Table::new(&["", "server", "path", "load", "", "before", "after", "ratio", "99% interval"], 5);
    let (mut compared, mut changed) = (0, 0);
    for new in &after.cells {
        let Some(old) = before.cells.iter().find(|old| old.is_like(new)) else {
            continue;
        };
        for (name, more_is_better, of) in METRICS {
            let values = |cell: &Cell| cell.slices.iter().map(of).collect::<Vec<_>>();
            let (one, other) = (values(old), values(new));
            let Some(change) = Change::between(&one, &other) else {
                continue;
            };
            compared += 1;
            if change.is_real(drift) {
                changed += 1;
                table.row(vec![
                    if (change.ratio > 1.0) == more_is_better { "better".into() } else { "WORSE".into() },
                    new.server.clone(),
                    new.path.clone(),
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
        "{rows}{changed} of {compared} figures changed beyond the noise. The machine's own pieces are {:.1}% apart (median): \
         smaller changes are not told.\n",
        drift * 100.0
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Slices around `mean`, up to `noise` off.
    fn slices(mean: f64, noise: f64, prng: &mut Prng) -> Vec<f64> {
        (0..8).map(|_| mean * (1.0 + noise * (2.0 * prng.unit() - 1.0))).collect()
    }

    fn told(shift: f64, noise: f64) -> usize {
        let mut prng = Prng::new(5);
        let mut is_told = || {
            let (before, after) = (slices(1000.0, noise, &mut prng), slices(1000.0 * shift, noise, &mut prng));
            Change::between(&before, &after).is_some_and(|change| change.is_real(0.0))
        };
        (0..200).filter(|_| is_told()).count()
    }

    #[test]
    fn noise_is_hardly_ever_taken_for_a_change() {
        for noise in [0.01, 0.05, 0.2] {
            assert!(told(1.0, noise) <= 6, "{noise}: {} of 200", told(1.0, noise));
        }
    }

    #[test]
    fn a_change_that_is_larger_than_the_noise_is_told() {
        for (shift, noise) in [(1.1, 0.03), (0.8, 0.05), (2.0, 0.3)] {
            assert!(told(shift, noise) >= 190, "{shift}, {noise}: {} of 200", told(shift, noise));
        }
        assert_eq!(told(1.02, 0.001), 0, "too small to matter");
    }

    #[test]
    fn a_slower_machine_excuses_what_it_explains() {
        let change = Change { ratio: 0.9, low: 0.89, high: 0.91 };
        assert!(change.is_real(0.05) && !change.is_real(0.15));
    }

    #[test]
    fn only_cells_of_both_runs_are_compared() {
        let cell = |path: &str, rate: f64| Cell {
            path: path.into(),
            slices: vec![Slice { operations_per_second: rate, p99: 0.0, cpu_micros: 10.0 }; 8],
            ..Cell::default()
        };
        let before = Report { cells: vec![cell("a", 100.0), cell("gone", 1.0)], ..Report::default() };
        let after = Report { cells: vec![cell("a", 150.0), cell("new", 1.0)], ..Report::default() };
        let text = compare(&before, &after);
        assert!(text.contains("better") && text.contains("1.50") && !text.contains("new"), "{text}");
        assert!(text.contains("1 of 2 figures"), "{text}");
    }
}
