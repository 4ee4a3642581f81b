//! Pessimistic requests that wait for a key: one queue a key, in the order of their transactions.
//!
//! When the key is released, the oldest transaction's request goes first: it is told of the conflict, so that its client
//! looks at the key anew, or, if it allows conflicts, it takes the lock itself. The others follow a moment later, unless
//! somebody has taken the lock by then: that moment is for the first one's client to come back.
//!
//! A key with shared locks is released with the last of them. If it gets shared locks that are not shrink-only, all requests
//! try again: shared ones join, and an exclusive one makes them shrink-only.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;

use super::{KeyLocks, Released, TimeStamp};

/// How long the others wait for the first one's client (`wake-up-delay-duration`).
pub const WAKE_UP_DELAY: Duration = Duration::from_millis(20);
/// When those who wait hear of another holder. Where a key changes hands a thousand times a second they need not hear of each.
const HOLDER_DELAY: Duration = Duration::from_millis(10);

/// Names a request that waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WaiterId(pub u64);

/// A request that waits for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// Its transaction.
    pub start_ts: TimeStamp,
    /// Whose locks it met, ascending.
    pub holders: Vec<TimeStamp>,
    /// It takes the lock whatever was committed meanwhile.
    pub allows_conflict: bool,
    /// When it gives up.
    pub until: Instant,
}

/// What a request that has waited is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Woken {
    /// The lock is gone: look at the key anew.
    Released {
        /// Whose it was.
        start_ts: TimeStamp,
        /// When that committed; 0 if it did not.
        commit_ts: TimeStamp,
    },
    /// The lock is gone, and it is this request's turn to take it.
    Retry,
    /// It goes on waiting, for other transactions than before.
    HeldBy(Vec<TimeStamp>),
    /// It has waited long enough.
    TimedOut(Option<Box<Taken>>),
}

/// Who took a key while others waited for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taken {
    /// The locks.
    pub locks: KeyLocks,
    /// When.
    pub at: Instant,
}

/// Too many requests wait already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many requests wait for locks")]
pub struct WaitsFull;

/// A key's queue.
#[derive(Debug)]
struct Queue {
    /// Whose locks the key has.
    holders: Vec<TimeStamp>,
    /// They are shared, and not shrink-only.
    is_joinable: bool,
    /// That lock, if it is not the one that the first of them met.
    taken: Option<Box<Taken>>,
    /// The oldest transaction first; of one transaction's requests the first one first.
    waiters: BTreeMap<(TimeStamp, WaiterId), Waiter>,
    /// The last release, and when those that were not woken then are.
    wakes: Option<(Instant, TimeStamp, TimeStamp)>,
    /// When they hear of another holder.
    news: Option<Instant>,
}

/// All queues of one core.
#[derive(Debug)]
pub struct LockWaits {
    queues: BTreeMap<Bytes, Queue>,
    /// Where each waiter stands.
    places: BTreeMap<WaiterId, (Bytes, TimeStamp)>,
    next: u64,
    max: usize,
}

impl LockWaits {
    /// No waiters; `max` at most.
    pub fn new(max: usize) -> LockWaits {
        LockWaits { queues: BTreeMap::new(), places: BTreeMap::new(), next: 0, max }
    }

    /// A request begins to wait for an encoded key.
    ///
    /// # Errors
    /// [`WaitsFull`].
    pub fn wait(&mut self, key: &Bytes, waiter: Waiter) -> Result<WaiterId, WaitsFull> {
        if self.places.len() >= self.max {
            return Err(WaitsFull);
        }
        let id = WaiterId(self.next);
        self.next += 1;
        self.places.insert(id, (key.clone(), waiter.start_ts));
        let fresh = || Queue {
            holders: waiter.holders.clone(),
            is_joinable: false,
            taken: None,
            waiters: BTreeMap::new(),
            wakes: None,
            news: None,
        };
        self.queues.entry(key.clone()).or_insert_with(fresh).waiters.insert((waiter.start_ts, id), waiter);
        Ok(id)
    }

    /// A lock was removed: who is woken now. The others are by [`due`](Self::due).
    pub fn released(&mut self, now: Instant, released: &Released) -> Option<(WaiterId, Woken)> {
        let queue = self.queues.get_mut(&released.key)?;
        let ((_, id), waiter) = queue.waiters.pop_first()?;
        queue.wakes = Some((now + WAKE_UP_DELAY, released.start_ts, released.commit_ts));
        self.leave(id, &released.key);
        let Released { start_ts, commit_ts, .. } = released;
        let woken = match waiter.allows_conflict {
            true => Woken::Retry,
            false => Woken::Released { start_ts: *start_ts, commit_ts: *commit_ts },
        };
        Some((id, woken))
    }

