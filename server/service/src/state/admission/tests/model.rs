//! The controller against a model of a core: one FIFO queue, and a Raft loop that writes in batches.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use base::{Instant, Prng};
use proto::kvrpcpb::CommandPri;

use crate::state::admission::controller::{Controller, SHEDDING_SCORE};
use crate::state::admission::lane::Lane;

const MICRO: u64 = 1_000;
const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
const TARGET: u64 = 50 * MILLI;
/// Latency and goodput are measured from `WARM_UP` until `END`.
const WARM_UP: u64 = 3 * SECOND;
const END: u64 = 13 * SECOND;
/// How long a client of a closed loop sleeps after a rejection.
const BACKOFF: u64 = 1500 * MILLI;

/// Times are in nanoseconds.
#[derive(Clone, Copy, Debug)]
struct Load {
    lane: Lane,
    target: u64,
    /// The core's time for serving a request, and for rejecting one.
    serve: u64,
    reject: u64,
    /// The rate of an open loop in percent of the capacity, until `calm_from` and afterwards.
    percent: (u64, u64),
    calm_from: u64,
    /// The number of clients in a closed loop.
    clients: usize,
    /// The length of a stall of the core that starts at one second.
    pause: u64,
    /// The round trip of a write to its replicas.
    round_trip: u64,
    /// Priorities are drawn from these.
    priorities: &'static [CommandPri],
}

const IDLE: Load = Load {
    lane: Lane::Read,
    target: TARGET,
    serve: 100 * MICRO,
    reject: 2 * MICRO,
    percent: (0, 0),
    calm_from: END,
    clients: 0,
    pause: 0,
    round_trip: 0,
    priorities: &[CommandPri::Normal],
};
const OVERLOAD: Load = Load { percent: (200, 200), ..IDLE };

struct Model {
    load: Load,
    prng: Prng,
    controller: Controller,
    now: u64,
    /// The send times of the requests that the core has not looked at.
    queue: BinaryHeap<Reverse<u64>>,
    next_open: u64,
    /// The send times of admitted writes, before their turn and after it with the time of their response.
    inbox: Vec<u64>,
    replicating: VecDeque<(u64, u64)>,
    latencies: Vec<u64>,
    /// By priority.
    rejected: [u64; 3],
    first_rejection: u64,
    last_rejection: u64,
}

impl Model {
    fn run(load: Load) -> Model {
        let mut model = Model {
            load,
            prng: Prng::new(7),
            controller: Controller::new(Instant(0)),
            now: 0,
            queue: vec![Reverse(0); load.clients].into(),
            next_open: if load.percent.0 == 0 { u64::MAX } else { 0 },
            inbox: Vec::new(),
            replicating: VecDeque::new(),
            latencies: Vec::new(),
            rejected: [0; 3],
            first_rejection: u64::MAX,
            last_rejection: 0,
        };
        while model.now < END {
            if model.now >= SECOND {
                model.now += std::mem::take(&mut model.load.pause);
            }
            model.turn();
        }
        model
    }

    /// Starts the requests that have arrived, and then writes the admitted ones.
    fn turn(&mut self) {
        let (load, started) = (self.load, self.now);
        while self.next_open <= started {
            self.queue.push(Reverse(self.next_open));
            let percent = if started < load.calm_from { load.percent.0 } else { load.percent.1 };
            self.next_open += self.prng.below(2 * load.serve * 100 / percent);
        }
        while self.now < started + MILLI / 2 && self.queue.peek().is_some_and(|sent| sent.0 <= started) {
            let Reverse(sent) = self.queue.pop().expect("peeked");
            self.start(sent);
        }
        let turn = std::mem::take(&mut self.inbox);
        self.now += turn.len() as u64 * load.serve;
        self.replicating.extend(turn.into_iter().map(|sent| (sent, self.now + load.round_trip)));
        while let Some((sent, done)) = self.replicating.pop_front_if(|(_, done)| *done <= self.now) {
            self.controller.finish(load.lane, 1);
            self.controller.record_replication(1, Duration::from_nanos(load.round_trip + self.now - done));
            self.respond(sent);
        }
        self.now = self.now.max(started + MICRO * 20);
    }

    fn start(&mut self, sent: u64) {
        let (load, now) = (self.load, Instant(self.now));
        if self.controller.due_window(now).is_some() {
            self.controller.close_window(now, Duration::from_nanos(load.target), |_| true);
        }
        let priority = *self.prng.pick(load.priorities).expect("a priority");
        let wait = self.controller.observe(Some(load.lane), now.since(Instant(sent)), now);
        if self.controller.sheds(load.lane, wait, priority, || false) {
            self.now += load.reject;
            self.rejected[priority as usize] += 1;
            self.first_rejection = self.first_rejection.min(self.now);
            self.last_rejection = self.now;
            self.queue.extend((load.clients > 0).then(|| Reverse(self.now + self.prng.range(BACKOFF / 2, BACKOFF))));
        } else if load.lane == Lane::Write {
            self.now += load.reject;
            self.controller.start(load.lane, 1);
            self.inbox.push(sent);
        } else {
            self.now += load.serve;
            self.respond(sent);
        }
    }

    fn respond(&mut self, sent: u64) {
        self.latencies.extend((self.now >= WARM_UP).then_some(self.now - sent));
        self.queue.extend((self.load.clients > 0).then_some(Reverse(self.now)));
    }

    fn p99(&mut self) -> u64 {
        self.latencies.sort_unstable();
        self.latencies[self.latencies.len() * 99 / 100]
    }

