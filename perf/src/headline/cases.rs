//! The headline cases that use the benchmark's own generator, with their targets.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::rows::{CaseRows, Goal, Rows};
use super::testbed::{Cache, Testbed};
use super::{Headline, IO, LARGE_KEYS, Plan};
use crate::case::Case;
use crate::competitors::{ComparisonSide, DURABLE_REDIS, KEYS_MAX};
use crate::report::limits::Limit;
use crate::report::tables::GENERATOR_LIMIT;
use crate::results::Report;
use crate::results::outcomes::Overload;
use crate::results::pairs::alternate;
use crate::scenarios::{self, cores, overload, run_scenario, with_echo};
use crate::server::page_cache;
use crate::suite::REPLICAS;
use crate::table::short;
use crate::workload::data;
use crate::workload::driver::Workload;
use crate::workload::raw::{RawOperation, raw_workload_name};

/// Lengths of intervals of writes, in intervals of reads. Those on the hot set include a few flushes. At the steady
/// state, all rounds together include a few compactions.
const WRITE_INTERVALS: u32 = 3;
const STEADY_INTERVALS: u32 = 12;
const GENERATOR_NOTE: &str = "the generator was saturated, so the server may be faster than this";

/// A closed-loop case and its targets.
struct Throughput {
    case: Headline,
    name: &'static str,
    workload: Workload,
    rate: Goal,
    efficiency: Option<f64>,
}

const fn gets(case: Headline, name: &'static str, rate: Goal) -> Throughput {
    Throughput { case, name, workload: Workload::BatchedGet, rate, efficiency: None }
}

const fn puts(case: Headline, name: &'static str, efficiency: Option<f64>) -> Throughput {
    Throughput { case, name, workload: Workload::BatchedPut, rate: Goal::Higher, efficiency }
}

const fn scans(case: Headline) -> Throughput {
    let name = "Raw scan of 100 rows from the block cache";
    Throughput { case, name, workload: Workload::BatchedScan, rate: Goal::Higher, efficiency: Some(0.5) }
}

const HOT_GET: Throughput = gets(Headline::HotGet, "Batched get from the row cache", Goal::Higher);
const CACHED_GET: Throughput = gets(Headline::CachedGet, "Batched get from the block cache", Goal::TimesHigher(2.0));
const UNCACHED_GET: Throughput = gets(Headline::UncachedGet, "Batched get from the page cache", Goal::TimesHigher(2.5));
const DEVICE_GET: Throughput = gets(Headline::DeviceGet, "Batched get from the device", Goal::Higher);
const HOT_PUT: Throughput = puts(Headline::HotPut, "Batched put", Some(0.7));
const REPLICATED_PUT: Throughput = puts(Headline::ReplicatedPut, "Batched put, three replicas", Some(0.65));

/// Measures the cases on the hot set. Reads come first, because writes leave the caches cold.
pub(super) async fn hot_set(plan: &Plan, rows: &mut Rows) -> Result<()> {
    use Headline::{HotGet, HotPut, HotScan, OverloadPut, Redis};
    with_testbed(plan, &[HotGet, HotScan, HotPut, Redis, OverloadPut], (1, plan.run().settings.keys), async |bed| {
        bed.serve_from(Cache::Row).await?;
        for case in [HOT_GET, scans(HotScan), HOT_PUT] {
            throughput(bed, &case, rows).await?;
        }
        overloaded(bed, OverloadPut, RawOperation::Put, rows).await?;
        against_redis(bed, rows).await
    })
    .await
}

pub(super) async fn replicated(plan: &Plan, rows: &mut Rows) -> Result<()> {
    with_testbed(plan, &[Headline::ReplicatedPut], (REPLICAS, plan.run().settings.keys), async |bed| {
        bed.serve_from(Cache::Row).await?;
        throughput(bed, &REPLICATED_PUT, rows).await
    })
    .await
}

