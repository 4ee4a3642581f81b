//! The promises between two stores, on which leases rest without any message of their regions.
//!
//! A follower *promises* its leader to elect no other peer. Beacons copy each store's promises to the leaders' store,
//! and renew all promises to one shard at once:
//!
//! ```text
//!  the leaders' store                                       the followers' store
//!  ── renewal: the time, and the shards that run ─────────▶  records when it arrived
//!  ◀── that renewal, and all changes of promises so far ───
//!  leases count from the time in the renewal
//! ```
//!
//! A follower may withdraw its promise at any time. Every later beacon carries the withdrawal or confirms nothing, so
//! only the renewals that arrived before it can support a lease. The follower treats the last of them as a heartbeat.

use std::collections::VecDeque;
use std::sync::Arc;

use base::{Instant, RegionId, UnixTime};
use executor::Clocks;

use super::cluster_time::LeaseTime;
use super::{ArcSwap, Mutex};

/// A beacon carries at most this many changes, about 40 KB.
pub(super) const CHANGES_PER_BEACON: usize = 2048;
/// More unacknowledged changes end the session, and with it all of its promises.
pub(super) const CHANGES_MAX: usize = 1 << 17;

/// What a follower has promised, and to whom. In a withdrawal, only `region` is set.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct PromiseRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) region: u64,
    /// The follower.
    #[prost(uint64, tag = "2")]
    pub(crate) peer: u64,
    /// The leader's term.
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
    /// The leader's shard.
    #[prost(uint32, tag = "4")]
    pub(crate) shard: u32,
}

/// Asks a store to renew its promises.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Renewal {
    #[prost(fixed64, tag = "1")]
    boottime: u64,
    #[prost(fixed64, tag = "2")]
    monotonic_raw: u64,
    /// For each of the sender's shards, whether its Raft loop turns.
    #[prost(bool, repeated, tag = "3")]
    shards: Vec<bool>,
    /// 0 from release 0.4.0, which also drops this field and the next from the renewals that it confirms.
    #[prost(fixed64, tag = "4")]
    wall: u64,
    #[prost(uint64, tag = "5")]
    pd_ms: u64,
}

impl Renewal {
    pub(super) fn new(LeaseTime { clocks, pd_ms }: LeaseTime, shards: Vec<bool>) -> Renewal {
        let Clocks { boottime, monotonic_raw, wall } = clocks;
        Renewal { boottime: boottime.0, monotonic_raw: monotonic_raw.0, shards, wall: wall.0, pd_ms }
    }

    /// Returns when it was sent, unless a clock is missing.
    fn sent(&self) -> Option<LeaseTime> {
        let (boottime, monotonic_raw) = (Instant(self.boottime), Instant(self.monotonic_raw));
        let clocks = Clocks { boottime, monotonic_raw, wall: UnixTime(self.wall) };
        (self.wall != 0).then_some(LeaseTime { clocks, pd_ms: self.pd_ms })
    }

    /// Sets the entries of `times` for the shards that are renewed.
    fn stamp<T: Copy>(&self, times: &mut Vec<Option<T>>, time: T) {
        times.resize(times.len().max(self.shards.len().min(super::liveness::SHARDS_MAX)), None);
        times.iter_mut().zip(&self.shards).filter(|(_, runs)| **runs).for_each(|(slot, _)| *slot = Some(time));
    }
}

/// A position in a store's changes.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Position {
    #[prost(uint64, tag = "1")]
    session: u64,
    /// The number of earlier changes in the session.
    #[prost(uint64, tag = "2")]
    index: u64,
}

/// The part of a beacon that concerns promises, in both directions.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Update {
    #[prost(message, required, tag = "1")]
    renewal: Renewal,
    /// The first of the recipient's changes that the sender lacks.
    #[prost(message, required, tag = "2")]
    wanted: Position,
    /// The position of `changes`.
    #[prost(message, required, tag = "3")]
    first: Position,
    #[prost(message, repeated, tag = "4")]
    changes: Vec<PromiseRecord>,
    /// The recipient's last renewal, unless changes were left out.
    #[prost(message, optional, tag = "5")]
    confirmed: Option<Renewal>,
}

impl Update {
    /// Returns the sender's wall clock.
    pub(super) fn wall_clock(&self) -> Option<UnixTime> {
        self.renewal.sent().map(|sent| sent.clocks.wall)
    }
}

/// One session of the promises that this store makes to another.
#[derive(Debug, Default)]
struct Given {
    first: Position,
    /// The changes from `first` on, which are not acknowledged.
    changes: VecDeque<PromiseRecord>,
    last_renewal: Option<Renewal>,
    /// When the last renewal for each shard arrived.
    renewed_at: Vec<Option<Instant>>,
    is_over: bool,
}

/// This store's copy of the promises of another. It is published whole, so an older one only equals a late beacon.
#[derive(Clone, Debug, Default)]
struct Received {
    next: Position,
    promises: imbl::OrdMap<RegionId, PromiseRecord>,
    /// When the last confirmed renewal for each local shard was sent.
    renewed_at: Vec<Option<LeaseTime>>,
}

