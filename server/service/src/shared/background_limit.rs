//! The CPU limit of the requests that TiDB's resource control marks as background tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwap;
use base::Instant;

/// Writes delay reads by at most this long. They never wait, so their debt has no other bound.
const WRITE_DEBT_MAX: Duration = Duration::from_secs(5);

/// The limit that all cores of a node share.
#[derive(Default)]
pub struct BackgroundLimit(ArcSwap<State>);

#[derive(Default)]
struct State {
    task_types: Vec<String>,
    /// In percent of one CPU; 0 means unlimited.
    percent: u64,
    /// When the limit has caught up with the CPU time used so far, as the nanoseconds of an instant.
    paid_at: AtomicU64,
}

impl State {
    /// Adds the time that `cpu` takes under the limit, but no further than `latest`.
    fn charge(&self, started: Instant, cpu: Duration, latest: Instant) {
        let Some(time) = (cpu * 100).checked_div(u32::try_from(self.percent).unwrap_or(u32::MAX)) else { return };
        let later = |paid_at| Some((Instant(paid_at).max(started) + time).min(latest).0).filter(|new| *new > paid_at);
        let _ = self.paid_at.try_update(Relaxed, Relaxed, later);
    }
}

impl BackgroundLimit {
    /// Limits the tasks of these types to `percent` of one CPU together; 0 means unlimited.
    pub fn set(&self, task_types: Vec<String>, percent: u64) {
        let state = self.0.load();
        if (&state.task_types, state.percent) != (&task_types, percent) {
            tracing::info!(?task_types, percent, "the limit of background tasks has changed");
            self.0.store(Arc::new(State { task_types, percent, paid_at: AtomicU64::new(0) }));
        }
    }

    /// Returns whether a request is a background task. Its source ends in its type, as in `internal_ddl`.
    pub fn applies_to(&self, request_source: &str) -> bool {
        request_source.rsplit_once('_').is_some_and(|(_, own)| self.0.load().task_types.iter().any(|name| name == own))
    }

    /// Records a job that has `started` then, and has used `cpu`.
    pub fn charge(&self, started: Instant, cpu: Duration) {
        self.0.load().charge(started, cpu, Instant(u64::MAX));
    }

    /// Records a transactional write. Its task pays with its next read: a write that waited would keep its transaction's
    /// locks for longer, and foreground requests would wait for those.
    pub fn charge_write(&self, now: Instant, cpu: Duration) {
        self.0.load().charge(now, cpu, now + WRITE_DEBT_MAX);
    }

    /// Returns the earliest start of the next job.
    pub fn next_start(&self) -> Instant {
        Instant(self.0.load().paid_at.load(Relaxed))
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
