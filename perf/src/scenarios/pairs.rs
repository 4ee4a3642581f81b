//! Paired comparison with other key-value stores, in the order A B, B A, A B and so on. Machine noise affects both
//! sides of a pair, so their ratio is more reliable than either value.

use anyhow::Result;

use crate::case::Settings;
use crate::client::tikv::RpcMode;
use crate::competitors::{COMPETITORS, ComparisonSide};
use crate::results::Report;
use crate::results::pairs::Pairs;
use crate::scenarios::{Run, connect_external, with_node};
use crate::suite::SystemUnderTest;
use crate::workload::raw::RawOperation;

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
    use crate::case::Case;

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
