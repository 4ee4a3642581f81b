//! The decisions of admission control, as a state machine without clocks or I/O.
//!
//! A request's *wait* is the time that it has been queued on this node, plus the time that its lane needs for the
//! requests in flight (Little's law). Like CoDel (RFC 8289), the controller tolerates any wait that goes away by itself,
//! and acts on a standing queue:
//!
//! ```text
//!   Open ── a long, slow queue for a second ──▶ Shedding ── nothing is admitted for a second ──▶ Suspended
//!    ▲◀────────── few rejections in a second ──────┘                                                │
//!    └◀──────────────────────────────────── after nine seconds ─────────────────────────────────────┘
//! ```
//!
//! A queue that is still growing when its wait passes the target starts the shedding at once (`surge`).
//!
//! The queue must also be long, because a rejected client backs off for seconds. A few hundred clients that each wait
//! for their response limit the queue themselves, and are better off waiting.

use std::time::Duration;

use base::Instant;
use proto::kvrpcpb::CommandPri;

use super::hold::Hold;
use super::lane::Lane;
use super::surge::Surge;

/// The period over which waits and rates are averaged.
const WINDOW: Duration = Duration::from_millis(100);
/// The period over which shedding is judged.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive slow windows that make a standing queue.
const STANDING_WINDOWS: u32 = 10;
/// A queue of fewer requests starts no shedding, and fewer rejections per [`INTERVAL`] end it. It is below the 1,024
/// streams of a connection, so that the unary calls of one connection can reach it.
const QUEUE_MIN: u64 = 768;
/// How long shedding pauses if rejections alone keep the core busy. Nine intervals keep nine tenths of the goodput.
const SUSPENSION: Duration = Duration::from_secs(9);
/// This many requests of a lane run without waiting for each other. Shedding always leaves room for them.
const CONCURRENCY: u64 = 16;
/// For how many windows a lane counts as saturated after it was last seen so.
const SATURATED_WINDOWS: u32 = 5;
/// For how many windows with writes the replicas count as near after they were last seen so.
const LOCAL_WINDOWS: u32 = 4;
/// The limit of a backlog's estimated duration, which is infinite while nothing finishes.
const BACKLOG_NANOS_MAX: u64 = 10_000_000_000;

/// The lowest slow score at which client-go prefers other replicas.
pub(crate) const SHEDDING_SCORE: u8 = 80;

/// The admission state of one core. Times are in nanoseconds.
#[derive(Debug)]
pub(super) struct Controller {
    target: u64,
    window_start: Instant,
    /// The total time that the requests of this window were queued.
    queued: u64,
    lanes: [LaneState; Lane::COUNT],
}

#[derive(Debug, Default)]
struct LaneState {
    phase: Phase,
    window: Window,
    surge: Surge,
    hold: Hold,
    in_flight: u64,
    /// A moving average of the requests that finish per second, among those that did not finish at once.
    finished_per_second: u64,
    /// The part of a request's time in flight that it waits for other stores.
    remote: u64,
    /// Whether replication and apply take a small part of the target.
    is_local: bool,
    /// Positive if the lane was local in a recent window. An overload slows the apply, which looks like distance.
    local_windows: u32,
    /// While this is positive, the requests in flight are a queue. Otherwise they wait for locks, disks or replicas.
    saturated_windows: u32,
    /// The mean wait in the previous window.
    wait: u64,
    /// The number of consecutive windows with a mean wait above the target.
    slow_windows: u32,
}

