//! Results that are measured in alternation, so that the machine's drift cancels.

use anyhow::Result;

use crate::case::Case;

/// Number of pairs per comparison. Each case takes a quarter of the usual time.
const PAIRS: usize = 5;

/// Paired results of the same load on two servers.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Pairs(pub(crate) Vec<[Case; 2]>);

impl Pairs {
    /// Calls `case` for side 0 and side 1 alternately.
    pub(crate) async fn measure(case: impl AsyncFnMut(usize) -> Result<Case>) -> Result<Pairs> {
        let sides = alternate(2, PAIRS, case).await?;
        Ok(Pairs::of(&sides[0], &sides[1]))
    }

    /// Pairs the cases of two sides by round.
    pub(crate) fn of(ours: &[Case], theirs: &[Case]) -> Pairs {
        Pairs(ours.iter().zip(theirs).map(|(ours, theirs)| [ours.clone(), theirs.clone()]).collect())
    }

    /// Returns the pair whose ratio is at quantile `share`; 0.5 is the median. There must be at least one pair.
    pub(crate) fn quantile(&self, share: f64, of: impl Fn(&Case) -> f64) -> &[Case; 2] {
        let ratio = |[ours, theirs]: &[Case; 2]| of(ours) / of(theirs);
        let mut pairs = Vec::from_iter(&self.0);
        pairs.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
        pairs[((pairs.len() - 1) as f64 * share).round() as usize]
    }

    /// Returns each side's median of a metric.
    pub(crate) fn medians(&self, of: impl Fn(&Case) -> f64) -> [f64; 2] {
        [0, 1].map(|side| median(self.0.iter().map(|pair| of(&pair[side])).collect()))
    }

    /// Returns the minimum, median and maximum ratio of side 0 to side 1, or `None` if side 1 lacks the metric.
    pub(crate) fn ratio(&self, of: impl Fn(&Case) -> f64) -> Option<[f64; 3]> {
        let ratios = self.0.iter().map(|[ours, theirs]| of(ours) / of(theirs)).filter(|ratio| ratio.is_finite());
        Some([ratios.clone().reduce(f64::min)?, median(ratios.clone().collect()), ratios.reduce(f64::max)?])
    }
}

/// Measures every side once per round and returns the cases by side. Odd rounds run in reverse order to cancel drift.
pub(crate) async fn alternate<T: Clone>(
    sides: usize,
    rounds: usize,
    mut case: impl AsyncFnMut(usize) -> Result<T>,
) -> Result<Vec<Vec<T>>> {
    let mut cases = vec![Vec::new(); sides];
    for round in 0..rounds {
        for position in 0..sides {
            let side = if round % 2 == 0 { position } else { sides - 1 - position };
            cases[side].push(case(side).await?);
        }
    }
    Ok(cases)
}

/// Returns the median, or 0 without samples.
pub(crate) fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    match samples.len() {
        0 => 0.0,
        count if count % 2 == 1 => samples[count / 2],
        count => (samples[count / 2 - 1] + samples[count / 2]) / 2.0,
    }
}
