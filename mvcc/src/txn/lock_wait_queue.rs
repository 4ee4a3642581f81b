//! Wait queues of pessimistic lock requests: one per key, ordered by `start_ts`.
//!
//! A release wakes the oldest transaction's request first. That request reports a write conflict, so that its client
//! retries, or takes the lock itself if it allows conflicts. The other waiters wake after a delay, unless the key is
//! locked again by then. The delay gives the first client time to retry. A request that takes the lock itself keeps
//! its turn until that attempt ends.
//!
//! A key with shared locks is released with the last of them. Shared locks are *shrink-only* once an exclusive request
//! has met them: no further transaction may join. If a key gets shared locks that are not shrink-only, all its waiters
//! retry: shared requests join, and an exclusive one makes the locks shrink-only.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;

use super::{KeyLocks, Released, TimeStamp};

/// The delay between waking the first waiter and the others (`wake-up-delay-duration`).
pub const WAKE_UP_DELAY: Duration = Duration::from_millis(20);
/// The delay before waiters learn of a new holder. It coalesces the updates for a hot key.
const HOLDER_DELAY: Duration = Duration::from_millis(10);

/// Identifies a waiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WaiterId(pub u64);

/// A request that waits for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// Its transaction.
    pub start_ts: TimeStamp,
    /// The transactions that it waits for, in ascending order.
    pub holders: Vec<TimeStamp>,
    /// Whether it takes the lock even after a newer commit (force-lock mode).
    pub allows_conflict: bool,
    /// When the wait times out.
    pub deadline: Instant,
}

/// A notification for a waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum WakeUp {
    /// Transaction `start_ts` released the lock, and the client must retry. `commit_ts` is 0 if it did not commit.
    Released { start_ts: TimeStamp, commit_ts: TimeStamp },
    /// The request must run again and try to take the lock.
    Retry,
    /// The request keeps waiting, but for these transactions.
    HeldBy(Vec<TimeStamp>),
    /// The wait has timed out. Holds the last change of the holders, if any.
    TimedOut(Option<Box<HolderChange>>),
}

/// A change of a key's lock holders while requests wait for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderChange {
    /// The new locks.
    pub locks: KeyLocks,
    /// The time of the change.
    pub at: Instant,
}

/// The maximum number of waiters is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many requests wait for locks")]
pub struct QueueFull;

/// A key's queue.
#[derive(Debug, Default)]
struct Queue {
    holders: Vec<TimeStamp>,
    /// The locks are shared and not shrink-only.
    is_joinable: bool,
    /// The last change of the holders since the queue was created.
    holder_change: Option<Box<HolderChange>>,
    /// Ordered by `start_ts`, then by arrival.
    waiters: BTreeMap<(TimeStamp, WaiterId), Waiter>,
    /// When to wake the remaining waiters, and the `start_ts` and `commit_ts` of the last release.
    delayed_wake: Option<(Instant, TimeStamp, TimeStamp)>,
    /// The woken waiter that is trying to take the lock. The delayed wake-up must not let another overtake it.
    turn: Option<WaiterId>,
    /// When to notify the waiters of new holders.
    notify_at: Option<Instant>,
}

/// All queues of one core.
#[derive(Debug)]
pub struct LockWaitQueues {
    queues: BTreeMap<Bytes, Queue>,
    /// The key and `start_ts` of each waiter.
    index: BTreeMap<WaiterId, (Bytes, TimeStamp)>,
    next_id: u64,
    capacity: usize,
}

impl LockWaitQueues {
    /// Creates empty queues for at most `capacity` waiters in total.
    pub fn new(capacity: usize) -> LockWaitQueues {
        LockWaitQueues { queues: BTreeMap::new(), index: BTreeMap::new(), next_id: 0, capacity }
    }