    /// A lock was written: whoever waits for the key goes on to. `stored` is the lock's stored form. True if they are to hear of
    /// another holder: see [`next_wake`](Self::next_wake).
    pub fn locked(&mut self, now: Instant, key: &Bytes, stored: &Bytes) -> bool {
        let Some(queue) = self.queues.get_mut(key) else { return false };
        queue.wakes = None;
        let Ok(locks) = KeyLocks::decode(stored) else { return false };
        let holders = locks.holders();
        queue.is_joinable = matches!(&locks, KeyLocks::Shared(shared) if !shared.is_shrink_only);
        // Its holder, or a reader, may only have changed it.
        if holders != queue.holders || queue.is_joinable {
            queue.holders = holders;
            queue.taken = Some(Box::new(Taken { locks, at: now }));
            queue.news.get_or_insert(now + HOLDER_DELAY);
            return true;
        }
        false
    }

    /// What a request is told whose time is over before [`due`](Self::due) has said so.
    pub fn timed_out(&self, id: WaiterId) -> Woken {
        let queue = self.places.get(&id).and_then(|(key, _)| self.queues.get(key));
        Woken::TimedOut(queue.and_then(|queue| queue.taken.clone()))
    }

    /// A request gives up: its client has gone, or its region.
    pub fn give_up(&mut self, id: WaiterId) -> Option<Waiter> {
        let (key, start_ts) = self.places.get(&id).cloned()?;
        let waiter = self.queues.get_mut(&key)?.waiters.remove(&(start_ts, id));
        self.leave(id, &key);
        waiter
    }

    /// Who has waited long enough, for a lock or for the first one's client, and who is to hear of another holder.
    ///
    /// Cost: a look at every queue.
    pub fn due(&mut self, now: Instant) -> Vec<(WaiterId, Woken)> {
        let mut out = Vec::new();
        for queue in self.queues.values_mut() {
            if let Some((_, start_ts, commit_ts)) = queue.wakes.filter(|(at, ..)| *at <= now) {
                queue.wakes = None;
                // One that takes the lock itself is enough; those behind it wait for that one.
                while let Some(((_, id), waiter)) = queue.waiters.pop_first() {
                    if waiter.allows_conflict {
                        out.push((id, Woken::Retry));
                        break;
                    }
                    out.push((id, Woken::Released { start_ts, commit_ts }));
                }
                // It may go without the lock. Those behind it have their turn then.
                queue.wakes = Some((now + WAKE_UP_DELAY, start_ts, commit_ts));
            }
            let late: Vec<_> =
                queue.waiters.iter().filter(|(_, waiter)| waiter.until <= now).map(|(at, _)| *at).collect();
            for at in late {
                queue.waiters.remove(&at);
                out.push((at.1, Woken::TimedOut(queue.taken.clone())));
            }
            if queue.news.take_if(|at| *at <= now).is_some() {
                // A request that came twice: its other copy has the lock. And none waits for joinable locks.
                let retrying = queue
                    .waiters
                    .extract_if(.., |(start_ts, _), _| queue.is_joinable || queue.holders.contains(start_ts));
                out.extend(retrying.map(|((_, id), _)| (id, Woken::Retry)));
                for ((_, id), waiter) in &mut queue.waiters {
                    if waiter.holders != queue.holders {
                        waiter.holders.clone_from(&queue.holders);
                        out.push((*id, Woken::HeldBy(queue.holders.clone())));
                    }
                }
            }
        }
        self.queues.retain(|_, queue| !queue.waiters.is_empty());
        for (id, _) in out.iter().filter(|(_, woken)| !matches!(woken, Woken::HeldBy(_))) {
            self.places.remove(id);
        }
        out
    }

    /// When somebody is to be woken or to hear of another holder next; times that run out are not counted.
    ///
    /// Cost: a look at every queue.
    pub fn next_wake(&self) -> Option<Instant> {
        let of = |queue: &Queue| queue.wakes.map(|(at, ..)| at).into_iter().chain(queue.news).min();
        self.queues.values().filter_map(of).min()
    }

    /// When [`due`](Self::due) has something to say next.
    pub fn next_due(&self) -> Option<Instant> {
        let ends = self.queues.values().flat_map(|queue| queue.waiters.values().map(|waiter| waiter.until));
        ends.chain(self.next_wake()).min()
    }

