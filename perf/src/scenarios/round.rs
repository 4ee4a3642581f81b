//! A round: only the cases that the targets compare, run on new servers within one minute.
//!
//! In the full run the two sides of a ratio are minutes apart, and a shared host's speed can double or halve in that
//! time. Targets are therefore judged by the median of several rounds, each with its own calibration.

use anyhow::Result;
use base::Prng;

use crate::case::{Section, Settings};
use crate::scenarios::{Results, Run, replicas, with_echo, with_node};
use crate::suite::{PEAK_IN_FLIGHT, RAW_PATHS, RPC_MODES, Subject, TXN_CONCURRENCY};
use crate::workload::txn::{self, Kind};

/// Batched puts run this many times longer than other cases, to include flushes and compactions.
const LONGER: u32 = 3;

/// Measures the echo baseline with one request in flight and with many.
///
/// # Errors
/// Fails if the echo server does not start or a request fails.
pub(crate) async fn echo(run: Run, io: String) -> Result<Results> {
    let cases = with_echo(&run, &io, async |echo| {
        let mut cases = Vec::new();
        for in_flight in [PEAK_IN_FLIGHT, 1] {
            for mode in RPC_MODES.into_iter().rev() {
                cases.push(echo.case(mode, in_flight).await?);
            }
        }
        Ok(cases)
    });
    Ok(Results { cases: cases.await?, ..Results::default() })
}

/// Measures raw requests on a single-core node with the same data as the RocksDB calibration.
pub(crate) async fn raw(run: Run, io: String) -> Result<Results> {
    let dir = run.dir.join("raw");
    run.cpus.pin_to_server();
    with_node(&run, run.cluster_config(&io, &dir), raw_cases).await
}

/// Measures transactions, each right next to the case that its target compares it with.
pub(crate) async fn txn(run: Run, io: String) -> Result<Results> {
    let dir = run.dir.join("txn");
    run.cpus.pin_to_server();
    with_node(&run, run.cluster_config(&io, &dir), txn_cases).await
}

/// Measures batched puts to three replicas.
pub(crate) async fn replicated(run: Run, io: String) -> Result<Results> {
    replicas::with_replicas(&run, &io, async |_, subject, results| {
        let ([.., batched_put], mut prng) = (RAW_PATHS, Prng::new(run.settings.seed));
        results.cases.push(longer(subject).raw_case(Section::Replicas, batched_put, PEAK_IN_FLIGHT, &mut prng).await?);
        Ok(())
    })
    .await
}

/// Reads run first, because writes leave the caches cold.
async fn raw_cases(subject: &Subject, results: &mut Results) -> Result<()> {
    let ([get, batched_get, put, batched_put], prng) = (RAW_PATHS, &mut Prng::new(subject.settings.seed));
    subject.load_raw().await?;
    for (op_mode, in_flight) in [(get, 1), (batched_get, PEAK_IN_FLIGHT), (get, PEAK_IN_FLIGHT)] {
        results.cases.push(subject.raw_case(Section::Raw, op_mode, in_flight, prng).await?);
    }
    results.overloads.push(subject.overload().await?);
    results.cases.push(subject.raw_case(Section::Raw, put, 1, prng).await?);
    results.cases.push(longer(subject).raw_case(Section::Raw, batched_put, PEAK_IN_FLIGHT, prng).await?);
    Ok(())
}

async fn txn_cases(subject: &Subject, results: &mut Results) -> Result<()> {
    let ([get, _, put, _], prng) = (RAW_PATHS, &mut Prng::new(subject.settings.seed));
    subject.load_raw().await?;
    let snapshot = txn::prepare(&subject.client, subject.settings.keys, prng).await?;
    results.cases.push(subject.raw_case(Section::Raw, get, TXN_CONCURRENCY, prng).await?);
    for (kind, in_flight) in
        [(Kind::Get, TXN_CONCURRENCY), (Kind::AsyncCommit, 1), (Kind::TwoPhase, 1), (Kind::OnePhase, TXN_CONCURRENCY)]
    {
        results.cases.push(subject.txn_case(kind, in_flight, snapshot, prng).await?);
    }
    results.cases.push(subject.raw_case(Section::Raw, put, TXN_CONCURRENCY, prng).await?);
    Ok(())
}

fn longer(subject: &Subject) -> Subject {
    let Settings { warm_up, window, .. } = subject.settings;
    Subject {
        settings: Settings { warm_up: warm_up * LONGER, window: window * LONGER, ..subject.settings },
        ..subject.clone()
    }
}