    /// Returns the goodput in percent of the capacity.
    fn goodput(&self) -> u64 {
        self.latencies.len() as u64 * self.load.serve * 100 / (END - WARM_UP)
    }
}

#[test]
fn overload_keeps_the_target_and_the_goodput() {
    for load in [
        OVERLOAD,
        Load { percent: (130, 130), ..OVERLOAD },
        Load { percent: (500, 500), reject: MICRO, ..OVERLOAD },
        Load { target: 10 * MILLI, ..OVERLOAD },
        Load { lane: Lane::Scan, serve: MILLI / 2, ..OVERLOAD },
        Load { lane: Lane::Write, ..OVERLOAD },
        Load { lane: Lane::Write, round_trip: 2 * MILLI, ..OVERLOAD },
        Load { lane: Lane::Write, round_trip: 8 * MILLI, ..OVERLOAD },
        Load { lane: Lane::Write, round_trip: 150 * MILLI, ..OVERLOAD },
    ] {
        let mut model = Model::run(load);
        let (p99, goodput) = (model.p99(), model.goodput());
        assert!(p99 <= load.target + load.round_trip && goodput >= 90, "p99 {p99}, goodput {goodput}: {load:?}");
        assert_eq!(model.controller.slow_score(), SHEDDING_SCORE, "{load:?}");
    }
}

/// At twice the capacity, the wait passes the target after 100 ms. The next whole sample shows that.
#[test]
fn shedding_starts_when_the_wait_passes_the_target() {
    for lane in Lane::ALL {
        let load = Load { lane, serve: 20 * MICRO, reject: MICRO, percent: (50, 200), calm_from: SECOND, ..IDLE };
        let first = Model::run(load).first_rejection;
        assert!((SECOND..SECOND + 140 * MILLI).contains(&first), "{first}: {load:?}");
    }
}

/// From one second on, 40 writes arrive per millisecond, and 900 finish together after every 45 ms.
#[test]
fn shedding_starts_early_although_writes_finish_in_large_batches() {
    let (mut controller, lane) = (Controller::new(Instant(0)), Lane::Write);
    let first = (0..3000).find(|ms| {
        let now = Instant(ms * MILLI);
        if controller.due_window(now).is_some() {
            controller.close_window(now, Duration::from_nanos(TARGET), |_| true);
        }
        let (arrivals, period, batch) = if *ms < 1000 { (18, 1, 18) } else { (40, 45, 900) };
        for _ in 0..arrivals {
            controller.observe(Some(lane), Duration::ZERO, now);
        }
        controller.start(lane, arrivals);
        if ms % period == 0 {
            controller.finish(lane, batch);
            controller.record_replication(batch, Duration::from_millis(period / 2));
        }
        controller.is_shedding(lane)
    });
    assert!(first.is_some_and(|ms| (1000..1150).contains(&ms)), "{first:?}");
}

#[test]
fn only_a_standing_or_growing_queue_causes_rejections() {
    for load in [
        Load { percent: (95, 95), ..IDLE },
        Load { percent: (70, 70), pause: 300 * MILLI, ..IDLE },
        Load { percent: (70, 70), pause: 2 * SECOND, ..IDLE },
        Load { percent: (300, 50), calm_from: 30 * MILLI, ..IDLE },
        Load { clients: 64, serve: 200 * MILLI, lane: Lane::Scan, ..IDLE },
        Load { clients: 512, serve: MILLI, ..IDLE },
        Load { clients: 512, pause: 5 * SECOND, ..IDLE },
        Load { clients: 512, serve: MILLI, lane: Lane::Write, ..IDLE },
        Load { percent: (80, 80), lane: Lane::Write, round_trip: 150 * MILLI, ..IDLE },
        Load { percent: (20, 90), calm_from: SECOND, lane: Lane::Write, round_trip: 150 * MILLI, ..IDLE },
        Load { target: 0, ..OVERLOAD },
    ] {
        assert_eq!(Model::run(load).rejected, [0; 3], "{load:?}");
    }
}

#[test]
fn shedding_ends_with_the_overload() {
    let model = Model::run(Load { percent: (200, 60), calm_from: 4 * SECOND, ..IDLE });
    assert!((WARM_UP..5 * SECOND).contains(&model.last_rejection), "{}", model.last_rejection);
    assert_eq!(model.controller.slow_score(), 1);
}

#[test]
fn clients_that_back_off_leave_the_core_busy() {
    let mut model = Model::run(Load { clients: 5000, ..IDLE });
    assert!(model.goodput() >= 90 && model.p99() <= TARGET, "{} {}", model.goodput(), model.p99());
}

#[test]
fn low_priority_is_shed_first_and_high_priority_last() {
    let priorities = &[CommandPri::Low, CommandPri::Normal, CommandPri::High];
    let [normal, low, high] = Model::run(Load { priorities, ..OVERLOAD }).rejected;
    assert!(low > normal * 3 / 2 && normal > high * 3, "{low} {normal} {high}");
}

#[test]
fn shedding_pauses_if_rejections_cost_as_much_as_service() {
    let model = Model::run(Load { reject: 80 * MICRO, ..OVERLOAD });
    assert!(model.goodput() >= 85, "{}", model.goodput());
}

#[test]
fn a_slow_closed_loop_raises_the_score_but_is_not_overload() {
    // Each request waits for 199 others, which takes just under four times the target.
    assert_eq!(Model::run(Load { clients: 200, serve: MILLI, ..IDLE }).controller.slow_score(), 39);
}
