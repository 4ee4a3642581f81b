//! The rules by which load is spread, over stores and over the cores of a store alike.
//!
//! A *level* is a load per core. A source starts to shed load above 1.1 times the mean level, and stops at 1.05. A move
//! must leave its target at least 5% below the level that its source had. Each move therefore lowers the higher of two
//! levels, balancing terminates, and noise in the reports does not reverse a move.

const START_ABOVE: f64 = 1.1;
const STOP_AT: f64 = 1.05;
const TARGET_LEVEL_MAX: f64 = 0.95;

/// The maximum number of moves that are planned from one set of reports.
pub(super) const BATCH_MAX: usize = 32;
/// How long a peer is not moved again by the same scheduler.
pub(super) const COOLDOWN: std::time::Duration = std::time::Duration::from_secs(60);

/// A store or a core, with its load after the moves planned so far.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bin {
    pub(super) load: f64,
    pub(super) cores: f64,
}

impl Bin {
    /// Returns the mean level of `bins`.
    pub(super) fn mean(bins: impl Iterator<Item = Bin>) -> f64 {
        let sum = |sum: Bin, bin: Bin| Bin { load: sum.load + bin.load, cores: sum.cores + bin.cores };
        bins.reduce(sum).map_or(0.0, Bin::level)
    }

    pub(super) fn level(self) -> f64 {
        self.load / self.cores
    }

    pub(super) fn plus(self, load: f64) -> Bin {
        Bin { load: self.load + load, ..self }
    }

    /// Returns whether it should start to shed load.
    pub(super) fn is_overloaded(self, mean: f64) -> bool {
        self.level() > mean * START_ABOVE
    }

    /// Returns whether it can stop shedding load.
    pub(super) fn is_relieved(self, mean: f64) -> bool {
        self.level() <= mean * STOP_AT
    }

    /// Returns the higher of the two levels after `load` has moved to `target`, or `None` if the move gains too little.
    pub(super) fn level_after_move(self, target: Bin, load: f64) -> Option<f64> {
        let level = target.plus(load).level();
        (level <= self.level() * TARGET_LEVEL_MAX).then(|| level.max(self.plus(-load).level()))
    }
}