#[derive(Debug, Default)]
struct Window {
    offered: u64,
    rejected: u64,
    waited: u64,
    finished: u64,
    replicated: u64,
    replication: u64,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    Open,
    /// The queue has been long and slow for `windows`. `peak` and `latest` are the mean waits of two of them.
    Standing {
        windows: u32,
        peak: u64,
        latest: u64,
    },
    Shedding {
        since: Instant,
        admitted: u64,
        rejected: u64,
    },
    Suspended {
        until: Instant,
    },
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Controller {
    pub(super) fn new(now: Instant) -> Controller {
        Controller { target: 0, window_start: now, queued: 0, lanes: Default::default() }
    }

    /// Returns the length of the current window, if it is time for [`Controller::close_window`].
    pub(super) fn due_window(&self, now: Instant) -> Option<Duration> {
        Some(now.since(self.window_start)).filter(|elapsed| *elapsed >= WINDOW)
    }

    /// Judges the current window and starts the next one. `is_saturated` says whether a lane's resource is fully used.
    pub(super) fn close_window(&mut self, now: Instant, target: Duration, is_saturated: impl Fn(Lane) -> bool) {
        let elapsed = nanos(now.since(std::mem::replace(&mut self.window_start, now))).max(1);
        let queue_len = std::mem::take(&mut self.queued) / elapsed;
        self.target = nanos(target);
        for (lane, state) in Lane::ALL.into_iter().zip(&mut self.lanes) {
            state.measure(elapsed, self.target, is_saturated(lane));
            // After a pause or an idle period, the earlier windows say nothing about the load.
            let is_stale = self.target == 0 || elapsed > nanos(INTERVAL);
            state.phase = if is_stale { Phase::Open } else { state.next_phase(now, queue_len) };
        }
    }

    /// Records a request that was `queued` for so long, and returns its wait. Every request must be recorded.
    pub(super) fn observe(&mut self, lane: Option<Lane>, queued: Duration, now: Instant) -> u64 {
        self.queued = self.queued.saturating_add(nanos(queued));
        let Some(state) = lane.map(|lane| &mut self.lanes[lane as usize]) else { return nanos(queued) };
        let backlog = state.backlog();
        let wait = nanos(queued).saturating_add(backlog);
        // With distant replicas, any rise of the load inflates the backlog for a round trip.
        let is_near = state.local_windows > 0;
        let local_backlog = if is_near || state.remote == 0 { backlog } else { 0 };
        if let Some(growing) = state.surge.observe(now, nanos(queued), local_backlog)
            && (growing.is_steady || is_near)
            && (1..growing.wait).contains(&self.target)
            && growing.queue_len + state.backlog_len() >= QUEUE_MIN
            && matches!(state.phase, Phase::Open | Phase::Standing { .. })
        {
            state.phase = Phase::Shedding { since: now, admitted: 0, rejected: 0 };
        }
        state.window.offered += 1;
        state.window.waited = state.window.waited.saturating_add(wait);
        wait
    }

    /// Returns whether to reject a request with this `wait`. `is_exempt` is called only if it would be rejected.
    pub(super) fn sheds(&mut self, lane: Lane, wait: u64, priority: CommandPri, is_exempt: impl Fn() -> bool) -> bool {
        let state = &mut self.lanes[lane as usize];
        let Phase::Shedding { admitted, rejected, .. } = &mut state.phase else { return false };
        // The rest of the target is left for the request's own work, its response and the error of the estimate.
        let parts = match priority {
            CommandPri::Low => 1,
            CommandPri::Normal => 2,
            CommandPri::High => 3,
        };
        // Writes finish in batches, so the slowest wait nearly three times the mean. With distant replicas, so
        // short a queue would leave the core idle.
        let part = self.target / if lane == Lane::Write && state.is_local { 6 } else { 4 };
        let sheds = wait > part * parts && !is_exempt();
        *(if sheds { rejected } else { admitted }) += 1;
        state.window.rejected += u64::from(sheds);
        sheds
    }

    /// Returns for how long a rejection is held back.
    pub(super) fn hold_ms(&self, lane: Lane) -> u32 {
        self.lanes[lane as usize].hold.millis()
    }

    /// Records requests that were admitted and did not finish at once.
    pub(super) fn start(&mut self, lane: Lane, requests: u64) {
        self.lanes[lane as usize].in_flight += requests;
    }

    /// Records the end of requests that were passed to [`Controller::start`].
    pub(super) fn finish(&mut self, lane: Lane, requests: u64) {
        let state = &mut self.lanes[lane as usize];
        state.in_flight -= requests;
        state.surge.finish();
        state.window.finished += requests;
    }

    /// Records how long `requests` writes waited for their quorum after the local log had them.
    pub(super) fn record_replication(&mut self, requests: u64, duration: Duration) {
        let window = &mut self.lanes[Lane::Write as usize].window;
        window.replicated += requests;
        window.replication = window.replication.saturating_add(nanos(duration).saturating_mul(requests));
    }

    /// Returns the mean wait of the previous window.
    pub(super) fn mean_wait(&self, lane: Lane) -> u64 {
        self.lanes[lane as usize].wait
    }

    pub(super) fn is_shedding(&self, lane: Lane) -> bool {
        matches!(self.lanes[lane as usize].phase, Phase::Shedding { .. })
    }

    /// Returns 1 without a lasting wait, 10 for each multiple of the target that it has reached, and
    /// [`SHEDDING_SCORE`] under overload.
    pub(super) fn slow_score(&self) -> u8 {
        let score = |state: &LaneState| match state.phase {
            Phase::Shedding { .. } | Phase::Suspended { .. } => SHEDDING_SCORE,
            _ if state.slow_windows < STANDING_WINDOWS => 1,
            _ => (state.wait.saturating_mul(10) / self.target.max(1)).min(u64::from(SHEDDING_SCORE) - 1) as u8,
        };
        self.lanes.iter().map(score).max().unwrap_or(1)
    }
}

impl LaneState {
    /// Returns the number of requests in flight that are a queue.
    fn backlog_len(&self) -> u64 {
        if self.saturated_windows > 0 { self.in_flight.saturating_sub(CONCURRENCY) } else { 0 }
    }

