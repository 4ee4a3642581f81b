//! Binary search for the highest open-loop rate that a server sustains.

/// The search ends when the lowest failed rate is within this factor of the highest sustained rate.
const TOLERANCE: f64 = 1.04;
/// Factor between successive rates until both bounds are known.
const STEP_FACTOR: f64 = 1.3;
/// Consecutive failures after which a rate counts as too high. A single failure may be noise.
const FAILURES_MAX: u32 = 2;
const TRIALS_MAX: u32 = 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Search {
    /// The highest sustained rate, in operations per second.
    good: f64,
    /// The lowest rate that counts as too high.
    bad: f64,
    rate: f64,
    failures: u32,
    trials: u32,
}

impl Search {
    /// Starts at `estimate` operations per second. The estimate may be far off.
    pub(crate) fn new(estimate: f64) -> Search {
        Search { good: 0.0, bad: f64::INFINITY, rate: estimate.max(1.0), failures: 0, trials: 0 }
    }

    /// Returns the next rate to try, or `None` when the search is finished.
    pub(crate) fn next(&self) -> Option<f64> {
        let is_finished = self.bad <= self.good * TOLERANCE || self.trials >= TRIALS_MAX || self.rate < 1.0;
        (!is_finished).then_some(self.rate)
    }

    /// Records the outcome of the last trial.
    pub(crate) fn record(&mut self, is_sustained: bool) {
        self.trials += 1;
        self.failures = if is_sustained { 0 } else { self.failures + 1 };
        if is_sustained {
            self.good = self.good.max(self.rate);
        } else if self.failures < FAILURES_MAX {
            return;
        } else {
            self.bad = self.rate;
            self.failures = 0;
        }
        self.rate = match (self.good, self.bad) {
            (good, f64::INFINITY) => good * STEP_FACTOR,
            (0.0, bad) => bad / STEP_FACTOR,
            (good, bad) => (good * bad).sqrt(),
        };
    }

    /// Returns the highest sustained rate, or 0 if no rate was sustained.
    pub(crate) fn found(&self) -> f64 {
        self.good
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::latency::Latency;
    use crate::load::pace::Schedule;
    use base::{Instant, Prng};
    use std::time::Duration;

    /// A single-queue server model that takes `service` per request and occasionally pauses for `stall`.
    struct ModelServer {
        service: Duration,
        stall: Duration,
        stall_one_in: u64,
        prng: Prng,
    }

    impl ModelServer {
        /// Returns whether one second at this rate has a p99 below 1 ms.
        fn sustains(&mut self, per_second: f64) -> bool {
            let (mut schedule, mut latency) = (Schedule::new(Instant(0), per_second), Latency::new());
            let (mut free, is_stalled) = (Instant(0), self.prng.one_in(self.stall_one_in));
            for number in 0..per_second as u64 {
                let due = schedule.next();
                let pause = if is_stalled && number == 100 { self.stall } else { Duration::ZERO };
                // Between half and one and a half times the mean.
                free = free.max(due) + pause + self.service.mul_f64(0.5 + self.prng.unit());
                latency.record(free.since(due), 1);
            }
            latency.quantile(0.99) < 1000.0
        }
    }

    fn search(mut server: ModelServer, estimate: f64) -> (f64, u32) {
        let mut search = Search::new(estimate);
        while let Some(rate) = search.next() {
            search.record(server.sustains(rate));
        }
        (search.found(), search.trials)
    }

    #[test]
    fn finds_the_capacity_of_a_model_server_from_any_estimate() {
        for seed in 0..20 {
            for estimate in [3_000.0, 20_000.0, 90_000.0] {
                let service = Duration::from_micros(50);
                let prng = Prng::new(seed);
                let server = ModelServer { service, stall: Duration::ZERO, stall_one_in: 0, prng };
                let (found, trials) = search(server, estimate);
                assert!((18_500.0..20_400.0).contains(&found), "{found} of 20,000 after {trials} trials");
            }
        }
    }

    #[test]
    fn random_stalls_barely_lower_the_result() {
        let mut near = 0;
        for seed in 0..100 {
            let (service, stall) = (Duration::from_micros(50), Duration::from_millis(30));
            let (found, _) = search(ModelServer { service, stall, stall_one_in: 10, prng: Prng::new(seed) }, 15_000.0);
            near += u32::from(found > 18_000.0);
        }
        assert!(near >= 90, "only {near} of 100 searches were accurate");
    }

    #[test]
    fn the_search_ends_if_no_rate_is_sustained() {
        let mut search = Search::new(10.0);
        while search.next().is_some() {
            search.record(false);
        }
        assert_eq!(search.found(), 0.0);
    }
}
