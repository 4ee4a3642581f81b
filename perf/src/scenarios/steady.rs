//! Stability of a node's throughput, latency and memory under a sustained load.

use std::time::Duration;

use anyhow::Result;
use base::Prng;

use crate::case::{self, CaseName, Section, Settings};
use crate::client::tikv::RpcMode;
use crate::load::pace::{Pace, WaitMode};
use crate::load::{Completion, Load, Worker};
use crate::results::Report;
use crate::results::outcomes::{INTERVAL_SECONDS, Interval, SteadyLoad};
use crate::scenarios::{Run, with_node};
use crate::suite::{OPEN_IN_FLIGHT, PEAK_IN_FLIGHT, SystemUnderTest};
use crate::workload::raw::{RawOperation, RawWorker};

/// Requests that find no free worker within this time are dropped. A stall therefore lowers the throughput of its own
/// interval and leaves no backlog.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) async fn run(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    let config = run.cluster_config(io, "steady");
    with_node(run, config, async |system| run_cases(system, run.steady_seconds, report).await).await
}

async fn run_cases(system: &SystemUnderTest, seconds: u64, report: &mut Report) -> Result<()> {
    system.load_raw().await?;
    let workload = "raw get or put at full load";
    let name = CaseName { section: Section::Mixed, server: &system.name, workload, in_flight: PEAK_IN_FLIGHT };
    // Run long enough to include flushes and compactions.
    let settings = Settings { window: system.settings.window * 10, ..system.settings };
    let peak = case::measure(name, &system.monitor, workers(system, PEAK_IN_FLIGHT), Pace::Closed, &settings).await?;
    let offered_per_second = peak.operations_per_second / 2.0;
    eprintln!("{}: raw get or put, {offered_per_second:.0}/s for {seconds} s", system.name);
    let pace = Pace::open(offered_per_second, Some(QUEUE_TIMEOUT), WaitMode::Sleep);
    let load = Load::start(workers(system, OPEN_IN_FLIGHT), pace);
    let (count, mut intervals) = (seconds.div_ceil(INTERVAL_SECONDS), Vec::new());
    let observed = load.run_during(async |load| observe(system, load, count, &mut intervals).await).await;
    // Keep the intervals measured before a failure, which may show its cause.
    if !intervals.is_empty() {
        report.steady_loads.push(SteadyLoad { server: system.name.clone(), offered_per_second, intervals });
    }
    observed
}

/// Observes `count` intervals, or fewer if a worker fails.
async fn observe(system: &SystemUnderTest, load: &Load, count: u64, intervals: &mut Vec<Interval>) -> Result<()> {
    for _ in 0..count {
        let case = case::observe(load, &system.monitor, Duration::from_secs(INTERVAL_SECONDS)).await?;
        if load.has_failed() {
            break;
        }
        intervals.push(Interval {
            operations_per_second: case.operations_per_second,
            p99: case.latency.p99,
            cpu_micros: case.per_operation.cpu_micros,
            other_cpus: case.other_cpus,
            stalled_share: case.stalled_share,
            resident_bytes: case.server_resident_bytes,
        });
    }
    Ok(())
}

/// Returns workers with one operation in flight each. They use only existing keys, so the data does not grow.
fn workers(system: &SystemUnderTest, workers: usize) -> Vec<GetOrPut> {
    let mut prng = system.prng();
    let mut raw = |operation| system.raw_workers((operation, RpcMode::Unary), (workers, 1), &mut prng);
    let (gets, puts) = (raw(RawOperation::Get), raw(RawOperation::Put));
    gets.into_iter().zip(puts).map(|(get, put)| GetOrPut { get, put, prng: prng.fork() }).collect()
}

/// A worker that picks a get or a put with equal probability.
struct GetOrPut {
    get: RawWorker,
    put: RawWorker,
    prng: Prng,
}

impl Worker for GetOrPut {
    async fn run_once(&mut self) -> Result<Completion> {
        let work = if self.prng.one_in(2) { &mut self.get } else { &mut self.put };
        work.run_once().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(intervals: impl IntoIterator<Item = Interval>) -> SteadyLoad {
        SteadyLoad { intervals: intervals.into_iter().collect(), ..SteadyLoad::default() }
    }

    #[test]
    fn spread_is_the_standard_deviation_over_the_mean() {
        let rates = |rates: [f64; 4]| {
            let intervals =
                rates.map(|operations_per_second| Interval { operations_per_second, ..Interval::default() });
            load(intervals).spread_percent(|interval| interval.operations_per_second)
        };
        assert_eq!(rates([500.0; 4]), 0.0);
        assert!((rates([980.0, 1020.0, 1020.0, 980.0]) - 2.0).abs() < 1e-9);
    }

    #[test]
    fn growth_compares_the_second_quarter_with_the_last() {
        let growth = |mebibytes: &[u64]| {
            load(mebibytes.iter().map(|size| Interval { resident_bytes: size << 20, ..Interval::default() }))
                .growth_percent()
        };
        let grown = growth(&[10, 50, 90, 100, 100, 900, 300, 300, 300, 105, 110, 110]);
        assert!(grown.is_some_and(|percent| (percent - 10.0).abs() < 1e-9), "{grown:?}");
        assert_eq!(growth(&[10, 100, 110]), None, "no quarter for the warm-up");
    }

    #[test]
    fn halves_are_two_quarters_each() {
        let intervals = [1.0, 2.0, 3.0, 40.0, 50.0, 60.0].map(|p99| Interval { p99, ..Interval::default() });
        let half = |quarters| load(intervals).median(quarters, |interval| interval.p99);
        assert_eq!([half(0..2), half(2..4)], [2.0, 50.0]);
    }
}
