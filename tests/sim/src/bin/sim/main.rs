//! The simulator's command line. Exits with status 1 if a seed fails or an injected bug goes undetected.
//!
//! `sim explore` runs mixed plans, in which each seed draws all features and faults. The other options focus on a few:
//! `sim --seed 42` replays one seed and `sim --count 2000` runs many. `sim --fault LoseVote --nodes 3` injects only one
//! kind of fault. `sim --inject NoSync --count 50` counts the seeds that detect a bug, and `--inject-all` does so for
//! every bug. `sim --bug-scenario RecoverySkipsIngest` runs a bug's scenario without the bug.

mod explore;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use basalt_tests::sim::{BUGS_WITH_SCENARIO, Cluster, Fault, Focus, Plan, Report, injected_bugs, run_quorum_loss};
use clap::Parser;
use shard::InjectedBug;
use strum::IntoEnumIterator;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::Writer;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(clap::Subcommand)]
enum Command {
    /// Run seeds that each switch every feature and fault on or off.
    Explore(explore::Explore),
}

#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Replay one seed, and print the nodes' log to standard error.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds to run.
    #[arg(long, default_value_t = 200)]
    count: u64,
    /// First seed.
    #[arg(long, default_value_t = 1_000_000)]
    from: u64,
    /// Number of seeds to run in parallel, one per thread.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Number of storage nodes.
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// Initial number of PD members: 1, 3 or 5.
    #[arg(long, default_value_t = 1, value_parser = pd_members)]
    pd_members: usize,
    /// Let each seed choose the node count (3 or 5), the PD member count, which faults to emphasize, and whether
    /// regions merge.
    #[arg(long, conflicts_with_all = ["nodes", "pd_members", "merges"])]
    random_plan: bool,
    /// Merge small regions.
    #[arg(long)]
    merges: bool,
    /// Change the placement rules during the run, and check at its end that they hold.
    #[arg(long, requires = "random_plan", conflicts_with = "fault_free")]
    rules: bool,
    /// Run transactions instead of raw operations.
    #[arg(long)]
    txn: bool,
    /// Add imports to the raw operations.
    #[arg(long, conflicts_with = "txn")]
    imports: bool,
    /// Inject only this fault, while clients read from current and deposed leaders.
    #[arg(long)]
    fault: Option<Fault>,
    /// Inject this bug, with a plan that is likely to expose it.
    #[arg(long)]
    inject: Option<InjectedBug>,
    /// Run the scenario for this bug without injecting the bug.
    #[arg(long, conflicts_with = "inject")]
    bug_scenario: Option<InjectedBug>,
    /// Inject every bug in turn.
    #[arg(long)]
    inject_all: bool,
    /// Run for this many seconds without faults, and fail on any unexpected election.
    #[arg(long)]
    fault_free: Option<u64>,
    /// Lose a majority of the nodes for good, and run an unsafe recovery. Each seed chooses its own plan.
    #[arg(long, conflicts_with_all = [
        "nodes", "pd_members", "merges", "random_plan", "txn", "imports", "fault", "inject", "bug_scenario", "inject_all",
        "fault_free", "trace",
    ])]
    quorum_loss: bool,
    /// Print the event hash of each seed.
    #[arg(long)]
    hashes: bool,
    /// With `--seed`, log at debug level. Given twice, it also logs the transactions' requests and the engines' writes.
    #[arg(long, action = clap::ArgAction::Count)]
    verbose: u8,
    /// Print every step.
    #[arg(long)]
    trace: bool,
}

fn pd_members(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|count| [1, 3, 5].contains(count)).ok_or("PD must start with 1, 3 or 5 members")
}

#[derive(Default)]
struct Results {
    reports: Vec<Report>,
    failed: Vec<u64>,
}

fn log_to_stderr(verbosity: u8) {
    // Lines start with the virtual time and the machine.
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result = |line| match executor::sim::current_machine() {
        Some((name, now)) => write!(line, "{:8.3} {name:<6}", now.0 as f64 / 1e9),
        None => Ok(()),
    };
    let level = [LevelFilter::INFO, LevelFilter::DEBUG, LevelFilter::TRACE][usize::from(verbosity.min(2))];
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_timer(timer)
        .with_max_level(level)
        .init();
}

