//! The scatter-range schedulers. They keep their ranges even for as long as they exist, by taking turns at a [`Run`].
//!
//! Each range has a turn for its peers and then one for its leaders. The second only transfers leaders, so that it does
//! not undo the first.

use super::jobs::ScatterRule;
use super::run::Run;
use crate::schedule::key_ranges::{KeyRange, KeyRanges};
use base::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// A range that waits for a limit or an unhealthy peer gives way to the next after this long.
const TURN_MAX: Duration = Duration::from_secs(60);
/// The time without a run after the last range.
const REST: Duration = Duration::from_secs(10);
const RULES: [ScatterRule; 2] = [ScatterRule::Peers, ScatterRule::Leaders];

/// Whose turn it is.
#[derive(Debug, Default)]
pub(in crate::schedule) struct Rotation {
    pub(in crate::schedule) run: Option<Run>,
    /// The name of the run's range.
    name: String,
    next_turn: usize,
    /// The end of the turn or of the rest.
    until: Instant,
}

impl Rotation {
    /// Starts the next turn if this one is over. `is_stopped` takes the name of a range.
    pub(in crate::schedule) fn advance(
        &mut self,
        now: Instant,
        ranges: &BTreeMap<String, KeyRange>,
        is_stopped: impl Fn(&str) -> bool,
    ) {
        let is_over = |run: &Run| run.result.is_some() || is_stopped(&self.name);
        if now < self.until && !self.run.as_ref().is_some_and(is_over) {
            return;
        }
        let turns = ranges.iter().flat_map(|range| RULES.map(|rule| (range, rule))).enumerate();
        let next = turns.skip(self.next_turn).find(|(_, ((name, _), _))| !is_stopped(name));
        *self = match next {
            Some((turn, ((name, range), rule))) => Rotation {
                run: KeyRanges::try_from(vec![range.clone()]).ok().map(|ranges| Run::of_turn(rule, ranges, now)),
                name: name.clone(),
                next_turn: turn + 1,
                until: now + TURN_MAX,
            },
            None => Rotation { until: now + REST, ..Rotation::default() },
        };
    }
}
