//! The linearizability checker for one key. A history is linearizable if each call can take effect at one instant
//! between its start and end, such that a single register would return the same results.
//!
//! The search is that of Wing and Gong (1993) with the memoization of Lowe (2017): each pair of linearized set and
//! register value is explored once. Two shortcuts make it nearly linear in practice. A read of the current value is
//! linearized immediately, because it changes nothing. A write with an unknown outcome is dropped if no call observed
//! its value, because any valid order stays valid when that write is removed.

use std::collections::BTreeSet;

/// The register's value: the unique id of the write that set it, or `None` if the key is absent.
pub type Value = Option<u64>;

/// An operation and its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A read that returned this value.
    Read(Value),
    /// A put, or a delete.
    Write(Value),
    /// A successful compare-and-swap. If its outcome is unknown, it wrote `value` only if it found `expected`.
    Swap {
        /// The value to compare with.
        expected: Value,
        /// The value to write.
        value: Value,
    },
}

/// A call of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The start time, on a clock that all calls share.
    pub start: u64,
    /// The completion time. `None` if the outcome is unknown: the call may take effect at any later time, or never.
    pub end: Option<u64>,
    /// The operation.
    pub action: Action,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists. Holds the calls that could not extend the longest valid prefix.
    NotLinearizable(Vec<Call>),
    /// The search exceeded its step limit.
    Undecided,
}

/// Checks the calls on one initially absent key, in at most `steps` search steps.
pub fn check(calls: &[Call], steps: usize) -> Verdict {
    let mut calls: Vec<Call> =
        calls.iter().filter(|call| call.end.is_some() || is_observed(call, calls)).copied().collect();
    calls.sort_by_key(|call| (call.start, call.end));
    let remaining = calls.iter().filter(|call| call.end.is_some()).count();
    let words = calls.len().div_ceil(64);
    let search = Search { calls, linearized: vec![0; words], value: None, remaining, seen: BTreeSet::new() };
    search.run(steps)
}

/// Returns whether any call may have observed the value that `call` wrote.
fn is_observed(call: &Call, calls: &[Call]) -> bool {
    let written = match call.action {
        Action::Read(_) => return false,
        Action::Write(value) | Action::Swap { value, .. } => value,
    };
    let observes = |other: &Call| match other.action {
        Action::Read(value) => value == written,
        Action::Swap { expected, .. } => expected == written,
        Action::Write(_) => false,
    };
    calls.iter().any(observes)
}

struct Search {
    calls: Vec<Call>,
    /// One bit per call, set once the call is linearized.
    linearized: Vec<u64>,
    value: Value,
    /// The number of completed calls that are not linearized yet.
    remaining: usize,
    /// The pairs of `linearized` and `value` that the search has already explored.
    seen: BTreeSet<(Vec<u64>, Value)>,
}

/// A linearized call, with the state needed to backtrack.
struct Frame {
    call: usize,
    /// The register's value before the call.
    before: Value,
    /// The call is a read of the current value. If the search fails after it, no alternative succeeds either.
    is_forced: bool,
}

impl Search {
    fn run(mut self, steps: usize) -> Verdict {
        let mut path: Vec<Frame> = Vec::new();
        // `stuck` is the frontier of the dead end that had the `fewest` calls left, for the error report.
        let (mut fewest, mut stuck) = (usize::MAX, Vec::new());
        // The lowest call index to try next. After backtracking, it skips the calls that were already tried.
        let mut from = 0;
        for _ in 0..steps {
            if self.remaining == 0 {
                return Verdict::Linearizable;
            }
            let candidate = self.next_candidate(from);
            match candidate {
                Some((call, after, is_forced)) => {
                    self.set_linearized(call, true);
                    if self.seen.insert((self.linearized.clone(), after)) {
                        path.push(Frame { call, before: self.value, is_forced });
                        self.value = after;
                        from = 0;
                        continue;
                    }
                    self.set_linearized(call, false);
                    from = if is_forced { self.calls.len() } else { call + 1 };
                }
                None => {
                    if self.remaining < fewest {
                        fewest = self.remaining;
                        stuck = self.frontier().into_iter().map(|call| self.calls[call]).collect();
                    }
                    let Some(frame) = path.pop() else { return Verdict::NotLinearizable(stuck) };
                    self.set_linearized(frame.call, false);
                    self.value = frame.before;
                    from = if frame.is_forced { self.calls.len() } else { frame.call + 1 };
                }
            }
        }
        Verdict::Undecided
    }

    fn is_linearized(&self, call: usize) -> bool {
        self.linearized[call / 64] >> (call % 64) & 1 == 1
    }