    /// How many wait.
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether nobody waits.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    fn leave(&mut self, id: WaiterId, key: &Bytes) {
        self.places.remove(&id);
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

    fn waiter(start_ts: u64) -> Waiter {
        Waiter {
            start_ts: TimeStamp(start_ts),
            holders: vec![TimeStamp(1)],
            allows_conflict: false,
            until: Instant(1000 * MILLI),
        }
    }

    fn released(commit_ts: u64) -> Released {
        Released { key: "k".into(), start_ts: TimeStamp(1), commit_ts: TimeStamp(commit_ts) }
    }

    fn lock(start_ts: u64) -> Bytes {
        Lock::new(LockKind::Pessimistic, "k".into(), TimeStamp(start_ts), 3000).encode()
    }

    fn gone(commit_ts: u64) -> Woken {
        Woken::Released { start_ts: TimeStamp(1), commit_ts: TimeStamp(commit_ts) }
    }

    #[test]
    fn the_oldest_transaction_is_woken_first_and_the_others_a_moment_later() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        let [c, a, b] = [30, 10, 20].map(|ts| waits.wait(&key, waiter(ts)).expect("room"));
        assert_eq!(waits.released(Instant(0), &released(5)), Some((a, gone(5))));
        assert_eq!(waits.due(Instant(19 * MILLI)), []);
        assert_eq!(waits.next_due(), Some(Instant(20 * MILLI)));
        assert_eq!(waits.due(Instant(20 * MILLI)), [(b, gone(5)), (c, gone(5))]);
        assert!(waits.is_empty() && waits.next_due().is_none());
    }

