//! The rules by which load is spread, over stores and over the cores of a store alike.
//!
//! A *level* is a load per core. A source sheds load from some level above the mean. A move must leave its target below
//! the level that its source had. Each move therefore lowers the higher of two levels, and balancing terminates.

/// A source stops shedding load at this multiple of the mean level.
const STOP_AT: f64 = 1.04;

/// The maximum number of moves that are planned from one set of reports.
pub(super) const BATCH_MAX: usize = 32;
/// How long a peer is not moved again by the same scheduler.
pub(super) const COOLDOWN: std::time::Duration = std::time::Duration::from_secs(60);

/// The thresholds of a source. They are wider once balancing has ended, so that noise in the reports does not restart
/// it for a state that was just within the limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    /// A store and its cores shed nothing unless one of the cores exceeds this multiple of the cluster's mean level.
    pub(super) busiest_core_above: f64,
    /// The multiple of the mean level above which the source starts to shed load.
    start_above: f64,
    /// The fraction of the source's level that a move's target may reach.
    target_max: f64,
}

impl Tolerance {
    pub(super) const WHILE_BALANCING: Tolerance =
        Tolerance { busiest_core_above: 1.24, start_above: 1.07, target_max: 0.97 };
    pub(super) const AT_REST: Tolerance = Tolerance { busiest_core_above: 1.28, start_above: 1.1, target_max: 0.9 };

    /// Widens the margins of sources and of targets by two factors. A move must always gain something.
    pub(super) fn widened(self, source: f64, target: f64) -> Tolerance {
        Tolerance { start_above: self.start_above * source, target_max: (self.target_max / target).min(0.99), ..self }
    }
}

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
    pub(super) fn is_overloaded(self, mean: f64, tolerance: Tolerance) -> bool {
        self.level() > mean * tolerance.start_above
    }

    /// Returns whether it can stop shedding load.
    pub(super) fn is_relieved(self, mean: f64) -> bool {
        self.level() <= mean * STOP_AT
    }

    /// Returns the higher of the two levels after `load` has moved to `target`, or `None` if the move gains too little.
    pub(super) fn level_after_move(self, target: Bin, load: f64, tolerance: Tolerance) -> Option<f64> {
        let level = target.plus(load).level();
        (level <= self.level() * tolerance.target_max).then(|| level.max(self.plus(-load).level()))
    }
}
