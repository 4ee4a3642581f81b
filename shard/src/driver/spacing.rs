//! Decides how far apart the replication rounds of a busy shard start.
//!
//! On a virtual machine each durable write costs the host CPU time. A host that counts it against the machine's quota
//! pauses the whole machine, reads included. Fewer and larger rounds avoid that, at the price of a longer median. The
//! interval is a multiple of the mean log write, so the price shrinks on a fast disk.
//!
//! A fixed number of clients that wait for their responses would pay with their throughput instead. The shard therefore
//! compares its rate of writes with and without the spacing, and drops a spacing that lowers it.

use std::time::Duration;

use base::Instant;

use crate::types::RoundConfig;

const INTERVAL_PER_LOG_WRITE: u32 = 3;
/// Long enough that a pause of the host hardly changes the rate.
const WINDOW: Duration = Duration::from_millis(250);
/// A spacing ends if the rate falls below this share of that without it.
const RATE_SHARE_MIN: f64 = 0.9;
/// The pause after such an end doubles from this up to [`PERIOD`].
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// After this time a spacing pauses for a window, to measure the rate without it again.
const PERIOD: Duration = Duration::from_secs(16);

#[derive(Default)]
pub(super) struct Spacer {
    config: RoundConfig,
    window: Load,
    /// Whether the last window was busy. The first busy one may have begun before its load.
    was_busy: bool,
    spacing: Option<Spacing>,
    backoff: Duration,
    retry_at: Instant,
}

/// The rounds since `start`.
#[derive(Clone, Copy, Default)]
struct Load {
    start: Instant,
    writes: u32,
    rounds: u32,
    logging: Duration,
}

struct Spacing {
    interval: Duration,
    /// Writes per second in the window before.
    free_rate: f64,
    load: Load,
}

impl Load {
    fn since(start: Instant) -> Load {
        Load { start, ..Load::default() }
    }

    fn add(&mut self, writes: u32, took: Duration) {
        *self = Load { writes: self.writes + writes, rounds: self.rounds + 1, logging: self.logging + took, ..*self };
    }

    fn rate(&self, now: Instant) -> f64 {
        f64::from(self.writes) / now.since(self.start).as_secs_f64()
    }
}

impl Spacer {
    pub(super) fn new(config: RoundConfig) -> Spacer {
        Spacer { config, ..Spacer::default() }
    }

    /// Records a round whose log write `took` until `now`. Returns how long after its start the next one may start.
    pub(super) fn on_round(&mut self, writes: u32, took: Duration, now: Instant) -> Duration {
        self.window.add(writes, took);
        self.spacing.iter_mut().for_each(|spacing| spacing.load.add(writes, took));
        if now.since(self.window.start) >= WINDOW {
            self.close_window(now);
        }
        // A client that is alone never waits, however busy the shard has just been.
        let is_shared = writes >= self.config.writes_min.min(2);
        self.spacing.as_ref().filter(|_| is_shared).map_or(Duration::ZERO, |spacing| spacing.interval)
    }

