//! Paired comparison with other key-value stores, in the order A B, B A, A B and so on. Machine noise affects both
//! sides of a pair, so their ratio is more reliable than either value.

use anyhow::Result;

use crate::case::{Case, Settings};
use crate::client::tikv::RpcMode;
use crate::report::Report;
use crate::report::compare::median;
use crate::scenarios::{Run, connect_external, with_node};
use crate::suite::SystemUnderTest;
use crate::workload::competitors::{COMPETITORS, ComparisonSide};
use crate::workload::raw::RawOperation;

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

/// Compares a new node with each installed competitor, and with TiKV if its endpoints were given.
pub(crate) async fn run(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    with_node(run, run.cluster_config(io, "pairs"), async |system| run_cases(run, system, report).await).await
}

async fn run_cases(run: &Run, ours: &SystemUnderTest, report: &mut Report) -> Result<()> {
    let settings = run.settings.brief();
    for competitor in COMPETITORS.into_iter().filter(|competitor| competitor.is_installed()) {
        let (child, theirs) = competitor.launch(&run.dir.join(competitor.name), run.cpus, settings.connections).await?;
        compare([ComparisonSide::of(ours, competitor.mode), theirs], &settings, report).await?;
        child.stop().await;
    }
    if !run.tikv.is_empty() {
        let theirs = connect_external(run, "tikv", &run.tikv).await?;
        for mode in [RpcMode::Unary, RpcMode::Batched] {
            compare([ours, &theirs].map(|system| ComparisonSide::of(system, mode)), &settings, report).await?;
        }
    }
    Ok(())
}

async fn compare(both: [ComparisonSide; 2], settings: &Settings, report: &mut Report) -> Result<()> {
    for side in &both {
        side.load(settings).await?;
    }
    for operation in [RawOperation::Get, RawOperation::Put] {
        report.pairs.push(Pairs::measure(async |side| both[side].measure(operation, settings).await).await?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_computed_per_pair() {
        let case = |operations_per_second| Case { operations_per_second, ..Case::default() };
        let pairs = Pairs([[10.0, 5.0], [90.0, 30.0], [40.0, 4.0]].map(|pair| pair.map(case)).into());
        assert_eq!(pairs.medians(|case| case.operations_per_second), [40.0, 5.0]);
        assert_eq!(pairs.ratio(|case| case.operations_per_second), Some([2.0, 3.0, 10.0]));
        assert_eq!(pairs.ratio(|case| case.per_operation.cpu_micros), None);
        let ours = |share| pairs.quantile(share, |case| case.operations_per_second)[0].operations_per_second;
        assert_eq!([0.0, 0.5, 1.0].map(ours), [10.0, 90.0, 40.0]);
    }
}
