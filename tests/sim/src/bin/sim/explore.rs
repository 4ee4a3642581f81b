//! `sim explore`: a campaign of mixed runs, or the replay of one.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime};

use basalt_tests::sim::Feature;
use basalt_tests::sim::mixed::{Coverage, Mix, Switch};
use shard::InjectedBug;

/// A campaign with this many seeds fails if it misses a pair or a rare state.
const FULL_CAMPAIGN: u64 = 10_000;
/// How much of a violation, and how many missing pairs, a campaign prints.
const VIOLATION_CHARS: usize = 400;
const PAIRS_SHOWN: usize = 40;

#[derive(clap::Args)]
pub(crate) struct Explore {
    /// Replay one seed, and print the nodes' log to standard error.
    #[arg(long, conflicts_with_all = ["from", "count", "minutes"])]
    seed: Option<u64>,
    /// First seed. The default comes from the clock, so that each campaign runs new seeds.
    #[arg(long)]
    from: Option<u64>,
    /// Number of seeds to run.
    #[arg(long)]
    count: Option<u64>,
    /// Start no seed after this time. The default is 10, or no limit with `--count`.
    #[arg(long)]
    minutes: Option<f64>,
    /// Number of seeds to run in parallel, one per thread.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Switch these features on. A campaign skips the seeds in which one would have no effect.
    #[arg(long, value_delimiter = ',', value_parser = parse_feature)]
    with: Vec<Feature>,
    /// Switch these features and faults off.
    #[arg(long, value_delimiter = ',')]
    without: Vec<Switch>,
    /// Inject this bug, and stop at the first seed that fails with it and passes without it.
    #[arg(long)]
    inject: Option<InjectedBug>,
    /// Switch off whatever the seed's failure does not need.
    #[arg(long, requires = "seed")]
    shrink: bool,
    /// Log at debug level. Given twice, it also logs the transactions' requests and the engines' writes.
    #[arg(long, requires = "seed", action = clap::ArgAction::Count)]
    verbose: u8,
}

#[derive(Default)]
struct Campaign {
    coverage: Coverage,
    passed: u64,
    failed: Vec<u64>,
}

fn list(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

fn parse_feature(name: &str) -> Result<Feature, String> {
    match name.parse()? {
        Switch::Feature(feature) => Ok(feature),
        Switch::Fault(_) => Err(format!("{name} is a fault")),
    }
}

impl Explore {
    /// Returns whether the command has succeeded.
    pub(crate) fn run(&self) -> bool {
        if self.seed.is_none() || self.shrink {
            std::panic::set_hook(Box::new(|_| {}));
        }
        match self.seed.map(|seed| self.mix(seed)) {
            None => self.run_campaign(),
            Some(mix) if self.shrink => self.print_shrunk(mix),
            Some(mix) => {
                crate::log_to_stderr(self.verbose);
                println!("{mix:?}");
                mix.run().inspect(|report| println!("{report:?}\n{:?}", base::rare::counts())).is_ok()
            }
        }
    }

    fn mix(&self, seed: u64) -> Mix {
        let mix = self.with.iter().copied().fold(Mix { injected_bug: self.inject, ..Mix::draw(seed) }, Mix::with);
        self.without.iter().copied().fold(mix, Mix::without)
    }

    fn print_shrunk(&self, mut mix: Mix) -> bool {
        if mix.run().is_ok() {
            println!("seed {} passes", mix.seed);
            return true;
        }
        let removed = mix.shrink(|smaller| smaller.run().is_err());
        println!("{}\nfails with: {}", mix.run().err().unwrap_or_default(), list(mix.switches(), ", "));
        if !removed.is_empty() {
            println!("to replay that, replace --shrink by --without {}", list(removed, ","));
        }
        false
    }

    fn run_campaign(&self) -> bool {
        let from = self.from.unwrap_or_else(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() * 1000);
        let minutes = self.minutes.unwrap_or(if self.count.is_some() { f64::INFINITY } else { 10.0 });
        let (next, end) = (AtomicU64::new(from), AtomicU64::new(from.saturating_add(self.count.unwrap_or(u64::MAX))));
        let (started, campaign) = (Instant::now(), Mutex::new(Campaign::default()));
        let work = || {
            while started.elapsed().as_secs_f64() < minutes * 60.0 {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= end.load(Ordering::Relaxed) {
                    return;
                }
                if !self.run_seed(seed, &campaign) && self.inject.is_some() {
                    end.store(0, Ordering::Relaxed);
                }
            }
        };
        std::thread::scope(|threads| (0..self.jobs.max(1)).for_each(|_| drop(threads.spawn(work))));
        let Campaign { coverage, passed, failed } = campaign.into_inner().expect("the lock is not poisoned");
        let (seconds, total) = (started.elapsed().as_secs(), passed + failed.len() as u64);
        if let Some(bug) = self.inject {
            println!("{bug:?} is detected by {failed:?} of {total} seeds from {from}, in {seconds} s");
            return !failed.is_empty();
        }
        let is_covered = print_coverage(&coverage);
        println!("{passed} of {total} seeds from {from} passed in {seconds} s; failed: {failed:?}");
        failed.is_empty() && (is_covered || total < FULL_CAMPAIGN || !self.without.is_empty() || !self.with.is_empty())
    }

    /// Returns whether the seed passes. With an injected bug, only a failure that the bug causes counts.
    fn run_seed(&self, seed: u64, campaign: &Mutex<Campaign>) -> bool {
        let mix = self.mix(seed);
        if !self.with.iter().all(|feature| mix.features.has(*feature)) {
            return true;
        }
        let (violation, states) = (mix.run().err(), base::rare::counts());
        let passes_without_bug = || {
            let result = Mix { injected_bug: None, ..mix.clone() }.run();
            result.inspect_err(|other| println!("seed {seed} also fails without the bug: {other:.VIOLATION_CHARS$}"))
        };
        let violation = violation.filter(|_| self.inject.is_none() || passes_without_bug().is_ok());
        let mut campaign = campaign.lock().expect("the lock is not poisoned");
        campaign.coverage.add(&mix, &states);
        match &violation {
            None => campaign.passed += 1,
            Some(violation) => {
                println!("seed {seed} failed: {violation:.VIOLATION_CHARS$}");
                campaign.failed.push(seed);
            }
        }
        violation.is_none()
    }
}

/// Returns whether nothing is missing.
fn print_coverage(coverage: &Coverage) -> bool {
    let (pairs, states) = (coverage.missing_pairs(), coverage.missing_states());
    coverage.states.iter().for_each(|(state, seeds)| println!("{seeds:>7} seeds: {state}"));
    println!("{} rare states were never reached: {}", states.len(), list(&states, "; "));
    let shown = pairs.iter().take(PAIRS_SHOWN).map(|(first, second)| format!("{first}+{second}"));
    println!(
        "{} pairs were never drawn: {}{}",
        pairs.len(),
        list(shown, " "),
        if pairs.len() > PAIRS_SHOWN { " …" } else { "" }
    );
    pairs.is_empty() && states.is_empty()
}