    #[test]
    fn whoever_comes_back_in_time_keeps_the_others_waiting() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        waits.wait(&key, waiter(10)).expect("room");
        let second = waits.wait(&key, waiter(20)).expect("room");
        waits.released(Instant(0), &released(5)).expect("the first one");
        waits.locked(Instant(0), &key, &lock(10));
        assert_eq!(waits.due(Instant(100 * MILLI)), [(second, Woken::HeldBy(vec![TimeStamp(10)]))]);
        assert_eq!(waits.released(Instant(200 * MILLI), &released(7)), Some((second, gone(7))));
    }

    #[test]
    fn one_that_allows_conflicts_takes_the_lock_and_those_behind_it_wait() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        let force = |ts| Waiter { allows_conflict: true, ..waiter(ts) };
        let first = waits.wait(&key, force(10)).expect("room");
        waits.wait(&key, waiter(15)).expect("room");
        let third = waits.wait(&key, force(20)).expect("room");
        waits.wait(&key, waiter(30)).expect("room");
        assert_eq!(waits.released(Instant(0), &released(0)), Some((first, Woken::Retry)));
        let woken = waits.due(Instant(20 * MILLI));
        assert_eq!(woken.last(), Some(&(third, Woken::Retry)));
        assert_eq!((woken.len(), waits.len()), (2, 1));
    }

    #[test]
    fn those_behind_one_that_goes_without_the_lock_have_their_turn() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        let force = |ts| Waiter { allows_conflict: true, ..waiter(ts) };
        let [first, second, third] = [10, 20, 30].map(|ts| waits.wait(&key, force(ts)).expect("room"));
        assert_eq!(waits.released(Instant(0), &released(0)), Some((first, Woken::Retry)));
        assert_eq!(waits.due(Instant(20 * MILLI)), [(second, Woken::Retry)]);
        assert_eq!(waits.next_wake(), Some(Instant(40 * MILLI)));
        assert_eq!(waits.due(Instant(40 * MILLI)), [(third, Woken::Retry)]);
        assert_eq!(waits.next_wake(), None);
    }

    #[test]
    fn who_waits_for_itself_looks_again() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        let [first, second] = [10, 10].map(|ts| waits.wait(&key, waiter(ts)).expect("room"));
        assert_eq!(waits.released(Instant(0), &released(0)), Some((first, gone(0))));
        assert!(waits.locked(Instant(MILLI), &key, &lock(10)));
        assert_eq!(waits.due(Instant(11 * MILLI)), [(second, Woken::Retry)]);
        assert!(waits.is_empty());
    }

    #[test]
    fn those_who_wait_on_hear_of_the_next_holder_once() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        let [first, second] = [10, 20].map(|ts| waits.wait(&key, waiter(ts)).expect("room"));
        assert_eq!(waits.released(Instant(0), &released(0)), Some((first, gone(0))));
        waits.locked(Instant(MILLI), &key, &lock(10));
        assert_eq!(waits.next_wake(), Some(Instant(11 * MILLI)));
        assert_eq!(waits.due(Instant(11 * MILLI)), [(second, Woken::HeldBy(vec![TimeStamp(10)]))]);
        assert_eq!((waits.next_wake(), waits.len()), (None, 1));
    }

    #[test]
    fn who_waits_too_long_is_told_so() {
        let mut waits = LockWaits::new(10);
        let id = waits.wait(&"k".into(), waiter(10)).expect("room");
        let later = Waiter { until: Instant(2000 * MILLI), ..waiter(11) };
        waits.wait(&"k".into(), later).expect("room");
        assert_eq!(waits.next_due(), Some(Instant(1000 * MILLI)));
        assert_eq!(waits.due(Instant(1000 * MILLI)), [(id, Woken::TimedOut(None))]);
        assert_eq!((waits.len(), waits.next_due()), (1, Some(Instant(2000 * MILLI))));
    }

    #[test]
    fn who_waits_too_long_is_told_who_took_the_key_meanwhile() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        let id = waits.wait(&key, waiter(10)).expect("room");
        waits.locked(Instant(5), &key, &lock(1));
        assert_eq!(waits.timed_out(id), Woken::TimedOut(None), "its holder has only prolonged it");
        waits.locked(Instant(7), &key, &lock(8));
        waits.locked(Instant(9), &key, &lock(8));
        let Woken::TimedOut(Some(taken)) = waits.timed_out(id) else { panic!("it has changed hands") };
        assert_eq!((taken.locks.holders(), taken.at), (vec![TimeStamp(8)], Instant(7)));
        assert_eq!(waits.due(Instant(1000 * MILLI)), [(id, Woken::TimedOut(Some(taken)))]);
    }

    fn shared(holders: &[u64], is_shrink_only: bool) -> Bytes {
        let mut shared = SharedLocks::default();
        shared.is_shrink_only = is_shrink_only;
        holders.iter().for_each(|ts| shared.put(Lock::new(LockKind::Pessimistic, "p".into(), TimeStamp(*ts), 3000)));
        shared.encode()
    }

    #[test]
    fn waiters_follow_shrinking_shared_locks_and_retry_at_joinable_ones() {
        let mut waits = LockWaits::new(10);
        let key = Bytes::from("k");
        let holders = vec![TimeStamp(1), TimeStamp(2)];
        let [first, second] =
            [10, 20].map(|ts| waits.wait(&key, Waiter { holders: holders.clone(), ..waiter(ts) }).expect("room"));
        assert!(!waits.locked(Instant(0), &key, &shared(&[1, 2], true)));
        assert!(waits.locked(Instant(0), &key, &shared(&[1], true)));
        assert_eq!(waits.due(Instant(10 * MILLI)), [first, second].map(|id| (id, Woken::HeldBy(vec![TimeStamp(1)]))));
        assert_eq!(waits.released(Instant(20 * MILLI), &released(0)), Some((first, gone(0))));
        assert!(waits.locked(Instant(21 * MILLI), &key, &shared(&[10], false)));
        assert_eq!(waits.due(Instant(31 * MILLI)), [(second, Woken::Retry)]);
    }

    #[test]
    fn who_gave_up_is_not_woken() {
        let mut waits = LockWaits::new(10);
        let first = waits.wait(&"k".into(), waiter(10)).expect("room");
        let second = waits.wait(&"k".into(), waiter(20)).expect("room");
        assert_eq!(waits.give_up(first).map(|waiter| waiter.start_ts), Some(TimeStamp(10)));
        assert_eq!(waits.give_up(first), None);
        assert_eq!(waits.released(Instant(0), &released(0)).map(|(id, _)| id), Some(second));
        assert_eq!(waits.released(Instant(0), &released(0)), None);
        assert!(waits.is_empty());
    }

    #[test]
    fn the_number_of_waiters_is_bounded() {
        let mut waits = LockWaits::new(2);
        let ids = [1, 2].map(|ts| waits.wait(&"k".into(), waiter(ts)).expect("room"));
        assert_eq!(waits.wait(&"l".into(), waiter(3)), Err(WaitsFull));
        waits.give_up(ids[0]);
        assert!(waits.wait(&"l".into(), waiter(3)).is_ok());
    }
}
