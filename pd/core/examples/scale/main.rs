//! Runs PD's region tree and scheduler against 200 simulated stores, and reports what they cost.
//!
//! `make measure WHAT=pd-scale` runs it. The argument is the number of regions. Four zones of 40 stores start balanced, with the
//! leaders of a tenth of the regions pinned to the first zone by rules. Then a fifth zone joins, and the second is lost.

mod cluster;

use cluster::{Cluster, STORES_PER_ZONE, TICK};
use pd_core::schedule::PlacementState;
use std::error::Error;
use std::time::Duration;

/// Scheduling counts as finished after this long without an operator.
const QUIET: Duration = Duration::from_secs(120);
/// A phase fails if it takes more simulated time.
const PHASE_MAX: Duration = Duration::from_secs(48 * 3600);
/// The stores count as balanced if their peer counts differ by at most a tenth of the mean, plus this many.
const SPREAD_SLACK: u64 = 4;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<()> {
    let regions = std::env::args().nth(1).map_or(Ok(1_000_000), |text| text.parse::<u64>());
    let regions = regions.ok().filter(|count| (100..=1_000_000).contains(count));
    let regions = regions.ok_or("the argument must be a number of regions from 100 to 1000000")?;
    let before = resident_bytes()?;
    let mut cluster = Cluster::new(regions)?;
    let memory = || -> Outcome<()> {
        let bytes = resident_bytes()?.saturating_sub(before);
        println!("  memory: {} MiB, {} bytes per region", bytes >> 20, bytes / regions);
        Ok(())
    };
    println!("{regions} regions on 4 zones of {STORES_PER_ZONE} stores");
    converge(&mut cluster)?;
    heartbeats(&mut cluster)?;
    memory()?;

    println!("a fifth zone joins");
    cluster.add_zone();
    converge(&mut cluster)?;

    println!("a zone is lost");
    cluster.lose_zone(1)?;
    heartbeats(&mut cluster)?;
    converge(&mut cluster)?;
    heartbeats(&mut cluster)?;
    memory()
}

/// Times one heartbeat of every region.
fn heartbeats(cluster: &mut Cluster) -> Outcome<()> {
    let (regions, mut spent) = (cluster.region_tree.len() as u64, Duration::ZERO);
    // A stride that is coprime to the count visits every region once, and defeats the CPU's caches as stores do.
    for id in (0..regions).map(|index| 1 + index * 1_000_003 % regions) {
        let request = cluster.request(id)?;
        let started = std::time::Instant::now();
        cluster.report(&request)?;
        spent += started.elapsed();
    }
    println!("  heartbeat: {:.2} µs", spent.as_secs_f64() * 1e6 / regions as f64);
    Ok(())
}

/// Runs until scheduling has finished, and checks the result.
fn converge(cluster: &mut Cluster) -> Outcome<()> {
    let (started, operators_before) = (cluster.now, cluster.operators());
    let (mut active, mut ticks) = (started, Vec::new());
    // The patrol needs a tick for every 128 regions.
    let quiet = QUIET + TICK * u32::try_from(cluster.region_tree.len() / 128)?;
    while cluster.now.since(active) < quiet {
        cluster.execute()?;
        let tick_started = std::time::Instant::now();
        cluster.tick();
        ticks.push(tick_started.elapsed());
        if cluster.scheduler.controller().operators().next().is_some() {
            active = cluster.now;
        }
        if cluster.now.since(started) > PHASE_MAX {
            return Err(format!("scheduling does not end: {:?}", cluster.scheduler.controller().counts()).into());
        }
    }
    let (operators, minutes) = (cluster.operators() - operators_before, active.since(started).as_secs_f64() / 60.0);
    println!("  converged after {operators} operators and {minutes:.1} simulated minutes");
    ticks.sort();
    let mean = ticks.iter().sum::<Duration>() / u32::try_from(ticks.len())?;
    println!("  tick, every {TICK:?}: mean {mean:.2?}, p99 {:.2?}", ticks[ticks.len() * 99 / 100]);
    check(cluster)
}

fn check(cluster: &Cluster) -> Outcome<()> {
    let Cluster { now, region_tree, scheduler, .. } = cluster;
    for region in region_tree.iter() {
        let is_isolated = scheduler.fit(*now, region_tree, region).rules.iter().all(|fit| fit.is_fully_isolated());
        if scheduler.placement_state(*now, region_tree, region) != PlacementState::Replicated || !is_isolated {
            return Err(format!("a region does not meet its rules: {region:?}").into());
        }
    }
    let totals = || cluster.live_stores().map(|store| region_tree.store_totals(store).cloned().unwrap_or_default());
    let (peers, leaders): (Vec<u64>, Vec<u64>) = totals().map(|totals| (totals.regions(), totals.leaders())).unzip();
    let range = |counts: &[u64]| counts.iter().fold((u64::MAX, 0), |(min, max), n| (min.min(*n), max.max(*n)));
    let ((least, most), (least_led, most_led)) = (range(&peers), range(&leaders));
    println!("  all rules hold; per store {least} to {most} peers and {least_led} to {most_led} leaders");
    let mean = peers.iter().sum::<u64>() / peers.len() as u64;
    if most - least > mean / 10 + SPREAD_SLACK { Err("the stores are not balanced".into()) } else { Ok(()) }
}

fn resident_bytes() -> Outcome<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    Ok(kib.ok_or("/proc/self/status has no VmRSS")?.parse::<u64>()? << 10)
}
