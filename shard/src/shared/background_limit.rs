//! The CPU limit of the requests that TiDB's resource control marks as background tasks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::Instant;

/// Writes delay reads by at most this long. They never wait, so their debt has no other bound.
const WRITE_DEBT_MAX: Duration = Duration::from_secs(5);

/// The limit that all cores of a node share.
#[derive(Default)]
pub struct BackgroundLimit {
    state: Mutex<State>,
    /// Whether any task type is listed. Otherwise the cores need not share the lock.
    is_set: AtomicBool,
}

#[derive(Default)]
struct State {
    task_types: Vec<String>,
    /// In percent of one CPU; 0 means unlimited.
    percent: u64,
    /// When the limit has caught up with the CPU time used so far.
    paid_at: Instant,
}

impl State {
    fn paid_after(&self, started: Instant, cpu: Duration) -> Instant {
        let time = (cpu * 100).checked_div(u32::try_from(self.percent).unwrap_or(u32::MAX));
        time.map_or(self.paid_at, |time| self.paid_at.max(started) + time)
    }
}

impl BackgroundLimit {
    /// Limits the tasks of these types to `percent` of one CPU together; 0 means unlimited.
    pub fn set(&self, task_types: Vec<String>, percent: u64) {
        let mut state = self.state();
        if (&state.task_types, state.percent) != (&task_types, percent) {
            tracing::info!(?task_types, percent, "the limit of background tasks has changed");
            self.is_set.store(!task_types.is_empty(), Ordering::Relaxed);
            *state = State { task_types, percent, paid_at: Instant::default() };
        }
    }

    /// Returns whether a request is a background task. Its source ends in its type, as in `internal_ddl`.
    pub fn applies_to(&self, request_source: &str) -> bool {
        self.is_set.load(Ordering::Relaxed)
            && request_source
                .rsplit_once('_')
                .is_some_and(|(_, own)| self.state().task_types.iter().any(|name| name == own))
    }

    /// Records a job that has `started` then, and has used `cpu`.
    pub fn charge(&self, started: Instant, cpu: Duration) {
        let mut state = self.state();
        state.paid_at = state.paid_after(started, cpu);
    }

    /// Records a transactional write. Its task pays with its next read: a write that waited would keep its transaction's
    /// locks for longer, and foreground requests would wait for those.
    pub fn charge_write(&self, now: Instant, cpu: Duration) {
        let mut state = self.state();
        state.paid_at = state.paid_at.max(state.paid_after(now, cpu).min(now + WRITE_DEBT_MAX));
    }

    /// Returns the earliest start of the next job.
    pub fn next_start(&self) -> Instant {
        self.state().paid_at
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_tasks_share_the_limit_until_it_is_lifted() {
        let limit = BackgroundLimit::default();
        limit.set(vec!["ddl".into()], 20);
        let sources = ["leader_internal_ddl", "internal_ddl_stats", "ddl", ""];
        assert_eq!(sources.map(|source| limit.applies_to(source)), [true, false, false, false]);
        limit.charge(Instant(1000), Duration::from_nanos(8));
        limit.charge(Instant(1001), Duration::from_nanos(2));
        limit.set(vec!["ddl".into()], 20);
        assert_eq!(limit.next_start(), Instant(1050));
        limit.set(vec!["ddl".into()], 0);
        limit.charge(Instant(1000), Duration::from_secs(1));
        assert_eq!(limit.next_start(), Instant(0));
    }

    #[test]
    fn writes_delay_reads_for_a_bounded_time() {
        let limit = BackgroundLimit::default();
        limit.set(vec!["ddl".into()], 1);
        (0..1000).for_each(|_| limit.charge_write(Instant(0), Duration::from_millis(7)));
        assert_eq!(limit.next_start(), Instant(0) + WRITE_DEBT_MAX);
    }
}