    /// Adds a waiter to the queue of an encoded key.
    pub fn wait(&mut self, key: &Bytes, waiter: Waiter) -> Result<WaiterId, QueueFull> {
        if self.index.len() >= self.capacity {
            return Err(QueueFull);
        }
        let id = WaiterId(self.next_id);
        self.next_id += 1;
        self.index.insert(id, (key.clone(), waiter.start_ts));
        let new_queue = || Queue { holders: waiter.holders.clone(), ..Queue::default() };
        self.queues.entry(key.clone()).or_insert_with(new_queue).waiters.insert((waiter.start_ts, id), waiter);
        Ok(id)
    }

    /// Handles a released lock. Returns the waiter to wake now; [`poll`](Self::poll) wakes the others later.
    pub fn on_release(&mut self, now: Instant, released: &Released) -> Option<(WaiterId, WakeUp)> {
        let queue = self.queues.get_mut(&released.key)?;
        let ((_, id), waiter) = queue.waiters.pop_first()?;
        queue.delayed_wake = Some((now + WAKE_UP_DELAY, released.start_ts, released.commit_ts));
        queue.turn = waiter.allows_conflict.then_some(id);
        self.remove_from_index(id, &released.key);
        let Released { start_ts, commit_ts, .. } = *released;
        let wake_up = if waiter.allows_conflict { WakeUp::Retry } else { WakeUp::Released { start_ts, commit_ts } };
        Some((id, wake_up))
    }

    /// Handles a written lock, given in its stored form, and cancels the delayed wake-up. Returns true if the waiters
    /// need a notification, which changes [`next_wake`](Self::next_wake).
    pub fn on_lock(&mut self, now: Instant, key: &Bytes, stored: &Bytes) -> bool {
        let Some(queue) = self.queues.get_mut(key) else { return false };
        queue.delayed_wake = None;
        let Ok(locks) = KeyLocks::decode(stored) else { return false };
        let holders = locks.holders();
        queue.is_joinable = matches!(&locks, KeyLocks::Shared(shared) if !shared.is_shrink_only);
        // If the holders are unchanged, the write only updated a lock, such as its TTL or `min_commit_ts`.
        if holders != queue.holders || queue.is_joinable {
            queue.holders = holders;
            queue.holder_change = Some(Box::new(HolderChange { locks, at: now }));
            queue.notify_at.get_or_insert(now + HOLDER_DELAY);
            return true;
        }
        false
    }

    /// Returns the notification for a waiter that times out before [`poll`](Self::poll) reports it.
    pub fn timed_out(&self, id: WaiterId) -> WakeUp {
        let queue = self.index.get(&id).and_then(|(key, _)| self.queues.get(key));
        WakeUp::TimedOut(queue.and_then(|queue| queue.holder_change.clone()))
    }

