//! `basalt perf headline`: the cases that the documentation quotes, at real data sizes.
//!
//! A case is measured in rounds. Each round has one short interval of each build, and of the base costs behind the
//! case's limit, so machine noise affects all of them alike. Cases with the same data share their nodes and one load.

mod cases;
mod go_ycsb;
mod rows;
mod testbed;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum as _;

use crate::bench;
use crate::calibrate::Calibration;
use crate::case::Settings;
use crate::scenarios::{Run, run_scenario};
use rows::Rows;

/// Number of keys of the large data set and of the hot set, at scale 1.
const LARGE_KEYS: u64 = 10_000_000;
const HOT_KEYS: u64 = 100_000;
/// No data set is scaled below this many keys.
const KEYS_MIN: u64 = 2000;

/// Arguments of `basalt perf headline`.
#[derive(clap::Args, Clone)]
pub(crate) struct HeadlineArgs {
    /// Another `basalt` binary to compare with, or a script that `exec`s one.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// The binary to measure; default this one.
    #[arg(long)]
    build: Option<PathBuf>,
    /// Measure only these cases; default all, and those of go-ycsb only with --go-ycsb.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Headline>,
    /// Factor for all data sizes. At 1, the large data set has 10 million keys and the hot set 100,000.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Number of intervals per build and case.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Length of an interval of reads in milliseconds. Intervals of other cases are up to 12 times as long.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(20..=600_000))]
    millis: u64,
    /// Set `basalt.latency-target` of the measured build, but not of the baseline.
    #[arg(long, value_name = "MILLIS", value_parser = clap::value_parser!(u64).range(1..=60_000))]
    latency_target_ms: Option<u64>,
    /// A directory with the program `go-ycsb` and its `workloads`.
    #[arg(long, value_name = "DIR")]
    go_ycsb: Option<PathBuf>,
    /// Also write the results of every round as JSON to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Also plot the gains over the baseline in this file.
    #[arg(long, requires = "baseline")]
    svg: Option<PathBuf>,
    /// Directory for the nodes' temporary data: about 10 GB at scale 1.
    #[arg(long, default_value = "basalt-bench-data")]
    data_dir: PathBuf,
}

/// The cases that `--only` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Headline {
    /// Batched gets of the hot set, from the row cache.
    HotGet,
    /// Scans of 100 rows of the hot set.
    HotScan,
    /// Batched puts to the hot set.
    HotPut,
    /// Gets and durable puts against Redis, which must be installed.
    Redis,
    /// Batched puts to the hot set at twice the capacity.
    OverloadPut,
    /// Batched puts to the hot set with three replicas.
    ReplicatedPut,
    /// Batched gets of the large set, from the block cache and without the row cache.
    CachedGet,
    /// Scans of 100 rows of the large set, from the block cache.
    CachedScan,
    /// Batched gets of the large set, which is ten times the block cache.
    UncachedGet,
    /// The same at twice the capacity.
    OverloadGet,
    /// The same as uncached-get, with the SSTs kept out of the page cache.
    DeviceGet,
    /// Batched puts to the large set at compaction's steady state.
    SteadyPut,
    /// The p99.9 of gets beside scans and compactions.
    Mixed,
    /// CPU per operation with two cores against one.
    Cores,
    /// go-ycsb C, A and E: raw, in the block cache.
    YcsbCached,
    /// go-ycsb C, A and E: raw, ten times the block cache.
    YcsbUncached,
    /// go-ycsb C, A and E: transactions on three replicas.
    YcsbTxn,
}

/// What the cases of a run share.
#[derive(Clone)]
struct Plan {
    args: HeadlineArgs,
    cases: Vec<Headline>,
    /// The run of the measured build, then that of the baseline if there is one.
    builds: Vec<Run>,
    calibration: Calibration,
}

impl Plan {
    fn new(args: &HeadlineArgs, security: net::TlsConfig) -> Result<Plan> {
        ensure!(args.scale > 0.0 && args.scale <= 1000.0, "--scale must be above 0 and at most 1000");
        for build in args.build.iter().chain(&args.baseline) {
            ensure!(build.is_file(), "the build {} is not a file", build.display());
        }
        let can_run = |case: &Headline| args.go_ycsb.is_some() || !go_ycsb::is_case(*case);
        ensure!(
            args.only.iter().all(can_run),
            "the go-ycsb cases need --go-ycsb; `make measure WHAT=ycsb BASELINE=…` builds it"
        );
        let is_chosen = |case: &Headline| can_run(case) && (args.only.is_empty() || args.only.contains(case));
        let cases = Headline::value_variants().iter().copied().filter(is_chosen).collect();
        let window = Duration::from_millis(args.millis) * 2;
        let settings = Settings { warm_up: window / 4, window, connections: 4, keys: args.scaled(HOT_KEYS), seed: 1 };
        let run = Run { build: args.build.clone(), ..Run::new(settings, &args.data_dir, security)? };
        let baseline = args.baseline.clone().map(|build| Run { build: Some(build), ..run.clone() });
        let calibration = bench::calibration(&run)?;
        Ok(Plan { args: args.clone(), cases, builds: [run].into_iter().chain(baseline).collect(), calibration })
    }

    fn has(&self, case: Headline) -> bool {
        self.cases.contains(&case)
    }

    fn has_any(&self, cases: &[Headline]) -> bool {
        cases.iter().any(|case| self.has(*case))
    }

    /// Returns the run of the measured build. Its window is two intervals.
    fn run(&self) -> &Run {
        &self.builds[0]
    }

    fn rounds(&self) -> usize {
        self.args.rounds as usize
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.args.millis)
    }

    /// Runs a group of cases on its own thread and in its own directory.
    fn run_group(
        &self,
        rows: &mut Rows,
        group: impl AsyncFnOnce(&Plan, &mut Rows) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let dir = self.run().in_subdirectory("group")?.dir;
        let builds = self.builds.iter().map(|run| Run { dir: dir.clone(), ..run.clone() }).collect();
        let plan = Plan { builds, ..self.clone() };
        run_scenario(self.run(), IO, rows, async move |_, _, rows| group(&plan, rows).await)
    }
}

/// The I/O backend of all servers. Each build picks its own default.
const IO: &str = "auto";

impl HeadlineArgs {
    fn scaled(&self, count: u64) -> u64 {
        ((count as f64 * self.scale) as u64).max(KEYS_MIN)
    }
}

/// Measures the chosen cases and prints their table. A failed group of cases does not stop the others.
pub(crate) fn run(args: &HeadlineArgs, security: net::TlsConfig) -> Result<()> {
    let (plan, mut rows) = (Plan::new(args, security)?, Rows::default());
    if plan.run().cpus.is_shared() {
        eprintln!("the servers and the generator share one CPU; throughput results are unreliable");
    }
    let mut results = vec![
        plan.run_group(&mut rows, cases::hot_set),
        plan.run_group(&mut rows, cases::replicated),
        plan.run_group(&mut rows, cases::large_set),
        cases::mixed(&plan, &mut rows),
        cases::second_core(&plan, &mut rows),
    ];
    for setup in go_ycsb::SETUPS.iter().filter(|setup| plan.has(setup.case)) {
        results.push(plan.run_group(&mut rows, async move |plan, rows| go_ycsb::measure(plan, setup, rows).await));
    }
    print!("{}", rows.render());
    if let Some(path) = &args.json {
        bench::write(path, &serde_json::to_string(&rows)?)?;
    }
    if let Some(path) = &args.svg {
        bench::write(path, &rows.plot())?;
    }
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), errors.join("; "));
    Ok(())
}