    /// Returns how long a new request would wait for those in flight.
    fn backlog(&self) -> u64 {
        match self.backlog_len() {
            0 => 0,
            len => {
                let duration = len.saturating_mul(1_000_000_000) / self.finished_per_second.max(1);
                duration.saturating_sub(self.remote).min(BACKLOG_NANOS_MAX)
            }
        }
    }

    fn measure(&mut self, elapsed: u64, target: u64, is_saturated: bool) {
        let window = std::mem::take(&mut self.window);
        self.hold.close_window(window.offered - window.rejected, window.rejected);
        let rate = window.finished.saturating_mul(1_000_000_000) / elapsed;
        self.finished_per_second = self.finished_per_second.midpoint(rate);
        if let Some(replication) = window.replication.checked_div(window.replicated) {
            // The measured time includes the apply, which is local work.
            self.remote = replication.saturating_sub(target / 4);
            self.is_local = replication < target / 5;
            self.local_windows = if self.is_local { LOCAL_WINDOWS } else { self.local_windows.saturating_sub(1) };
        }
        self.saturated_windows =
            if is_saturated { SATURATED_WINDOWS } else { self.saturated_windows.saturating_sub(1) };
        self.wait = window.waited.checked_div(window.offered).unwrap_or(0);
        self.slow_windows = if target > 0 && self.wait > target { self.slow_windows.saturating_add(1) } else { 0 };
    }

    /// `queue_len` is the mean number of the core's requests that had not started.
    fn next_phase(&self, now: Instant, queue_len: u64) -> Phase {
        let shedding = Phase::Shedding { since: now, admitted: 0, rejected: 0 };
        let first = Phase::Standing { windows: 1, peak: self.wait, latest: self.wait };
        match self.phase {
            Phase::Shedding { since, .. } if now.since(since) < INTERVAL => self.phase,
            Phase::Shedding { rejected: ..QUEUE_MIN, .. } => Phase::Open,
            Phase::Shedding { admitted, rejected, .. } if admitted < rejected / 100 => {
                Phase::Suspended { until: now + SUSPENSION }
            }
            Phase::Shedding { .. } => shedding,
            Phase::Suspended { until } if now < until => self.phase,
            _ if self.slow_windows == 0 || queue_len + self.backlog_len() < QUEUE_MIN => Phase::Open,
            Phase::Standing { windows, peak, latest } => {
                let is_due = windows + 1 >= STANDING_WINDOWS;
                // A falling wait is the backlog of a stall or a burst, which drains by itself.
                if is_due && self.wait < peak - peak / 10 {
                    first
                } else if is_due && self.wait >= latest {
                    shedding
                } else {
                    Phase::Standing { windows: windows + 1, peak: peak.max(self.wait), latest: self.wait }
                }
            }
            Phase::Open | Phase::Suspended { .. } => first,
        }
    }
}