fn main() {
    let args = Args::parse();
    if let Some(Command::Explore(explore)) = &args.command {
        std::process::exit(i32::from(!explore.run()));
    }
    let (from, count) = args.seed.map_or((args.from, args.count), |seed| (seed, 1));
    if args.seed.is_some() {
        log_to_stderr(args.verbose);
    }
    if args.inject_all || (args.inject.is_some() && args.seed.is_none()) {
        return count_detections(&args);
    }
    let started = Instant::now();
    let (next, results) = (AtomicU64::new(from), Mutex::new(Results::default()));
    std::thread::scope(|threads| {
        for _ in 0..args.jobs.clamp(1, count as usize) {
            threads.spawn(|| run_seeds(&args, &next, from + count, &results));
        }
    });
    let mut results = results.into_inner().expect("the lock is not poisoned");
    results.reports.sort_by_key(|report| report.seed);
    if args.seed.is_some() || args.hashes {
        results.reports.iter().for_each(|report| match args.hashes {
            true => println!("{} {:016x}", report.seed, report.event_hash),
            false => println!("{report:?}"),
        });
    }
    let sum = |field: fn(&Report) -> u64| results.reports.iter().map(field).sum::<u64>();
    eprintln!(
        "{} seeds passed: {} operations, {} acknowledged writes, {} faults, {} restarts, {} durability \
         checks, {} corrupt replicas, {} keys whose linearizability check hit its step limit, in {} s",
        results.reports.len(),
        sum(|report| report.operations),
        sum(|report| report.acknowledged),
        sum(|report| report.faults),
        sum(|report| report.restarts),
        sum(|report| report.durability_checks),
        sum(|report| report.corrupt_replicas),
        sum(|report| report.undecided),
        started.elapsed().as_secs()
    );
    if args.imports {
        eprintln!("{} imports acknowledged", sum(|report| report.imported));
    }
    if args.txn {
        let skew_seeds = results.reports.iter().filter(|report| report.write_skews > 0).count();
        eprintln!(
            "{} transactions committed, {} aborted, {} in doubt, {} duplicate requests sent late, \
             {} snapshot reads of all accounts, {} GC rounds, {skew_seeds} seeds with write skew",
            sum(|report| report.committed),
            sum(|report| report.aborted),
            sum(|report| report.in_doubt),
            sum(|report| report.delayed_copies),
            sum(|report| report.audits),
            sum(|report| report.gc_rounds),
        );
    }
    results.failed.sort_unstable();
    if !results.failed.is_empty() {
        eprintln!("failed: {:?}", results.failed);
    }
    if !results.failed.is_empty() {
        std::process::exit(1);
    }
}

fn run_seeds(args: &Args, next: &AtomicU64, end: u64, results: &Mutex<Results>) {
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            return;
        }
        let base_plan = match args.random_plan {
            true => Plan::random(seed),
            false => {
                Plan { nodes: args.nodes.max(1), pd_members: args.pd_members, merges: args.merges, ..Plan::default() }
            }
        };
        let focus = if args.fault.is_some() { Focus::Leaders } else { base_plan.focus };
        let base_plan = Plan { focus, txn: args.txn, imports: args.imports, only_fault: args.fault, ..base_plan };
        let base_plan = if args.txn { base_plan.with_transactions() } else { base_plan };
        let plan = args.inject.map_or(base_plan, injected_bugs::plan);
        let plan = args.bug_scenario.map_or(plan, |bug| Plan { injected_bug: None, ..injected_bugs::plan(bug) });
        let plan = Plan { only_fault: args.fault.or(plan.only_fault), ..plan };
        let plan = Plan { rules: args.rules, ..plan };
        let fault_free = args.fault_free.map(std::time::Duration::from_secs);
        let result = catch_unwind(AssertUnwindSafe(|| {
            if args.quorum_loss {
                return run_quorum_loss(seed);
            }
            let cluster =
                Cluster::new(seed, if fault_free.is_some() { Plan { focus: Focus::FaultFree, ..plan } } else { plan });
            if args.trace {
                cluster.trace();
            }
            match (fault_free, args.bug_scenario.or(args.inject).filter(|bug| BUGS_WITH_SCENARIO.contains(bug))) {
                (Some(duration), _) => cluster.run_fault_free(duration),
                (None, Some(bug)) => {
                    cluster.run_scenario(bug);
                    Report::default()
                }
                (None, None) => cluster.run(),
            }
        }));
        let mut results = results.lock().expect("the lock is not poisoned");
        match result {
            Ok(report) => results.reports.push(report),
            Err(_) => {
                eprintln!("seed {seed} failed");
                results.failed.push(seed);
            }
        }
    }
}

/// Prints, for each bug, how many seeds detect it and the first few of them.
fn count_detections(args: &Args) {
    std::panic::set_hook(Box::new(|_| {}));
    let faults = InjectedBug::iter().filter(|bug| args.inject.is_none_or(|selected| selected == *bug));
    let mut is_missed = false;
    for bug in faults {
        let detects = injected_bugs::detector(bug, args.fault);
        let started = Instant::now();
        let (next, end) = (AtomicU64::new(args.from), args.from + args.count);
        let seeds = Mutex::new(Vec::new());
        std::thread::scope(|threads| {
            for _ in 0..args.jobs.max(1) {
                threads.spawn(|| {
                    loop {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= end {
                            return;
                        }
                        if detects(seed) {
                            seeds.lock().expect("the lock is not poisoned").push(seed);
                        }
                    }
                });
            }
        });
        let mut seeds = seeds.into_inner().expect("the lock is not poisoned");
        seeds.sort_unstable();
        is_missed |= seeds.is_empty();
        let (first, seconds) = (&seeds[..seeds.len().min(5)], started.elapsed().as_secs());
        println!("{bug:?}: {} of {} seeds, first {first:?}, in {seconds} s", seeds.len(), args.count);
    }
    if is_missed {
        std::process::exit(1);
    }
}