    /// Records that a woken waiter no longer tries to take the lock.
    pub fn end_turn(&mut self, key: &Bytes, id: WaiterId) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.turn.take_if(|turn| *turn == id);
        }
    }

    /// Removes a waiter whose client or region is gone.
    pub fn cancel(&mut self, id: WaiterId) -> Option<Waiter> {
        let (key, start_ts) = self.index.get(&id).cloned()?;
        let waiter = self.queues.get_mut(&key)?.waiters.remove(&(start_ts, id));
        self.remove_from_index(id, &key);
        waiter
    }

    /// Returns the notifications that are due: delayed wake-ups, timeouts and holder changes.
    ///
    /// Cost: visits every queue.
    pub fn poll(&mut self, now: Instant) -> Vec<(WaiterId, WakeUp)> {
        let mut out = Vec::new();
        for queue in self.queues.values_mut() {
            if let Some((_, start_ts, commit_ts)) = queue.delayed_wake.filter(|(at, ..)| *at <= now) {
                // Stop at the first waiter that takes the lock itself. The later ones wait for it.
                while queue.turn.is_none()
                    && let Some(((_, id), waiter)) = queue.waiters.pop_first()
                {
                    if waiter.allows_conflict {
                        queue.turn = Some(id);
                        out.push((id, WakeUp::Retry));
                    } else {
                        out.push((id, WakeUp::Released { start_ts, commit_ts }));
                    }
                }
                // That waiter may finish without taking the lock, so schedule another wake-up.
                queue.delayed_wake = Some((now + WAKE_UP_DELAY, start_ts, commit_ts));
            }
            let timed_out: Vec<_> =
                queue.waiters.iter().filter(|(_, waiter)| waiter.deadline <= now).map(|(at, _)| *at).collect();
            for at in timed_out {
                queue.waiters.remove(&at);
                out.push((at.1, WakeUp::TimedOut(queue.holder_change.clone())));
            }
            if queue.notify_at.take_if(|at| *at <= now).is_some() {
                // Retry if the locks are joinable, or if a duplicate of the request has taken the lock.
                let retrying = queue
                    .waiters
                    .extract_if(.., |(start_ts, _), _| queue.is_joinable || queue.holders.contains(start_ts));
                out.extend(retrying.map(|((_, id), _)| (id, WakeUp::Retry)));
                for ((_, id), waiter) in &mut queue.waiters {
                    if waiter.holders != queue.holders {
                        waiter.holders.clone_from(&queue.holders);
                        out.push((*id, WakeUp::HeldBy(queue.holders.clone())));
                    }
                }
            }
        }
        self.queues.retain(|_, queue| !queue.waiters.is_empty());
        for (id, _) in out.iter().filter(|(_, wake_up)| !matches!(wake_up, WakeUp::HeldBy(_))) {
            self.index.remove(id);
        }
        out
    }

    /// Returns the time of the next delayed wake-up or holder notification. Ignores timeouts.
    ///
    /// Cost: visits every queue.
    pub fn next_wake(&self) -> Option<Instant> {
        let next_wake_of =
            |queue: &Queue| queue.delayed_wake.map(|(at, ..)| at).into_iter().chain(queue.notify_at).min();
        self.queues.values().filter_map(next_wake_of).min()
    }

    /// Returns the number of waiters.
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// Returns whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    fn remove_from_index(&mut self, id: WaiterId, key: &Bytes) {
        self.index.remove(&id);
        if self.queues.get(key).is_some_and(|queue| queue.waiters.is_empty()) {
            self.queues.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::{Lock, LockKind, SharedLocks};

    const MILLI: u64 = 1_000_000;

    impl LockWaitQueues {
        /// Returns the next time at which `poll` has a notification.
        fn next_due(&self) -> Option<Instant> {
            let deadlines = self.queues.values().flat_map(|queue| queue.waiters.values().map(|waiter| waiter.deadline));
            deadlines.chain(self.next_wake()).min()
        }
    }

    fn waiter(start_ts: u64) -> Waiter {
        Waiter {
            start_ts: TimeStamp(start_ts),
            holders: vec![TimeStamp(1)],
            allows_conflict: false,
            deadline: Instant(1000 * MILLI),
        }
    }

    fn released(commit_ts: u64) -> Released {
        Released { key: "k".into(), start_ts: TimeStamp(1), commit_ts: TimeStamp(commit_ts) }
    }

    fn lock(start_ts: u64) -> Bytes {
        Lock::new(LockKind::Pessimistic, "k".into(), TimeStamp(start_ts), 3000).encode()
    }

    fn released_wake_up(commit_ts: u64) -> WakeUp {
        WakeUp::Released { start_ts: TimeStamp(1), commit_ts: TimeStamp(commit_ts) }
    }

    #[test]
    fn oldest_waiter_wakes_first_and_others_after_delay() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        let [c, a, b] = [30, 10, 20].map(|ts| queues.wait(&key, waiter(ts)).expect("below capacity"));
        assert_eq!(queues.on_release(Instant(0), &released(5)), Some((a, released_wake_up(5))));
        assert_eq!(queues.poll(Instant(19 * MILLI)), []);
        assert_eq!(queues.next_due(), Some(Instant(20 * MILLI)));
        assert_eq!(queues.poll(Instant(20 * MILLI)), [(b, released_wake_up(5)), (c, released_wake_up(5))]);
        assert!(queues.is_empty() && queues.next_due().is_none());
    }

    #[test]
    fn relock_cancels_delayed_wake_up() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        queues.wait(&key, waiter(10)).expect("below capacity");
        let second = queues.wait(&key, waiter(20)).expect("below capacity");
        queues.on_release(Instant(0), &released(5)).expect("the first waiter");
        queues.on_lock(Instant(0), &key, &lock(10));
        assert_eq!(queues.poll(Instant(100 * MILLI)), [(second, WakeUp::HeldBy(vec![TimeStamp(10)]))]);
        assert_eq!(queues.on_release(Instant(200 * MILLI), &released(7)), Some((second, released_wake_up(7))));
    }

    #[test]
    fn wake_up_stops_at_force_lock_waiter() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        let force = |ts| Waiter { allows_conflict: true, ..waiter(ts) };
        let first = queues.wait(&key, force(10)).expect("below capacity");
        queues.wait(&key, waiter(15)).expect("below capacity");
        let third = queues.wait(&key, force(20)).expect("below capacity");
        queues.wait(&key, waiter(30)).expect("below capacity");
        assert_eq!(queues.on_release(Instant(0), &released(0)), Some((first, WakeUp::Retry)));
        queues.end_turn(&key, first);
        let woken = queues.poll(Instant(20 * MILLI));
        assert_eq!(woken.last(), Some(&(third, WakeUp::Retry)));
        assert_eq!((woken.len(), queues.len()), (2, 1));
    }

    #[test]
    fn wake_up_continues_only_once_the_woken_waiter_has_taken_no_lock() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        let force = |ts| Waiter { allows_conflict: true, ..waiter(ts) };
        let [first, second, third] = [10, 20, 30].map(|ts| queues.wait(&key, force(ts)).expect("below capacity"));
        assert_eq!(queues.on_release(Instant(0), &released(0)), Some((first, WakeUp::Retry)));
        assert_eq!(queues.poll(Instant(20 * MILLI)), [], "the first waiter is slow");
        queues.end_turn(&key, first);
        assert_eq!(queues.poll(Instant(40 * MILLI)), [(second, WakeUp::Retry)]);
        queues.end_turn(&key, first);
        assert_eq!(queues.poll(Instant(60 * MILLI)), [], "the second waiter is slow");
        queues.end_turn(&key, second);
        assert_eq!(queues.next_wake(), Some(Instant(80 * MILLI)));
        assert_eq!(queues.poll(Instant(80 * MILLI)), [(third, WakeUp::Retry)]);
        assert_eq!(queues.next_wake(), None);
    }

    #[test]
    fn waiter_retries_when_own_transaction_takes_lock() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        let [first, second] = [10, 10].map(|ts| queues.wait(&key, waiter(ts)).expect("below capacity"));
        assert_eq!(queues.on_release(Instant(0), &released(0)), Some((first, released_wake_up(0))));
        assert!(queues.on_lock(Instant(MILLI), &key, &lock(10)));
        assert_eq!(queues.poll(Instant(11 * MILLI)), [(second, WakeUp::Retry)]);
        assert!(queues.is_empty());
    }

    #[test]
    fn waiters_are_notified_of_new_holder_once() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        let [first, second] = [10, 20].map(|ts| queues.wait(&key, waiter(ts)).expect("below capacity"));
        assert_eq!(queues.on_release(Instant(0), &released(0)), Some((first, released_wake_up(0))));
        queues.on_lock(Instant(MILLI), &key, &lock(10));
        assert_eq!(queues.next_wake(), Some(Instant(11 * MILLI)));
        assert_eq!(queues.poll(Instant(11 * MILLI)), [(second, WakeUp::HeldBy(vec![TimeStamp(10)]))]);
        assert_eq!((queues.next_wake(), queues.len()), (None, 1));
    }

    #[test]
    fn waiter_times_out() {
        let mut queues = LockWaitQueues::new(10);
        let id = queues.wait(&"k".into(), waiter(10)).expect("below capacity");
        let later = Waiter { deadline: Instant(2000 * MILLI), ..waiter(11) };
        queues.wait(&"k".into(), later).expect("below capacity");
        assert_eq!(queues.next_due(), Some(Instant(1000 * MILLI)));
        assert_eq!(queues.poll(Instant(1000 * MILLI)), [(id, WakeUp::TimedOut(None))]);
        assert_eq!((queues.len(), queues.next_due()), (1, Some(Instant(2000 * MILLI))));
    }

    #[test]
    fn timeout_reports_last_holder_change() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        let id = queues.wait(&key, waiter(10)).expect("below capacity");
        queues.on_lock(Instant(5), &key, &lock(1));
        assert_eq!(queues.timed_out(id), WakeUp::TimedOut(None), "the holder only updated its lock");
        queues.on_lock(Instant(7), &key, &lock(8));
        queues.on_lock(Instant(9), &key, &lock(8));
        let WakeUp::TimedOut(Some(change)) = queues.timed_out(id) else { panic!("expected a holder change") };
        assert_eq!((change.locks.holders(), change.at), (vec![TimeStamp(8)], Instant(7)));
        assert_eq!(queues.poll(Instant(1000 * MILLI)), [(id, WakeUp::TimedOut(Some(change)))]);
    }

    fn shared(holders: &[u64], is_shrink_only: bool) -> Bytes {
        let mut shared = SharedLocks::default();
        shared.is_shrink_only = is_shrink_only;
        holders.iter().for_each(|ts| shared.put(Lock::new(LockKind::Pessimistic, "p".into(), TimeStamp(*ts), 3000)));
        shared.encode()
    }

    #[test]
    fn waiters_follow_shrinking_shared_locks_and_retry_at_joinable_ones() {
        let mut queues = LockWaitQueues::new(10);
        let key = Bytes::from("k");
        let holders = vec![TimeStamp(1), TimeStamp(2)];
        let [first, second] = [10, 20]
            .map(|ts| queues.wait(&key, Waiter { holders: holders.clone(), ..waiter(ts) }).expect("below capacity"));
        assert!(!queues.on_lock(Instant(0), &key, &shared(&[1, 2], true)));
        assert!(queues.on_lock(Instant(0), &key, &shared(&[1], true)));
        assert_eq!(
            queues.poll(Instant(10 * MILLI)),
            [first, second].map(|id| (id, WakeUp::HeldBy(vec![TimeStamp(1)])))
        );
        assert_eq!(queues.on_release(Instant(20 * MILLI), &released(0)), Some((first, released_wake_up(0))));
        assert!(queues.on_lock(Instant(21 * MILLI), &key, &shared(&[10], false)));
        assert_eq!(queues.poll(Instant(31 * MILLI)), [(second, WakeUp::Retry)]);
    }

    #[test]
    fn cancelled_waiter_is_not_woken() {
        let mut queues = LockWaitQueues::new(10);
        let first = queues.wait(&"k".into(), waiter(10)).expect("below capacity");
        let second = queues.wait(&"k".into(), waiter(20)).expect("below capacity");
        assert_eq!(queues.cancel(first).map(|waiter| waiter.start_ts), Some(TimeStamp(10)));
        assert_eq!(queues.cancel(first), None);
        assert_eq!(queues.on_release(Instant(0), &released(0)).map(|(id, _)| id), Some(second));
        assert_eq!(queues.on_release(Instant(0), &released(0)), None);
        assert!(queues.is_empty());
    }

    #[test]
    fn number_of_waiters_is_bounded() {
        let mut queues = LockWaitQueues::new(2);
        let ids = [1, 2].map(|ts| queues.wait(&"k".into(), waiter(ts)).expect("below capacity"));
        assert_eq!(queues.wait(&"l".into(), waiter(3)), Err(QueueFull));
        queues.cancel(ids[0]);
        assert!(queues.wait(&"l".into(), waiter(3)).is_ok());
    }
}
