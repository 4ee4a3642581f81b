//! Sizes a connection's receive windows by its use and its round trip.
//!
//! A client can send one window per round trip. When a connection receives much of its window in a short time, the
//! server pings the client and counts the bytes that arrive until the pong. If they fill much of the window, the window
//! is the limit and grows, as far as the core's `core_window_bytes` allow. A quiet connection shrinks it again.
//!
//! Only the connection's window shrinks, which is the one that bounds memory. Lowering the streams' window can leave an
//! open stream with a negative one. h2 returns credit only after it has received more, so that stream would hang forever.

use std::time::Duration;

use base::Instant;

use crate::config::ServerConfig;
use crate::memory::DEFAULT_WINDOW_BYTES;

/// The factor by which a window grows per round trip.
const GROWTH_FACTOR: u32 = 4;
/// A stream's window grows to at most this many times `stream_window_bytes`: 100 MiB/s at 150 ms by default.
const STREAM_FACTOR_MAX: u32 = 8;
/// A window grows to at most what arrives in this time. On a slow link the pong waits behind the data, so the window
/// always looks like the limit, and a larger one would only lengthen the queue.
const IN_FLIGHT_MAX: Duration = Duration::from_millis(600);
/// HTTP/2 windows have 31 bits, and the connection's is twice a grown stream's.
const WINDOW_BYTES_MAX: u32 = 1 << 29;
/// The period over which use is measured. It also bounds the round trips that a window can follow.
const PERIOD: Duration = Duration::from_secs(1);
/// How long a connection keeps a grown window that it hardly uses.
const QUIET_PERIOD: Duration = Duration::from_secs(30);

/// What the connection must do for its [`WindowTuner`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WindowStep {
    /// Send a ping.
    Probe,
    /// Reserve and announce these windows. `connection` is 0 for the initial one.
    Resize { stream: u32, connection: u32 },
}

/// Decides when a connection's windows change.
pub(super) struct WindowTuner {
    /// The largest window that streams have had.
    stream_bytes: u32,
    /// The bytes that one stream may have in flight: at first, now and at most.
    initial_bytes: u32,
    bytes: u32,
    bytes_max: u32,
    /// The start of the current period, and the bytes received before it.
    period: (Instant, u64),
    /// When the outstanding ping was sent, and the bytes received before it.
    probe: Option<(Instant, u64)>,
    /// When the connection last received much of its initial window within a period.
    used_at: Instant,
}

impl WindowTuner {
    /// Creates the tuner of a connection whose initial window is `connection_bytes`, or HTTP/2's default for 0.
    pub(super) fn new(config: &ServerConfig, connection_bytes: u32, now: Instant) -> WindowTuner {
        let stream_bytes = config.stream_window_bytes;
        let bytes = connection_bytes.max(DEFAULT_WINDOW_BYTES).min(stream_bytes);
        let bytes_max = stream_bytes.saturating_mul(STREAM_FACTOR_MAX).min(WINDOW_BYTES_MAX);
        WindowTuner {
            stream_bytes,
            initial_bytes: bytes,
            bytes,
            bytes_max,
            period: (now, 0),
            probe: None,
            used_at: now,
        }
    }

    /// Keeps the window of a low-traffic connection at `bytes`.
    pub(super) fn limit(&mut self, bytes: u32) {
        self.bytes_max = bytes.min(self.bytes);
    }

    /// Returns the window of a stream.
    pub(super) fn stream_bytes(&self) -> u32 {
        self.stream_bytes
    }

    pub(super) fn is_probing(&self) -> bool {
        self.probe.is_some()
    }

