//! The pool's job queues, and each lane's ready list of non-empty queues.
//!
//! A *lane* is a kind of blocking work, with one queue per core. The *long* lanes are those of scans and background
//! work. Their jobs may run for a long time, so the number of workers in them is limited.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use crossbeam_queue::ArrayQueue;

use super::lane::{Lane, StrideScheduler, long_limits};
use crate::types::Class;

/// The number of jobs that one core may queue in one lane. Further callers wait.
const QUEUE_MAX: usize = 1024;

/// Runs the work and stores its result. Returns the waker of the waiting task.
pub(super) type Job = Box<dyn FnOnce() -> Option<Waker> + Send>;

/// The jobs of one core in one lane.
pub(super) struct Queue {
    pub(super) sender: flume::Sender<Job>,
    pub(super) receiver: flume::Receiver<Job>,
    /// Whether the core is on its lane's ready list, or a worker has just popped it.
    is_ready: AtomicBool,
    /// Scans that run after the jobs of the channel. Each has a waiting caller, which bounds their number.
    ranked: Mutex<BTreeMap<Rank, Job>>,
}

/// A job's rank, and a sequence number that orders equal ranks.
pub(super) type Rank = (u64, u64);

impl Queue {
    pub(super) fn ranked(&self) -> MutexGuard<'_, BTreeMap<Rank, Job>> {
        self.ranked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct LaneQueues {
    cores: Vec<Queue>,
    /// Cores that have jobs, in the order in which they are served.
    ready: ArrayQueue<usize>,
    /// Workers in this lane; only counted for long lanes.
    running: AtomicUsize,
}

pub(super) struct Queues {
    lanes: [LaneQueues; Lane::COUNT],
    /// The number of workers in long lanes.
    long_running: AtomicUsize,
    /// The maximum number of workers in one long lane.
    long_lane_max: usize,
    /// The maximum number of workers in all long lanes together.
    long_max: usize,
}

/// A worker's claim on a queue. The worker calls [`Queues::release`] when it is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) lane: Lane,
    pub(super) core: usize,
}

impl Queues {
    pub(super) fn new(cores: usize, workers: usize) -> Queues {
        let queue = |_| {
            let (sender, receiver) = flume::bounded(QUEUE_MAX);
            Queue { sender, receiver, is_ready: AtomicBool::new(false), ranked: Mutex::default() }
        };
        let lane = |_| LaneQueues {
            cores: (0..cores).map(queue).collect(),
            ready: ArrayQueue::new(cores),
            running: AtomicUsize::new(0),
        };
        let (long_lane_max, long_max) = long_limits(workers);
        Queues { lanes: Lane::ALL.map(lane), long_running: AtomicUsize::new(0), long_lane_max, long_max }
    }

    pub(super) fn queue(&self, lane: Lane, core: usize) -> &Queue {
        &self.lanes[lane.index()].cores[core]
    }

    /// Adds a non-empty queue to its lane's ready list, unless it is already on it. Returns whether the queue has jobs.
    pub(super) fn mark_ready(&self, lane: Lane, core: usize) -> bool {
        let queue = self.queue(lane, core);
        let has_jobs = !queue.receiver.is_empty() || (lane == Lane::Class(Class::Scan) && !queue.ranked().is_empty());
        if has_jobs && !queue.is_ready.swap(true, Ordering::SeqCst) {
            self.lanes[lane.index()].ready.push(core).expect("each core is on the ready list at most once");
        }
        has_jobs
    }

    /// Pops the next ready queue that the lane limits allow.
    pub(super) fn claim(&self, strides: &mut StrideScheduler) -> Option<Claim> {
        let claim = strides.order().into_iter().find_map(|lane| self.claim_in(lane))?;
        strides.charge(claim.lane);
        Some(claim)
    }

    fn claim_in(&self, lane: Lane) -> Option<Claim> {
        let queues = &self.lanes[lane.index()];
        while !queues.ready.is_empty() && self.reserve(lane) {
            if let Some(core) = queues.ready.pop() {
                queues.cores[core].is_ready.store(false, Ordering::SeqCst);
                fence(Ordering::SeqCst);
                return Some(Claim { lane, core });
            }
            self.release(lane);
        }
        None
    }

    /// Returns whether [`Queues::claim`] would succeed.
    pub(super) fn has_claimable(&self) -> bool {
        Lane::ALL.into_iter().any(|lane| {
            let queues = &self.lanes[lane.index()];
            let is_within_limits = || {
                queues.running.load(Ordering::SeqCst) < self.long_lane_max
                    && self.long_running.load(Ordering::SeqCst) < self.long_max
            };
            !queues.ready.is_empty() && (!lane.is_long() || is_within_limits())
        })
    }

