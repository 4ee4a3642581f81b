//! Detects the onset of an overload: a lane makes progress, but its wait grows because requests keep arriving faster.
//!
//! The backlog of a stall looks different. It follows a gap, and its requests have all been read at the same time.

use std::collections::VecDeque;

use base::Instant;

/// Times are in nanoseconds.
const SAMPLE: u64 = 20_000_000;
/// The number of samples over which the wait must grow.
const SAMPLES: usize = 4;
/// A sample of this length contains a stall, or an idle period.
const GAP: u64 = 100_000_000;
/// A gap after a sample with this many requests is a stall.
const BUSY_REQUESTS: u64 = 16;
/// After a stall, no surge is detected for as long again, up to this time.
const RECOVERY_MAX: u64 = 1_000_000_000;

#[derive(Debug, Default)]
pub(super) struct Surge {
    current: Sample,
    /// The oldest is first.
    ended: VecDeque<Sample>,
    recovers_until: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    start: u64,
    requests: u64,
    /// The totals of the requests' times in the queue, and of their whole waits.
    queued: u64,
    waited: u64,
    /// The total of the times from `start` until each request left the queue.
    offsets: u64,
    has_finished_any: bool,
}

impl Sample {
    fn mean_queued(&self) -> u64 {
        self.queued / self.requests.max(1)
    }

    fn mean_arrival(&self) -> u64 {
        (self.start + self.offsets / self.requests.max(1)).saturating_sub(self.mean_queued())
    }

    fn mean_wait(&self) -> u64 {
        self.waited / self.requests.max(1)
    }
}

/// A queue that is growing.
pub(super) struct Growing {
    pub(super) wait: u64,
    /// The requests that have not started.
    pub(super) queue_len: u64,
    /// Requests finished in every sample. Otherwise they finish in large batches, or wait for a long round trip.
    pub(super) is_steady: bool,
}

impl Surge {
    /// Records a request. If it ends a sample, returns whether the queue is growing.
    pub(super) fn observe(&mut self, now: Instant, queued: u64, backlog: u64) -> Option<Growing> {
        let growing =
            if now.0.saturating_sub(self.current.start) >= SAMPLE { self.end_sample(now.0, queued) } else { None };
        self.current.requests += 1;
        self.current.offsets += now.0.saturating_sub(self.current.start);
        self.current.queued = self.current.queued.saturating_add(queued);
        self.current.waited = self.current.waited.saturating_add(queued).saturating_add(backlog);
        growing
    }

    /// Records that a request in flight has finished.
    pub(super) fn finish(&mut self) {
        self.current.has_finished_any = true;
    }

    /// `queued` is that of the first request of the next sample.
    fn end_sample(&mut self, now: u64, queued: u64) -> Option<Growing> {
        let last = std::mem::replace(&mut self.current, Sample { start: now, ..Sample::default() });
        if now - last.start >= GAP {
            if self.ended.back().is_some_and(|before| before.requests >= BUSY_REQUESTS) {
                self.recovers_until = now + (now - last.start).min(RECOVERY_MAX);
            }
            self.ended.clear();
            return None;
        }
        self.ended.push_back(last);
        let first = if self.ended.len() == SAMPLES { self.ended.pop_front()? } else { return None };
        let (span, wait) = (last.start - first.start, last.mean_wait());
        let grows = wait >= first.mean_wait() + span / 8 && self.ended.iter().all(|sample| sample.mean_wait() <= wait);
        // Compared with the requests before it, a single burst also looks like new arrivals.
        let is_newer = now.saturating_sub(queued) >= last.mean_arrival() + SAMPLE / 16;
        let has_arrivals = is_newer && last.mean_queued() < first.mean_queued() + span / 8 * 7;
        let advances = |sample: &Sample| sample.has_finished_any || sample.waited == sample.queued;
        let (has_progress, is_steady) = (self.ended.iter().skip(1).any(advances), self.ended.iter().all(advances));
        let is_surge = grows && has_arrivals && has_progress && now >= self.recovers_until;
        is_surge.then(|| Growing { wait, queue_len: last.queued / (now - last.start), is_steady })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes a request in each of 500 ms from `start_ms`. `times` gives its queued time and backlog by the time since.
    fn detects(surge: &mut Surge, start_ms: u64, times: fn(u64) -> (u64, u64)) -> bool {
        (0..500).map(|ms| ms * 1_000_000).any(|time| {
            let (queued, backlog) = times(time);
            surge.observe(Instant(start_ms * 1_000_000 + time), queued, backlog).is_some()
        })
    }

    #[test]
    fn only_an_overload_is_a_surge() {
        let overload = |time| (time / 2, 0);
        assert!(detects(&mut Surge::default(), 5000, overload));
        assert!(!detects(&mut Surge::default(), 0, |time| (time, 0)), "one burst");
        assert!(!detects(&mut Surge::default(), 0, |time| (0, time)), "a stalled disk");
        let mut stalled = Surge::default();
        assert!(!detects(&mut stalled, 0, |_| (0, 0)));
        assert!(!detects(&mut stalled, 1100, overload), "the sockets deliver the backlog of a stall");
    }

    #[test]
    fn a_burst_after_light_load_is_no_surge() {
        let mut surge = Surge::default();
        assert!(!detects(&mut surge, 0, |_| (0, 0)));
        assert!(!detects(&mut surge, 500, |time| (time, 0)));
    }
}
