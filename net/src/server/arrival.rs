//! When calls arrived. h2 parses all frames that it can read, and queues the new streams until they are accepted. A
//! handler learns from [`call_arrival`] how long its call was in that queue.

use base::Instant;
use std::cell::Cell;
use std::collections::VecDeque;

/// Maximum arrival times per connection. Further streams share the latest one.
const MARKS_MAX: usize = 1024;

thread_local! {
    static CURRENT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Returns when the server read the call that it is passing to [`proto::rpc::Service::unary`]. Returns `None` outside
/// of that method, and for a call that had to wait for its client.
pub fn call_arrival() -> Option<Instant> {
    CURRENT.get()
}

/// Runs `start`, during which [`call_arrival`] returns `arrival`.
pub(super) fn with_arrival<T>(arrival: Option<Instant>, start: impl FnOnce() -> T) -> T {
    CURRENT.set(arrival);
    let started = start();
    CURRENT.set(None);
    started
}

/// The arrival times of a connection's unaccepted streams. Clients open streams in the order of their IDs.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The highest stream ID that had been read at a time, in ascending order.
    marks: VecDeque<(u32, Instant)>,
}

impl Arrivals {
    /// Records that all streams up to `highest` have been read.
    pub(super) fn record(&mut self, highest: u32, now: Instant) {
        let is_full = self.marks.len() >= MARKS_MAX;
        match self.marks.back_mut() {
            Some((last, _)) if is_full || highest <= *last => *last = highest.max(*last),
            _ => self.marks.push_back((highest, now)),
        }
    }

    /// Returns when `stream` was read, and forgets earlier streams.
    pub(super) fn accept(&mut self, stream: u32) -> Option<Instant> {
        while self.marks.front()?.0 < stream {
            self.marks.pop_front();
        }
        self.marks.front().map(|(_, at)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_gets_the_time_of_the_first_read_that_included_it() {
        let mut arrivals = Arrivals::default();
        for (highest, at) in [(0, 5), (3, 10), (3, 20), (9, 30)] {
            arrivals.record(highest, Instant(at));
        }
        let times = [1, 3, 7, 9, 11].map(|stream| arrivals.accept(stream).map(|at| at.0));
        assert_eq!(times, [Some(10), Some(10), Some(30), Some(30), None]);
    }

    #[test]
    fn streams_beyond_the_limit_share_a_time() {
        let mut arrivals = Arrivals::default();
        (1..=5000).for_each(|stream| arrivals.record(stream, Instant(stream.into())));
        assert_eq!(arrivals.marks.len(), MARKS_MAX);
        assert_eq!(arrivals.accept(5000), Some(Instant(MARKS_MAX as u64)));
    }
}