/// Measures the cases on the large data set.
pub(super) async fn large_set(plan: &Plan, rows: &mut Rows) -> Result<()> {
    use Headline::{CachedGet, CachedScan, DeviceGet, OverloadGet, SteadyPut, UncachedGet};
    let all = [CachedGet, CachedScan, UncachedGet, OverloadGet, DeviceGet, SteadyPut];
    let (cached, uncached) = all.split_at(2);
    with_testbed(plan, &all, (1, plan.args.scaled(LARGE_KEYS)), async |bed| {
        if plan.has_any(cached) {
            bed.serve_from(Cache::Block).await?;
            throughput(bed, &CACHED_GET, rows).await?;
            throughput(bed, &scans(CachedScan), rows).await?;
        }
        if plan.has_any(uncached) {
            bed.serve_from(Cache::Page).await?;
            throughput(bed, &UNCACHED_GET, rows).await?;
            overloaded(bed, OverloadGet, RawOperation::Get, rows).await?;
            throughput(bed, &DEVICE_GET, rows).await?;
            steady_puts(bed, rows).await?;
        }
        Ok(())
    })
    .await
}

/// Runs `measure` on a new testbed, if any of `cases` is chosen.
async fn with_testbed(
    plan: &Plan,
    cases: &[Headline],
    (nodes, keys): (usize, u64),
    measure: impl AsyncFnOnce(&mut Testbed<'_>) -> Result<()>,
) -> Result<()> {
    if !plan.has_any(cases) {
        return Ok(());
    }
    let on_testbed = with_echo(plan.run(), IO, async |echo| {
        let mut testbed = Testbed::load(plan, echo, nodes, keys).await?;
        Box::pin(measure(&mut testbed)).await
    });
    Box::pin(on_testbed).await
}

/// Measures a closed-loop case if it is chosen. Each round has its own limit, which applies to both builds.
async fn throughput(bed: &mut Testbed<'_>, spec: &Throughput, rows: &mut Rows) -> Result<()> {
    let (plan, workload, mut limits) = (bed.plan, spec.workload, Vec::new());
    if !plan.has(spec.case) {
        return Ok(());
    }
    let (is_write, is_device) = (workload == Workload::BatchedPut, spec.case == Headline::DeviceGet);
    let window = plan.interval() * if is_write { WRITE_INTERVALS } else { 1 };
    let cases = alternate(plan.builds.len(), plan.rounds(), async |side| {
        let dir = bed.sides[side].cluster.dir().to_owned();
        if !is_device {
            bed.fill_page_cache(side)?;
        }
        let interval = Box::pin(bed.interval(side, workload, window));
        let case = if is_device { page_cache::while_evicting(&dir, interval).await } else { interval.await }?;
        bed.settle_after_interval().await?;
        if side == 0 {
            let mut limit = bed.limit(workload, &case, window).await?;
            let device = if is_device { bed.device_limit(window / 2).await? } else { f64::INFINITY };
            if device < limit.operations_per_second {
                (limit.operations_per_second, limit.bottleneck) = (device, "device reads".to_owned());
            }
            limits.push(limit);
            bed.settle_after_interval().await?;
        }
        Ok(case)
    })
    .await?;
    let rows = rows.case(spec.name, &bed.describe());
    add_rates(rows, &cases, spec.rate);
    add_efficiency(rows, &cases, &limits, spec.efficiency);
    if is_device || spec.case == Headline::UncachedGet {
        rows.add("KiB read per get", Goal::Lower, &cases, |case| case.per_operation.device_read_bytes / 1024.0);
    }
    Ok(())
}

fn add_rates(rows: &mut CaseRows, cases: &[Vec<Case>], goal: Goal) {
    rows.add("operations/s", goal, cases, |case| case.operations_per_second);
    rows.add("CPU µs", Goal::Lower, cases, |case| case.per_operation.cpu_micros);
    rows.add("p99 ms", Goal::Lower, cases, |case| case.latency.p99 / 1000.0);
    if cases.iter().flatten().any(|case| case.generator_cpus >= GENERATOR_LIMIT) {
        rows.note(GENERATOR_NOTE.to_owned());
    }
}

fn add_efficiency(rows: &mut CaseRows, cases: &[Vec<Case>], limits: &[Limit], target: Option<f64>) {
    let eta = |(case, limit): (&Case, &Limit)| case.operations_per_second / limit.operations_per_second;
    let etas: Vec<Vec<f64>> = cases.iter().map(|rounds| rounds.iter().zip(limits).map(eta).collect()).collect();
    rows.add("η", Goal::Efficiency(target), &etas, |eta| *eta);
    if let Some(limit) = limits.last() {
        let costs: Vec<_> = limit.cpu.iter().map(|(name, micros)| format!("{name} {}", short(*micros))).collect();
        rows.note(format!("the last limit is set by {}; its CPU µs are {}", limit.bottleneck, costs.join(", ")));
    }
}

/// Overwrites the large set. A build is suspended between its intervals, so it keeps its compaction debt.
async fn steady_puts(bed: &mut Testbed<'_>, rows: &mut Rows) -> Result<()> {
    let (plan, workload) = (bed.plan, Workload::BatchedPut);
    if !plan.has(Headline::SteadyPut) {
        return Ok(());
    }
    let (sides, window) = (plan.builds.len(), plan.interval() * STEADY_INTERVALS);
    bed.sides.iter().for_each(|side| side.cluster.set_suspended(true));
    let mut interval = async |side: usize| {
        bed.fill_page_cache(side)?;
        bed.sides[side].cluster.set_suspended(false);
        let case = bed.interval(side, workload, window).await;
        bed.sides[side].cluster.set_suspended(true);
        case
    };
    // The first compactions after a sorted load begin only when level 0 has filled.
    alternate(sides, 2, &mut interval).await?;
    let cases = alternate(sides, plan.rounds(), &mut interval).await?;
    // A compaction outlasts an interval, so only the mean over all rounds has its full cost.
    let mean = |rounds: &Vec<Case>| {
        let operations: u64 = rounds.iter().map(|case| case.operations).sum();
        let seconds: f64 = rounds.iter().map(|case| case.seconds).sum();
        vec![Case { operations_per_second: operations as f64 / seconds, ..rounds[0].clone() }]
    };
    let means: Vec<_> = cases.iter().map(mean).collect();
    let limit = bed.limit(workload, &means[0][0], window * (plan.args.rounds + 2)).await?;
    let rows = rows.case("Batched put at compaction's steady state", &bed.describe());
    add_rates(rows, &cases, Goal::Higher);
    rows.add("operations/s over all rounds", Goal::Higher, &means, |case| case.operations_per_second);
    add_efficiency(rows, &means, &[limit], None);
    Ok(())
}

async fn overloaded(bed: &Testbed<'_>, case: Headline, operation: RawOperation, rows: &mut Rows) -> Result<()> {
    let (plan, mut seed) = (bed.plan, 0);
    if !plan.has(case) {
        return Ok(());
    }
    let target = plan.args.latency_target_ms.map_or(overload::DEFAULT_TARGET, Duration::from_millis);
    let loads = alternate(plan.builds.len(), plan.rounds(), async |side| {
        // The same keys as in the last round would still be cached.
        seed += 1;
        bed.settle_after_interval().await?;
        bed.fill_page_cache(side)?;
        overload::measure(&bed.system(side, plan.interval() * 2, seed)?, operation, target).await
    })
    .await?;
    let rows = rows.case(&format!("Batched {} at twice the capacity", operation.name()), &bed.describe());
    rows.add("offered/s", Goal::Higher, &loads, |load| load.offered_per_second);
    rows.add("refused/s", Goal::Higher, &loads, |load| load.refused_per_second);
    rows.add("goodput / capacity", Goal::AtLeast(0.9), &loads, Overload::goodput_share);
    rows.add("p99 ms of accepted requests", Goal::AtMost(target.as_secs_f64() * 1e3), &loads, |load| load.p99 / 1e3);
    rows.add("the same during the onset", Goal::Lower, &loads, |load| load.p99_onset / 1e3);
    rows.add("% of the time the generator stalled", Goal::Lower, &loads, |load| load.stalled_share * 100.0);
    if loads.iter().flatten().any(|load| load.generator_cpus >= GENERATOR_LIMIT) {
        rows.note("the generator was saturated, so it may have offered less and added latency".to_owned());
    }
    Ok(())
}

async fn against_redis(bed: &Testbed<'_>, rows: &mut Rows) -> Result<()> {
    let (plan, run) = (bed.plan, bed.plan.run());
    if !plan.has(Headline::Redis) {
        return Ok(());
    }
    ensure!(DURABLE_REDIS.is_installed(), "redis-server is not installed; install it or choose cases with --only");
    let mut sides = Vec::new();
    for side in 0..plan.builds.len() {
        sides.push(ComparisonSide::of(&bed.system(side, plan.interval(), 1)?, DURABLE_REDIS.mode));
    }
    let settings = bed.system(0, plan.interval(), 1)?.settings;
    let (_redis, redis_side) = DURABLE_REDIS.launch(&run.dir.join("redis"), run.cpus, settings.connections).await?;
    redis_side.load(&settings).await?;
    sides.push(redis_side);
    for (operation, name, target) in [(RawOperation::Get, "Batched get", 0.8), (RawOperation::Put, "Durable put", 1.5)]
    {
        let mut cases = alternate(sides.len(), plan.rounds(), async |side| {
            bed.settle_after_interval().await?;
            sides[side].measure(operation, &settings).await
        })
        .await?;
        let redis = cases.pop().unwrap_or_default();
        let ratio = |(ours, redis): (&Case, &Case)| ours.operations_per_second / redis.operations_per_second;
        let ratios: Vec<Vec<f64>> = cases.iter().map(|rounds| rounds.iter().zip(&redis).map(ratio).collect()).collect();
        let name = format!("{name} against Redis with fsync always, 64 in flight");
        let rows = rows.case(&name, &data::describe(settings.keys.min(KEYS_MAX)));
        add_rates(rows, &cases, Goal::Higher);
        rows.add("operations/s of Redis", Goal::Higher, &[redis], |case| case.operations_per_second);
        rows.add("times Redis", Goal::AtLeast(target), &ratios, |ratio| *ratio);
    }
    Ok(())
}

/// Measures gets with and without background load, on a new node in each round.
pub(super) fn mixed(plan: &Plan, rows: &mut Rows) -> Result<()> {
    if !plan.has(Headline::Mixed) {
        return Ok(());
    }
    let mut tails = vec![Vec::new(); plan.builds.len()];
    for _ in 0..plan.rounds() {
        for (run, tails) in plan.builds.iter().zip(&mut tails) {
            let mut report = Report::default();
            run_scenario(&run.in_subdirectory("mixed")?, IO, &mut report, scenarios::mixed::raw)?;
            let loaded = report.cases.last().context("the mixed scenario has no cases")?;
            let [.., slowdown] = report.relative_to_baseline(loaded).context("the mixed scenario has no baseline")?;
            tails.push((loaded.latency.p999 / 1000.0, slowdown));
        }
    }
    let rows = rows.case("Get at half load beside scans and compactions", &data::describe(plan.run().settings.keys));
    rows.add("p99.9 ms", Goal::Lower, &tails, |(millis, _)| *millis);
    rows.add("p99.9 / p99.9 alone", Goal::AtMost(2.0), &tails, |(_, slowdown)| *slowdown);
    Ok(())
}

/// Measures each build with two cores and with one, in the five alternating pairs of the `cores` scenario.
pub(super) fn second_core(plan: &Plan, rows: &mut Rows) -> Result<()> {
    if !plan.has(Headline::Cores) {
        return Ok(());
    }
    let mut reports = Vec::new();
    for run in &plan.builds {
        let mut report = Report::default();
        run_scenario(&run.in_subdirectory("cores")?, IO, &mut report, cores::second_core)?;
        reports.push(vec![report]);
    }
    let rows = rows.case("CPU per operation, two cores against one", &data::describe(plan.run().settings.keys));
    for op_mode in crate::suite::RAW_WORKLOADS {
        let cpu = |report: &Report, count| {
            let case = report.cases.iter().find(|case| case.workload == cores::workload(count, op_mode));
            case.map_or(f64::NAN, |case| case.per_operation.cpu_micros)
        };
        rows.add(&raw_workload_name(op_mode), Goal::AtMost(1.2), &reports, |report| cpu(report, 2) / cpu(report, 1));
    }
    Ok(())
}