    /// Returns the next step, given the total bytes `received` and whether the ping was acknowledged.
    pub(super) fn step(&mut self, now: Instant, received: u64, has_pong: bool) -> Option<WindowStep> {
        if let Some((sent, before)) = self.probe.take_if(|_| has_pong) {
            self.period = (now, received);
            // h2 returns credit in halves of a window, so a client that is limited by it has at least that in flight.
            let is_limited = received - before >= u64::from(self.bytes / 3);
            let useful = u128::from(received - before) * IN_FLIGHT_MAX.as_nanos() / now.since(sent).as_nanos().max(1);
            let grown = self.bytes.saturating_mul(GROWTH_FACTOR).min(self.bytes_max);
            let grown = grown.min(u32::try_from(useful).unwrap_or(u32::MAX));
            return (is_limited && grown > self.bytes).then(|| self.resize(grown));
        }
        let recent = received - self.period.1;
        if now.since(self.period.0) > PERIOD {
            self.period = (now, received);
        }
        if recent >= u64::from(self.initial_bytes / 2) {
            self.used_at = now;
        }
        if recent >= u64::from(self.bytes / 2) && self.bytes < self.bytes_max && !self.is_probing() {
            self.probe = Some((now, received));
            return Some(WindowStep::Probe);
        }
        let is_quiet = self.bytes > self.initial_bytes && now.since(self.used_at) > QUIET_PERIOD;
        is_quiet.then(|| self.resize(self.initial_bytes))
    }

    fn resize(&self, bytes: u32) -> WindowStep {
        let connection = if bytes == self.initial_bytes { 0 } else { 2 * bytes };
        WindowStep::Resize { stream: bytes.max(self.stream_bytes), connection }
    }

    /// Records that the `connection` window of a [`WindowStep::Resize`] was announced.
    pub(super) fn resized(&mut self, connection: u32) {
        self.bytes = (connection / 2).max(self.initial_bytes);
        self.stream_bytes = self.stream_bytes.max(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 20 round trips in which a client sends what its window and `rate` per second allow. Returns the time.
    fn run(tuner: &mut WindowTuner, round_trip: Duration, rate: u64) -> (Instant, u64) {
        let (mut now, mut received) = (Instant(0), 0);
        for _ in 0..20 {
            now = now + round_trip;
            received += u64::from(tuner.bytes / 2 + 1).min(rate * round_trip.as_millis() as u64 / 1000);
            if let Some(WindowStep::Resize { connection, .. }) = tuner.step(now, received, tuner.is_probing()) {
                tuner.resized(connection);
            }
        }
        (now, received)
    }

    #[test]
    fn a_window_grows_only_while_it_limits_the_client() {
        for (what, initial, millis, rate, expected) in [
            ("a late connection", 0, 150, 1 << 30, 16 << 20),
            ("a distant store", 16 << 20, 150, 1 << 30, 16 << 20),
            ("a distant store with little to send", 16 << 20, 150, 2 << 20, 2 << 20),
            ("a slow link, where the pong waits behind data", 16 << 20, 600, 3 << 20, 2 << 20),
            ("a near store", 16 << 20, 1, 200 << 20, 2 << 20),
        ] {
            let mut tuner = WindowTuner::new(&ServerConfig::default(), initial, Instant(0));
            run(&mut tuner, Duration::from_millis(millis), rate);
            assert_eq!(tuner.bytes, expected, "{what}");
        }
    }

    #[test]
    fn a_quiet_connection_returns_to_its_initial_window_and_its_streams_keep_theirs() {
        let mut tuner = WindowTuner::new(&ServerConfig::default(), 0, Instant(0));
        let (now, received) = run(&mut tuner, Duration::from_millis(150), 1 << 30);
        assert_eq!(tuner.step(now + 2 * PERIOD, received, false), None);
        let expected = WindowStep::Resize { stream: 16 << 20, connection: 0 };
        assert_eq!(tuner.step(now + 2 * QUIET_PERIOD, received, false), Some(expected));
        tuner.resized(0);
        assert_eq!(tuner.resize(4 << 20), WindowStep::Resize { stream: 16 << 20, connection: 8 << 20 });
    }
}