    fn close_window(&mut self, now: Instant) {
        let window = std::mem::replace(&mut self.window, Load::since(now));
        let interval = (window.logging / window.rounds * INTERVAL_PER_LOG_WRITE).min(self.config.interval_max);
        let is_busy = window.rate(now) * interval.as_secs_f64() >= f64::from(self.config.writes_min);
        let was_busy = std::mem::replace(&mut self.was_busy, is_busy);
        let Some(spacing) = self.spacing.take() else {
            let free_rate = window.rate(now);
            self.spacing = (was_busy && is_busy && now >= self.retry_at).then_some(Spacing {
                interval,
                free_rate,
                load: Load::since(now),
            });
            return;
        };
        if now.since(spacing.load.start) >= PERIOD {
            self.backoff = Duration::ZERO;
        } else if spacing.load.rate(now) < spacing.free_rate * RATE_SHARE_MIN {
            // A later fall means that the load has changed.
            let is_cause = spacing.load.start == window.start && now.since(window.start) < 2 * WINDOW;
            self.backoff = if is_cause { (2 * self.backoff).clamp(BACKOFF_MIN, PERIOD) } else { Duration::ZERO };
            self.retry_at = now + self.backoff;
        } else if is_busy {
            self.spacing = Some(Spacing { interval, ..spacing });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use base::Prng;

    use super::*;

    /// Times are in microseconds.
    #[derive(Clone, Copy)]
    enum Clients {
        /// Writes arrive at random, with this mean gap.
        Open(u64),
        /// This many clients each send their next write 100 µs after a response.
        Closed(u64),
    }

    #[derive(Debug, Default)]
    struct Outcome {
        writes: u64,
        rounds: u64,
        held_max: u64,
    }

    /// Runs a sole voter whose log writes take `took`, for the minute with this number.
    fn run(spacer: &mut Spacer, minute: u64, clients: Clients, took: u64) -> Outcome {
        let (start, mut prng, mut outcome) = (minute * 60_000_000, Prng::new(1), Outcome::default());
        let count = if let Clients::Closed(count) = clients { count } else { 1 };
        let mut arrivals = BinaryHeap::from_iter((0..count).map(|client| Reverse(start + client * 20)));
        let (mut now, mut next_round) = (start, start);
        while now < start + 60_000_000 {
            let ready = now.max(arrivals.peek().expect("a client").0);
            let (started, mut writes) = (ready.max(next_round), 0);
            now = started + took;
            while let Some(&Reverse(arrival)) = arrivals.peek().filter(|arrival| arrival.0 <= started) {
                arrivals.pop();
                arrivals.push(Reverse(match clients {
                    Clients::Open(gap) => arrival + (-(1.0 - prng.unit()).ln() * gap as f64) as u64,
                    Clients::Closed(_) => now + 100,
                }));
                writes += 1;
            }
            let interval = spacer.on_round(writes, Duration::from_micros(took), Instant(now * 1000));
            next_round = started + interval.as_micros() as u64;
            (outcome.writes, outcome.rounds) = (outcome.writes + u64::from(writes), outcome.rounds + 1);
            outcome.held_max = outcome.held_max.max(started - ready);
        }
        outcome
    }

    #[test]
    fn a_busy_shard_spaces_its_rounds_by_its_log_writes() {
        for (gap, took, interval) in [(10, 30, 90), (100, 300, 800), (100, 2000, 2000)] {
            let outcome = run(&mut Spacer::default(), 0, Clients::Open(gap), took);
            let expected = 60_000_000 / interval;
            assert!((expected..expected * 11 / 10).contains(&outcome.rounds), "{took} µs: {outcome:?}");
            assert_eq!(outcome.held_max, interval - took);
        }
    }

    #[test]
    fn a_light_load_is_not_held() {
        assert_eq!(run(&mut Spacer::default(), 0, Clients::Open(500), 300).held_max, 0);
    }

    #[test]
    fn a_lone_client_is_not_held_even_just_after_a_busy_time() {
        let mut spacer = Spacer::default();
        run(&mut spacer, 0, Clients::Open(100), 300);
        assert!(spacer.spacing.is_some());
        assert_eq!(run(&mut spacer, 1, Clients::Closed(1), 300).held_max, 0);
    }

    #[test]
    fn clients_that_wait_for_their_responses_keep_their_throughput() {
        let off = RoundConfig { interval_max: Duration::ZERO, ..RoundConfig::default() };
        for count in [4, 8, 16, 64] {
            let [free, spaced] = [off, RoundConfig::default()]
                .map(|config| run(&mut Spacer::new(config), 0, Clients::Closed(count), 300));
            assert!(free.held_max == 0 && spaced.held_max > 0, "{count} clients");
            assert!(spaced.writes * 100 >= free.writes * 98, "{count} clients: {spaced:?}, and {free:?} without");
        }
    }
}