    /// Counts a worker against the limits of a long lane. Returns false if a limit is reached.
    fn reserve(&self, lane: Lane) -> bool {
        if !lane.is_long() {
            return true;
        }
        let take = |count: &AtomicUsize, max| {
            count.try_update(Ordering::SeqCst, Ordering::SeqCst, |count| (count < max).then_some(count + 1)).is_ok()
        };
        let running = &self.lanes[lane.index()].running;
        if !take(running, self.long_lane_max) {
            return false;
        }
        let is_reserved = take(&self.long_running, self.long_max);
        if !is_reserved {
            running.fetch_sub(1, Ordering::SeqCst);
        }
        is_reserved
    }

    pub(super) fn release(&self, lane: Lane) {
        if lane.is_long() {
            self.long_running.fetch_sub(1, Ordering::SeqCst);
            self.lanes[lane.index()].running.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Takes one job from a claimed queue, and marks the queue ready again if it has more.
    pub(super) fn take_one(&self, Claim { lane, core }: Claim) -> Option<Job> {
        let queue = self.queue(lane, core);
        let job = queue.receiver.try_recv().ok().or_else(|| Some(queue.ranked().pop_first()?.1));
        self.mark_ready(lane, core);
        job
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKERS: usize = 4;

    /// The queues and one worker's scheduler.
    struct Fixture(Queues, StrideScheduler);

    impl Fixture {
        fn new(cores: usize) -> Fixture {
            Fixture(Queues::new(cores, WORKERS), StrideScheduler::default())
        }

        fn submit(&self, class: Class, core: usize, jobs: usize) {
            for _ in 0..jobs {
                assert!(self.0.queue(Lane::Class(class), core).sender.try_send(Box::new(|| None)).is_ok());
                self.0.mark_ready(Lane::Class(class), core);
            }
        }

        fn start_job(&mut self) -> Option<Claim> {
            let claim = self.0.claim(&mut self.1)?;
            assert!(self.0.take_one(claim).is_some());
            Some(claim)
        }

        fn serve(&mut self, jobs: usize) -> Vec<Claim> {
            let mut serve_one = |_| self.start_job().inspect(|claim| self.0.release(claim.lane)).expect("more work");
            (0..jobs).map(&mut serve_one).collect()
        }
    }

    fn count(claims: &[Claim], class: Class) -> usize {
        claims.iter().filter(|claim| claim.lane == Lane::Class(class)).count()
    }

    #[test]
    fn long_jobs_never_occupy_all_workers() {
        let mut pool = Fixture::new(1);
        pool.submit(Class::Scan, 0, 10);
        pool.submit(Class::Background, 0, 10);
        let taken: Vec<Claim> = std::iter::from_fn(|| pool.start_job()).collect();
        assert_eq!(taken.len(), WORKERS - 1);
        assert!(count(&taken, Class::Scan) <= WORKERS / 2 && count(&taken, Class::Background) <= WORKERS / 2);
        assert!(!pool.0.has_claimable());
        pool.submit(Class::Foreground, 0, 1);
        assert_eq!(count(&pool.serve(1), Class::Foreground), 1);
    }

    #[test]
    fn classes_are_served_by_their_shares() {
        let mut pool = Fixture::new(1);
        pool.submit(Class::Foreground, 0, 200);
        pool.submit(Class::Scan, 0, 200);
        let served = pool.serve(120);
        assert_eq!((count(&served, Class::Foreground), count(&served, Class::Scan)), (100, 20));
    }

    #[test]
    fn a_class_that_was_idle_does_not_catch_up() {
        let mut pool = Fixture::new(1);
        pool.submit(Class::Background, 0, 110);
        pool.serve(100);
        pool.submit(Class::Foreground, 0, 100);
        assert_eq!(count(&pool.serve(23), Class::Background), 2);
    }

    #[test]
    fn cores_of_a_class_are_served_round_robin() {
        let mut pool = Fixture::new(3);
        for (core, jobs) in [(0, 3), (1, 1), (2, 1)] {
            pool.submit(Class::Raft, core, jobs);
        }
        assert_eq!(pool.serve(5).iter().map(|claim| claim.core).collect::<Vec<_>>(), [0, 1, 2, 0, 0]);
        assert_eq!(pool.start_job(), None);
    }
}
