//! Simulator settings: latencies, capacities and fault rates.

use base::{Prng, UnixTime};
use std::time::Duration;

/// A latency distribution: uniform between two bounds, with occasional slow outliers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// The minimum.
    pub min: Duration,
    /// The maximum, except for outliers.
    pub max: Duration,
    /// One in this many samples is an outlier between `max` and `slow`. 0 disables outliers.
    pub slow_one_in: u64,
    /// The maximum of an outlier.
    pub slow: Duration,
}

impl Delay {
    /// Returns a uniform delay between `min` and `max` microseconds, without outliers.
    pub const fn micros(min: u64, max: u64) -> Delay {
        Delay { min: Duration::from_micros(min), max: Duration::from_micros(max), slow_one_in: 0, slow: Duration::ZERO }
    }

    /// Makes one in `one_in` samples an outlier of up to `slow`.
    pub const fn with_slow(mut self, one_in: u64, slow: Duration) -> Delay {
        self.slow_one_in = one_in;
        self.slow = slow;
        self
    }

    /// Samples a delay in nanoseconds.
    pub(super) fn sample(&self, prng: &mut Prng) -> u64 {
        if prng.one_in(self.slow_one_in) {
            between(prng, self.max, self.slow)
        } else {
            between(prng, self.min, self.max)
        }
    }
}

fn between(prng: &mut Prng, min: Duration, max: Duration) -> u64 {
    let (min, max) = (nanos(min), nanos(max));
    prng.range(min, max.saturating_add(1).max(min))
}

/// Converts `duration` to nanoseconds, capped at 2^63 to leave headroom for sums.
pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).map_or(1 << 63, |ns| ns.min(1 << 63))
}

/// The properties of one direction between two nodes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    /// The minimum delay of a segment.
    pub latency: Duration,
    /// The maximum random delay added to each segment. Segments of one connection stay in order.
    pub jitter: Duration,
    /// The probability, from 0 to 1, that a segment resets its connection.
    pub reset_rate: f64,
}

impl Link {
    pub(super) fn sample(&self, prng: &mut Prng) -> u64 {
        nanos(self.latency).saturating_add(prng.below(nanos(self.jitter).saturating_add(1)))
    }
}

/// Settings of a [`super::Sim`]. The default is a healthy data center; [`SimConfig::arbitrary`] picks harsher ones.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct SimConfig {
    /// The link between any two nodes, unless [`super::Sim::set_link`] overrides it.
    #[default(Link { latency: Duration::from_micros(80), jitter: Duration::from_micros(120), reset_rate: 0.0 })]
    pub link: Link,
    /// The link from a node to itself.
    #[default(Link { latency: Duration::from_micros(8), jitter: Duration::from_micros(12), reset_rate: 0.0 })]
    pub loopback: Link,
    /// The maximum of written but unread bytes in one direction of a connection. The writer waits beyond it.
    #[default(256 << 10)]
    pub window_bytes: usize,
    /// One in this many socket reads and writes is short. 0 disables short I/O.
    #[default(8)]
    pub short_io_one_in: u64,
    /// How long a connection attempt waits for a response.
    #[default(Duration::from_secs(5))]
    pub connect_timeout: Duration,
    /// How long sent bytes may stay unacknowledged before the sender aborts the connection.
    #[default(Duration::from_secs(15))]
    pub retransmit_timeout: Duration,
    /// The maximum of pending connections per listener. Further attempts are dropped, and the client retries them.
    #[default(128)]
    pub backlog: usize,
    /// The latency of a file write, a file read or a directory change.
    #[default(Delay::micros(15, 120).with_slow(200, Duration::from_millis(8)))]
    pub disk: Delay,
    /// The latency of a sync, which is also added to a write with `LogSync::Dsync`.
    #[default(Delay::micros(40, 900).with_slow(100, Duration::from_millis(40)))]
    pub disk_sync: Delay,
    /// Size of each disk.
    #[default(100 << 30)]
    pub disk_capacity_bytes: u64,
    /// The delay before a blocking job starts.
    #[default(Delay::micros(10, 150).with_slow(100, Duration::from_millis(10)))]
    pub pool: Delay,
    /// The delay before the core receives the result of a blocking job.
    #[default(Delay::micros(2, 30).with_slow(200, Duration::from_millis(2)))]
    pub wake: Delay,
    /// The half-open range of virtual nanoseconds that one poll takes.
    #[default((60, 400))]
    pub poll_ns: (u64, u64),
    /// The simulation panics with a busy loop if one task is polled more often than this in 100 virtual milliseconds.
    #[default(80_000)]
    pub busy_polls_max: u32,
    /// The wall-clock time at the start, before each node's offset is applied.
    #[default(UnixTime(1_767_225_600_000_000_000))] // 2026-01-01T00:00:00Z
    pub unix_start: UnixTime,
    /// The maximum offset of a node's wall clock in either direction.
    #[default(Duration::from_millis(250))]
    pub clock_offset: Duration,
}

impl SimConfig {
    /// Returns random settings, from a fast network and disk to slow ones with resets and tiny windows.
    pub fn arbitrary(prng: &mut Prng) -> SimConfig {
        let base = SimConfig::default();
        let slower = [1u32, 1, 3, 20][prng.below(4) as usize];
        SimConfig {
            link: Link {
                latency: base.link.latency * slower,
                jitter: base.link.jitter * [0, 1, 5, 40][prng.below(4) as usize],
                reset_rate: [0.0, 0.0, 0.0001, 0.002][prng.below(4) as usize],
            },
            window_bytes: [1 << 10, 16 << 10, 256 << 10, 1 << 20][prng.below(4) as usize],
            short_io_one_in: [0, 2, 8, 32][prng.below(4) as usize],
            connect_timeout: Duration::from_millis(prng.range(500, 10_000)),
            retransmit_timeout: Duration::from_millis(prng.range(1_000, 20_000)),
            disk: Delay { max: base.disk.max * slower, ..base.disk },
            disk_sync: Delay { max: base.disk_sync.max * [1, 1, 10][prng.below(3) as usize], ..base.disk_sync },
            pool: Delay { max: base.pool.max * [1, 1, 30][prng.below(3) as usize], ..base.pool },
            clock_offset: Duration::from_millis(prng.below(5_000)),
            ..base
        }
    }
}
