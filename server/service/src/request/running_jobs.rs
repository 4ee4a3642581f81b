//! Meters the pool jobs of a coprocessor task while they run. With costly rows, one job can last until the deadline.
//!
//! Only a job's own thread reads its CPU clock. It does so in the checks for an interrupt, when the core has asked.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use coprocessor::Observer;

use crate::state::meter::Account;

#[derive(Debug, Default)]
struct Shared {
    /// How often the core has asked.
    round: AtomicU64,
    /// The CPU time that the jobs have reported since.
    reported_nanos: AtomicU64,
}

/// What one job has last reported.
#[derive(Debug)]
struct Job {
    shared: Arc<Shared>,
    round: AtomicU64,
    /// The thread's CPU clock, or 0 before the first reading.
    clock_nanos: AtomicU64,
}

impl Observer for Job {
    fn observe(&self) {
        let round = self.shared.round.load(Relaxed);
        if self.round.load(Relaxed) != round {
            self.round.store(round, Relaxed);
            let now = executor::thread_cpu_time().as_nanos() as u64;
            let before = self.clock_nanos.swap(now, Relaxed);
            self.shared.reported_nanos.fetch_add(if before == 0 { 0 } else { now.saturating_sub(before) }, Relaxed);
        }
    }
}

/// The jobs of one request.
pub(crate) struct RunningJobs {
    account: Account,
    /// `None` while the request is not metered.
    shared: Option<Arc<Shared>>,
    /// What was charged before its job had ended.
    advance: Duration,
}

impl RunningJobs {
    pub(crate) fn new(account: Account) -> RunningJobs {
        RunningJobs { shared: account.is_open().then(Arc::default), account, advance: Duration::ZERO }
    }

    /// Returns the observer of a new job.
    pub(crate) fn observer(&self) -> Option<Arc<dyn Observer>> {
        let shared = self.shared.clone()?;
        Some(Arc::new(Job { round: shared.round.load(Relaxed).into(), shared, clock_nanos: 0.into() }))
    }

    /// Charges what the jobs have reported, and asks them again.
    pub(crate) fn poll(&mut self) {
        if let Some(shared) = &self.shared {
            let reported = Duration::from_nanos(shared.reported_nanos.swap(0, Relaxed));
            shared.round.fetch_add(1, Relaxed);
            self.advance += reported;
            self.account.charge_cpu(reported);
        }
    }

    /// Charges the rest of a job that has ended after `cpu`.
    pub(crate) fn finish(&mut self, cpu: Duration) {
        self.poll();
        self.account.charge_cpu(cpu.saturating_sub(self.advance));
        self.advance = self.advance.saturating_sub(cpu);
    }
}
