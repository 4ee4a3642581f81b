//! Mixed runs: each seed switches every feature and every fault on or off, so that they meet in all combinations.
//!
//! ```text
//!  set up ─▶ a few rounds of overlapping faults ─▶ heal ─▶ silence: all work must end ─▶ verify, crash, verify
//! ```
//!
//! A run is short, because a campaign reaches more combinations with many short runs than with a few long ones. To make
//! up for that, slices and rate limits are tiny, so that a background task spends most of its time half done.

mod careless_gc;
mod clocks;
mod corruption;
mod coverage;
mod differing_settings;
mod lasting_faults;
mod odd_round;
mod older_copies;
mod progress;
mod range_jobs;
pub(super) mod rebuilds;
mod rounds;
mod runbooks;
pub(super) mod setting_changes;
mod settings;
mod setup;
mod silent_round;

use std::collections::BTreeSet;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::str::FromStr;

use base::Prng;
use shard::InjectedBug;

use super::{Cluster, Fault, Feature, Features, Plan, Report};

pub use coverage::{Coverage, RARE_STATES};

/// Something that a seed switches on or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Switch {
    Feature(Feature),
    Fault(Fault),
}

impl Switch {
    fn all() -> impl Iterator<Item = Switch> {
        Feature::all().map(Switch::Feature).chain(Fault::all().map(Switch::Fault))
    }
}

impl fmt::Display for Switch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Switch::Feature(feature) => write!(f, "{feature:?}"),
            Switch::Fault(fault) => write!(f, "{fault:?}"),
        }
    }
}

impl FromStr for Switch {
    type Err = String;

    fn from_str(name: &str) -> Result<Switch, String> {
        Switch::all()
            .find(|switch| switch.to_string() == name)
            .ok_or_else(|| format!("unknown feature or fault: {name}"))
    }
}

/// The plan of a mixed run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mix {
    /// The seed of all other choices.
    pub seed: u64,
    /// The features that are on.
    pub features: Features,
    /// The main fault of each round, if it has one.
    pub rounds: Vec<Option<Fault>>,
    /// A bug that the run should detect.
    pub injected_bug: Option<InjectedBug>,
}

impl Mix {
    /// Draws the plan of `seed`.
    pub fn draw(seed: u64) -> Mix {
        let mut prng = Prng::new(base::hash::fold(seed, 0x313D));
        let features = Features::draw(seed, &mut prng).made_valid();
        let enabled = Fault::all().filter(|_| prng.one_in(2));
        let tickets: Vec<Fault> =
            enabled.flat_map(|fault| std::iter::repeat_n(fault, fault.weight() as usize)).collect();
        let count = if prng.one_in(50) { prng.range(5, 12) } else { prng.range(2, 4) };
        let rounds = (0..count).map(|_| prng.pick(&tickets).copied().filter(|_| !prng.one_in(4))).collect();
        Mix { seed, features, rounds, injected_bug: None }
    }

    /// Returns the features that are on, and the faults that are injected.
    pub fn switches(&self) -> BTreeSet<Switch> {
        self.features
            .iter()
            .map(Switch::Feature)
            .chain(self.rounds.iter().flatten().copied().map(Switch::Fault))
            .collect()
    }

    /// Switches a feature on, unless it has no effect among the others.
    pub fn with(self, feature: Feature) -> Mix {
        Mix { features: self.features.iter().chain([feature]).collect::<Features>().made_valid(), ..self }
    }

    /// Switches something off, and with it the features that depend on it.
    pub fn without(mut self, switch: Switch) -> Mix {
        match switch {
            Switch::Feature(feature) => self.features = self.features.without(feature).made_valid(),
            Switch::Fault(fault) => self.rounds.iter_mut().for_each(|round| *round = round.filter(|own| *own != fault)),
        }
        self
    }

    /// Switches off one thing after another for as long as the plan `fails`. Returns them in order.
    pub fn shrink(&mut self, fails: impl Fn(&Mix) -> bool) -> Vec<Switch> {
        let mut removed = Vec::new();
        loop {
            let before = removed.len();
            for switch in self.switches().into_iter().rev() {
                let smaller = self.clone().without(switch);
                if smaller != *self && fails(&smaller) {
                    *self = smaller;
                    removed.push(switch);
                }
            }
            if removed.len() == before {
                return removed;
            }
        }
    }

    /// Runs the plan. Afterwards, [`base::rare::counts`] returns the rare states that it reached.
    ///
    /// # Errors
    /// Describes the violation: one of [`super::run`], or work that does not end.
    pub fn run(&self) -> Result<Report, String> {
        base::rare::start_counting();
        catch_unwind(AssertUnwindSafe(|| Cluster::new(self.seed, self.plan()).run_mixed(&self.rounds))).map_err(
            |panic| {
                let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
                text.unwrap_or("a panic without a message").to_owned()
            },
        )
    }

    fn plan(&self) -> Plan {
        let has = |feature| self.features.has(feature);
        Plan {
            nodes: if has(Feature::FiveNodes) { 5 } else { 3 + usize::from(has(Feature::Learners)) },
            pd_members: if has(Feature::PdGroup) { 3 } else { 1 },
            merges: has(Feature::Merges),
            rules: has(Feature::Rules),
            txn: has(Feature::Transactions),
            imports: has(Feature::Imports),
            features: self.features,
            injected_bug: self.injected_bug,
            ..Plan::default()
        }
    }
}

impl Cluster {
    fn run_mixed(mut self, rounds: &[Option<Fault>]) -> Report {
        let mut differences = server::differences_found();
        self.draw_node_settings();
        self.set_up();
        let versions = self.plan.has(Feature::OddReplica).then(|| self.make_odd_replica());
        let (history, stop) = (self.history(), Rc::default());
        let clients = self.start_mixed_clients(&history, &stop);
        if let Some(versions) = versions {
            self.run_odd_round(&versions);
            differences = server::differences_found();
        }
        let mut mirror = self.plan.has(Feature::Mirror).then(|| self.start_mirror(&history));
        self.run_rounds(rounds, mirror.as_mut());
        if self.plan.has(Feature::OlderCopies) {
            self.run_older_copies();
        }
        stop.set(true);
        self.heal();
        tracing::info!(time = ?self.sim.now(), "all faults are over");
        self.undo_unrepairable_damage();
        let finished = self.sim.run_until(progress::LIMIT, || history.workers_done.get() == clients);
        assert!(finished, "clients hang after all faults are over");
        self.wait_for_feeds(&history.feeds);
        if let Some(mirror) = mirror {
            self.finish_mirror(mirror, rounds);
        }
        self.run_silent_round();
        self.wait_until_work_ends();
        self.run_lasting_faults();
        self.assert_healthy_verdict();
        if self.plan.has(Feature::HealthFault) {
            rounds.iter().flatten().for_each(|fault| self.repeat_while_idle(*fault));
            let fault = *self.prng.pick(&super::health::LastingFault::ALL).expect("the list is not empty");
            self.assert_verdict_shows(fault);
        }
        let report = self.verify(history);
        assert_eq!(server::differences_found(), differences, "a comparison has found different replicas");
        report
    }
}