    fn set_linearized(&mut self, call: usize, is_linearized: bool) {
        self.linearized[call / 64] ^= 1 << (call % 64);
        if self.calls[call].end.is_some() {
            self.remaining = if is_linearized { self.remaining - 1 } else { self.remaining + 1 };
        }
    }

    /// Returns the calls that may be linearized next: no unlinearized call ended before they started.
    fn frontier(&self) -> Vec<usize> {
        let mut first_end = u64::MAX;
        let mut found = Vec::new();
        let full = self.linearized.iter().take_while(|word| **word == u64::MAX).count();
        for call in (full * 64..self.calls.len()).filter(|call| !self.is_linearized(*call)) {
            if self.calls[call].start > first_end {
                break;
            }
            first_end = first_end.min(self.calls[call].end.unwrap_or(u64::MAX));
            found.push(call);
        }
        found.retain(|call| self.calls[*call].start <= first_end);
        found
    }

    /// Returns the first valid frontier call at or after `from`, the value after it, and whether the choice is forced.
    fn next_candidate(&self, from: usize) -> Option<(usize, Value, bool)> {
        if from >= self.calls.len() {
            return None;
        }
        let frontier = self.frontier();
        let value_after = |call: usize| match self.calls[call].action {
            Action::Read(value) => (value == self.value).then_some(value),
            Action::Write(value) => Some(value),
            Action::Swap { expected, value } => (expected == self.value).then_some(value),
        };
        if from == 0 {
            let is_read = |call: &&usize| matches!(self.calls[**call].action, Action::Read(_));
            let read = frontier.iter().filter(is_read).find(|call| value_after(**call).is_some());
            if let Some(read) = read {
                return Some((*read, self.value, true));
            }
        }
        frontier
            .into_iter()
            .filter(|call| *call >= from)
            .find_map(|call| value_after(call).map(|after| (call, after, false)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: usize = 100_000;

    /// Checks a history with one call per line: `start end action…`. `?` is an unknown outcome, and `-` an absent key.
    fn check_script(script: &str) -> Verdict {
        let value = |word: &str| if word == "-" { None } else { Some(word.parse().expect("a number")) };
        let call = |line: &str| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let action = match words[2..] {
                ["read", found] => Action::Read(value(found)),
                ["write", written] => Action::Write(value(written)),
                ["swap", expected, written] => Action::Swap { expected: value(expected), value: value(written) },
                _ => panic!("{line}"),
            };
            let end = (words[1] != "?").then(|| words[1].parse().expect("a time"));
            Call { start: words[0].parse().expect("a time"), end, action }
        };
        let lines = script.lines().map(str::trim).filter(|line| !line.is_empty());
        check(&lines.map(call).collect::<Vec<_>>(), STEPS)
    }

    fn is_violation(script: &str) -> bool {
        matches!(check_script(script), Verdict::NotLinearizable(_))
    }

    #[test]
    fn sequential_calls() {
        assert_eq!(check_script(""), Verdict::Linearizable);
        assert_eq!(
            check_script("1 2 read -\n 3 4 write 7\n 5 6 read 7\n 7 8 write -\n 9 10 read -"),
            Verdict::Linearizable
        );
        assert!(is_violation("1 2 read 7"), "a value that was never written");
        assert!(is_violation("1 2 read 7\n 3 4 write 7"), "a value that is written later");
    }

    #[test]
    fn a_stale_read() {
        assert!(is_violation("1 2 write 1\n 3 4 write 2\n 5 6 read 1"));
        assert!(
            is_violation("1 2 write 1\n 3 9 write 2\n 4 5 read 2\n 6 7 read 1"),
            "the write was seen by another reader"
        );
        assert_eq!(check_script("1 2 write 1\n 3 9 write 2\n 4 5 read 1\n 6 7 read 2"), Verdict::Linearizable);
        assert_eq!(check_script("1 2 write 1\n 3 9 write 2\n 4 8 read 1\n 6 7 read 2"), Verdict::Linearizable);
    }

    #[test]
    fn a_lost_write() {
        assert!(is_violation("1 2 write 1\n 3 4 read -"));
        assert!(is_violation("1 2 write 1\n 3 4 write 2\n 5 6 write -\n 7 8 read 2"));
    }

    #[test]
    fn concurrent_writes_take_either_order() {
        for last in ["1", "2"] {
            assert_eq!(check_script(&format!("1 5 write 1\n 2 4 write 2\n 6 7 read {last}")), Verdict::Linearizable);
        }
        assert!(is_violation("1 5 write 1\n 2 4 write 2\n 6 7 read 1\n 8 9 read 2"), "only one order applies");
        assert!(is_violation("1 5 write 1\n 2 4 write 2\n 6 7 read -"));
    }

    #[test]
    fn a_write_with_an_unknown_outcome() {
        assert_eq!(check_script("1 ? write 1\n 3 4 read -\n 5 6 read 1"), Verdict::Linearizable, "late");
        assert_eq!(check_script("1 ? write 1\n 3 4 read -\n 5 6 read -"), Verdict::Linearizable, "never");
        assert!(is_violation("1 ? write 1\n 3 4 read 1\n 5 6 read -"), "an observed write cannot be undone");
        assert!(is_violation("1 2 read 1\n 3 ? write 1"), "observed before it started");
        assert!(is_violation("1 ? write 1\n 2 3 write 2\n 4 5 read 1\n 6 7 read 2"), "applied twice");
        assert_eq!(check_script("1 2 write 1\n 3 ? write -\n 5 6 read 1\n 7 8 read -"), Verdict::Linearizable);
    }

    #[test]
    fn compare_and_swap() {
        assert_eq!(check_script("1 2 swap - 1\n 3 4 swap 1 2\n 5 6 read 2"), Verdict::Linearizable);
        assert!(is_violation("1 4 swap - 1\n 2 5 swap - 2"), "two swaps from the same value");
        assert!(is_violation("1 2 write 1\n 3 6 swap 1 2\n 4 7 swap 1 3"));
        assert_eq!(check_script("1 2 write 1\n 3 ? swap 1 2\n 4 7 swap 1 3\n 8 9 read 3"), Verdict::Linearizable);
        assert!(
            is_violation("1 2 write 1\n 3 ? swap 1 2\n 4 7 swap 1 3\n 8 9 read 2"),
            "the undetermined swap matched an overwritten value"
        );
        assert_eq!(check_script("1 2 write 1\n 3 ? swap 1 2\n 4 5 read 2\n 6 7 swap 2 3"), Verdict::Linearizable);
    }

    #[test]
    fn violation_names_the_stuck_calls() {
        let Verdict::NotLinearizable(stuck) = check_script("1 2 write 1\n 3 4 write 2\n 5 6 read 1") else {
            panic!("no violation")
        };
        assert_eq!(stuck, [Call { start: 5, end: Some(6), action: Action::Read(Some(1)) }]);
    }

    /// The reference tries every order of the calls.
    #[test]
    fn agrees_with_brute_force() {
        fn any_order(remaining: &[Call], value: Value) -> bool {
            if remaining.iter().all(|call| call.end.is_none()) {
                return true;
            }
            (0..remaining.len()).any(|at| {
                let mut rest = remaining.to_vec();
                let call = rest.remove(at);
                let after = match call.action {
                    Action::Read(found) => (found == value).then_some(value),
                    Action::Write(written) => Some(written),
                    Action::Swap { expected, value: written } => (expected == value).then_some(written),
                };
                let is_first = rest.iter().all(|other| other.end.is_none_or(|end| end >= call.start));
                is_first && after.is_some_and(|after| any_order(&rest, after))
            })
        }
        let mut prng = base::Prng::new(7);
        let (mut legal, mut broken) = (0, 0);
        for _ in 0..3000 {
            let calls: Vec<Call> = (0..prng.range(1, 7))
                .map(|number| {
                    let start = prng.below(12);
                    let mut value = || Some(prng.below(4)).filter(|value| *value > 0);
                    let (expected, found) = (value(), value());
                    let action = match prng.below(4) {
                        0 => Action::Write(Some(number + 1)),
                        1 => Action::Swap { expected, value: Some(number + 1) },
                        _ => Action::Read(found),
                    };
                    let is_known = matches!(action, Action::Read(_)) || prng.below(3) > 0;
                    Call { start, end: is_known.then(|| start + prng.range(1, 9)), action }
                })
                .collect();
            let expected = any_order(&calls, None);
            assert_eq!(check(&calls, STEPS) == Verdict::Linearizable, expected, "{calls:?}");
            if expected { legal += 1 } else { broken += 1 }
        }
        assert!(legal > 300 && broken > 300, "{legal} legal, {broken} broken");
    }

    #[test]
    fn search_stops_at_the_step_limit() {
        let write = |number| Call { start: 1, end: None, action: Action::Write(Some(number)) };
        let mut calls: Vec<Call> = (1..=20).map(write).collect();
        calls.extend((1..=20).map(|number| Call {
            start: 100 - number,
            end: Some(200),
            action: Action::Swap { expected: Some(number), value: Some(number + 100) },
        }));
        calls.push(Call { start: 300, end: Some(301), action: Action::Read(Some(999)) });
        assert_eq!(check(&calls, 1000), Verdict::Undecided);
    }
}