impl Given {
    fn push(&mut self, change: PromiseRecord) {
        if self.changes.len() >= CHANGES_MAX {
            self.end();
        } else if !self.is_over {
            self.changes.push_back(change);
        }
    }

    fn end(&mut self) {
        (self.is_over, self.changes, self.last_renewal) = (true, VecDeque::new(), None);
    }

    /// Drops the changes before `wanted`. Ends the session if the other store wants some that are gone.
    fn acknowledge(&mut self, wanted: Position) {
        if wanted.session != self.first.session {
            return;
        }
        match wanted.index.checked_sub(self.first.index).filter(|count| *count <= self.changes.len() as u64) {
            Some(count) => {
                self.changes.drain(..count as usize);
                self.changes.shrink_to(2 * self.changes.len() + 64);
                self.first = wanted;
            }
            None => self.end(),
        }
    }
}

impl Received {
    fn apply(&mut self, update: &Update) {
        if update.first.session != self.next.session {
            *self = Received { next: Position { index: 0, ..update.first }, ..Received::default() };
        }
        let known = self.next.index.checked_sub(update.first.index);
        let Some(changes) = known.and_then(|known| update.changes.get(known as usize..)) else { return };
        for change in changes {
            match change.peer {
                0 => self.promises.remove(&RegionId(change.region)),
                _ => self.promises.insert(RegionId(change.region), *change),
            };
        }
        self.next.index += changes.len() as u64;
        if let Some(renewal) = &update.confirmed
            && let Some(sent) = renewal.sent()
        {
            renewal.stamp(&mut self.renewed_at, sent);
        }
    }
}

/// The promises to and from one store. Clones share them until a session ends.
#[derive(Clone, Debug, Default)]
pub(crate) struct Promises {
    given: Arc<Mutex<Given>>,
    /// Only the instance in `Liveness` writes it.
    received: Arc<ArcSwap<Received>>,
}

impl Promises {
    /// Makes a promise, which replaces any earlier one for its region.
    pub(crate) fn give(&self, record: PromiseRecord) -> Promise {
        self.given.lock().push(record);
        Promise { given: self.given.clone(), record }
    }

    /// Returns whether new promises should wait, so that beacons can carry all changes and thus renew the others.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.given.lock().changes.len() >= CHANGES_PER_BEACON / 2
    }

    /// Returns whether `promise` belongs to the current session.
    pub(crate) fn holds(&self, promise: &Promise) -> bool {
        Arc::ptr_eq(&self.given, &promise.given)
    }

    /// Returns the time from which a lease may count, if the other store has made this promise.
    pub(crate) fn lease_start(&self, record: PromiseRecord) -> Option<LeaseTime> {
        let received = self.received.load();
        received.promises.get(&RegionId(record.region)).filter(|promised| **promised == record)?;
        *received.renewed_at.get(record.shard as usize)?
    }

    /// Forgets the promises in both directions, because the other store runs in another process.
    pub(super) fn restart(&mut self) {
        self.start_session();
        self.received.store(Arc::default());
    }

    fn start_session(&mut self) {
        self.given.lock().end();
        let first = Position { session: self.given.lock().first.session + 1, index: 0 };
        self.given = Arc::new(Mutex::new(Given { first, ..Given::default() }));
    }

    /// Returns the part of the next beacon.
    pub(super) fn update(&self, renewal: Renewal) -> Update {
        let wanted = self.received.load().next;
        let given = self.given.lock();
        let changes = given.changes.iter().take(CHANGES_PER_BEACON).copied().collect();
        let confirmed = given.last_renewal.clone().filter(|_| given.changes.len() <= CHANGES_PER_BEACON);
        Update { renewal, wanted, first: given.first, changes, confirmed }
    }

    /// Handles the part of a beacon that was meant for this process.
    pub(super) fn receive(&mut self, update: Update, now: Instant) {
        let mut received = Received::clone(&self.received.load());
        received.apply(&update);
        self.received.store(Arc::new(received));
        let mut given = self.given.lock();
        given.acknowledge(update.wanted);
        if given.is_over {
            drop(given);
            return self.start_session();
        }
        update.renewal.stamp(&mut given.renewed_at, now);
        given.last_renewal = Some(update.renewal);
    }
}

/// A follower's promise. Dropping it withdraws it.
pub(crate) struct Promise {
    given: Arc<Mutex<Given>>,
    pub(crate) record: PromiseRecord,
}

impl Promise {
    /// Withdraws the promise. Returns a time after which no lease that rests on it starts, if any can.
    pub(crate) fn withdraw(self) -> Option<Instant> {
        let (given, shard) = (self.given.clone(), self.record.shard);
        // Another core may receive a renewal until the withdrawal is recorded.
        drop(self);
        *given.lock().renewed_at.get(shard as usize)?
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        self.given.lock().push(PromiseRecord { region: self.record.region, ..PromiseRecord::default() });
    }
}
