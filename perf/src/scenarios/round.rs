//! A round: only the cases that the key figures compare, run on new servers within one minute.
//!
//! In the full run the two sides of a ratio are minutes apart, and a shared host's speed can double or halve in that
//! time. Each figure is therefore the median of several rounds, each with its own calibration.

use anyhow::Result;

use crate::case::{Section, Settings};
use crate::results::Report;
use crate::scenarios::{Run, overload, replicas, with_echo, with_node};
use crate::suite::{PEAK_IN_FLIGHT, RAW_WORKLOADS, RPC_MODES, SystemUnderTest, TXN_CONCURRENCY};
use crate::workload::txn::{self, Kind};

/// Batched puts run this many times longer than other cases, to include flushes and compactions.
const LONGER: u32 = 3;

/// Measures the echo baseline with one request in flight and with many.
pub(crate) async fn echo(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    with_echo(run, io, async |echo| {
        for in_flight in [PEAK_IN_FLIGHT, 1] {
            for mode in RPC_MODES.into_iter().rev() {
                report.cases.push(echo.case(mode, in_flight).await?);
            }
        }
        Ok(())
    })
    .await
}

/// Measures raw requests on a single-core node with the same data as the RocksDB calibration.
pub(crate) async fn raw(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    with_node(run, run.cluster_config(io, "raw"), async |system| raw_cases(system, report).await).await
}

/// Measures transactions, each right next to the case that its target compares it with.
pub(crate) async fn txn(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    with_node(run, run.cluster_config(io, "txn"), async |system| txn_cases(system, report).await).await
}

/// Measures batched puts to three replicas.
pub(crate) async fn replicated(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    replicas::with_replicas(run, io, async |_, system| {
        let ([.., batched_put], mut prng) = (RAW_WORKLOADS, system.prng());
        report.cases.push(longer(system).raw_case(Section::Replicas, batched_put, PEAK_IN_FLIGHT, &mut prng).await?);
        Ok(())
    })
    .await
}

/// Reads run first, because writes leave the caches cold.
async fn raw_cases(system: &SystemUnderTest, report: &mut Report) -> Result<()> {
    let ([get, batched_get, put, batched_put], prng) = (RAW_WORKLOADS, &mut system.prng());
    system.load_raw().await?;
    for (op_mode, in_flight) in [(get, 1), (batched_get, PEAK_IN_FLIGHT), (get, PEAK_IN_FLIGHT)] {
        report.cases.push(system.raw_case(Section::Raw, op_mode, in_flight, prng).await?);
    }
    report.cases.push(system.raw_case(Section::Raw, put, 1, prng).await?);
    report.cases.push(longer(system).raw_case(Section::Raw, batched_put, PEAK_IN_FLIGHT, prng).await?);
    report.overloads.push(overload::measure(system, batched_put.0, overload::DEFAULT_TARGET).await?);
    Ok(())
}

async fn txn_cases(system: &SystemUnderTest, report: &mut Report) -> Result<()> {
    let ([get, _, put, _], prng) = (RAW_WORKLOADS, &mut system.prng());
    system.load_raw().await?;
    let snapshot = txn::prepare(&system.client, system.settings.keys, prng).await?;
    report.cases.push(system.raw_case(Section::Raw, get, TXN_CONCURRENCY, prng).await?);
    for (kind, in_flight) in
        [(Kind::Get, TXN_CONCURRENCY), (Kind::AsyncCommit, 1), (Kind::TwoPhase, 1), (Kind::OnePhase, TXN_CONCURRENCY)]
    {
        report.cases.push(system.txn_case(kind, in_flight, snapshot, prng).await?);
    }
    report.cases.push(system.raw_case(Section::Raw, put, TXN_CONCURRENCY, prng).await?);
    Ok(())
}

fn longer(system: &SystemUnderTest) -> SystemUnderTest {
    let Settings { warm_up, window, .. } = system.settings;
    let settings = Settings { warm_up: warm_up * LONGER, window: window * LONGER, ..system.settings };
    SystemUnderTest { settings, ..system.clone() }
}
