//! Pessimistic requests of this core that wait for a key, and how they are woken.
//!
//! A request takes its place in the queue while it holds the key's latch, and whoever removes the lock wakes it under the
//! same latch: so nobody begins to wait for a lock that is gone.
//!
//! Who waits for whom is told to the detector of deadlocks, a moment late where a key has changed hands. A circle may be made of
//! waits that have just ended: it counts if it is still there after that moment, since a true one stays for ever.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, Instant};
use bytes::Bytes;
use executor::Class;
use futures_channel::mpsc;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use mvcc::txn::{LockWaits, Released, TimeStamp, TxnError, Wait, Waiter, WaiterId, WaitsFull, Woken, key_hash};
use proto::{deadlock, kvrpcpb as kv};

use crate::deadlock::entry_of;
use shard::{Answer, Control, CoreHost, reply};

/// Requests of one core that wait at most.
const WAITERS_MAX: usize = 10_000;
/// How long waits may be known to the detector that have ended: until the first one's client has come back for the key or the
/// others were woken, and until they have heard who holds it.
const DOUBT: Duration = Duration::from_millis(50);

/// One core's queues.
pub(crate) struct TxnWaits {
    queues: RefCell<LockWaits>,
    /// Each hears of another holder every 10 ms at most, for the second that it may wait.
    turns: RefCell<BTreeMap<WaiterId, mpsc::UnboundedSender<Woken>>>,
    /// A task wakes those who are due.
    is_watched: Cell<bool>,
}

/// A place in a queue, given up when this is dropped.
pub(crate) struct Place {
    waits: Rc<TxnWaits>,
    id: WaiterId,
    until: Instant,
    turn: mpsc::UnboundedReceiver<Woken>,
}

impl Default for TxnWaits {
    fn default() -> TxnWaits {
        let queues = RefCell::new(LockWaits::new(WAITERS_MAX));
        TxnWaits { queues, turns: RefCell::default(), is_watched: Cell::new(false) }
    }
}

impl TxnWaits {
    /// Takes a place in the queue of an encoded key.
    ///
    /// # Errors
    /// [`WaitsFull`].
    pub(crate) fn stand(self: &Rc<Self>, key: &Bytes, waiter: Waiter) -> Result<Place, WaitsFull> {
        let until = waiter.until;
        let id = self.queues.borrow_mut().wait(key, waiter)?;
        let (sender, turn) = mpsc::unbounded();
        self.turns.borrow_mut().insert(id, sender);
        Ok(Place { waits: self.clone(), id, until, turn })
    }

    /// Locks were removed: who waits for them goes on.
    pub(crate) fn released(self: &Rc<Self>, all: &[Released]) {
        if self.len() == 0 {
            return;
        }
        for released in all {
            let woken = self.queues.borrow_mut().released(executor::now(), released);
            if let Some((id, woken)) = woken {
                self.wake(id, woken);
                self.watch();
            }
        }
    }

    /// A lock was written.
    pub(crate) fn locked(self: &Rc<Self>, key: &Bytes, stored: &Bytes) {
        if self.len() > 0 && self.queues.borrow_mut().locked(executor::now(), key, stored) {
            self.watch();
        }
    }

    /// Wakes those who are due later.
    fn watch(self: &Rc<Self>) {
        if self.is_watched.replace(true) {
            return;
        }
        let waits = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            loop {
                let next = waits.queues.borrow().next_wake();
                let Some(next) = next else { break };
                executor::sleep_until(next).await;
                let due = waits.queues.borrow_mut().due(executor::now());
                due.into_iter().for_each(|(id, woken)| waits.wake(id, woken));
            }
            waits.is_watched.set(false);
        });
    }

    /// How many requests wait.
    pub(crate) fn len(&self) -> usize {
        self.queues.borrow().len()
    }

    fn wake(&self, id: WaiterId, woken: Woken) {
        let mut turns = self.turns.borrow_mut();
        let turn = match woken {
            Woken::HeldBy(_) => turns.get(&id).cloned(),
            _ => turns.remove(&id),
        };
        if let Some(turn) = turn {
            // One that has just given up needs no word.
            let _ = turn.unbounded_send(woken);
        }
    }
}

impl Place {
    /// Waits for its turn.
    ///
    /// # Errors
    /// [`TxnError::Deadlock`] if one of `edges` closes a circle.
    pub(crate) async fn wait(mut self, mut edges: Edges) -> Result<Woken, TxnError> {
        loop {
            let word = {
                let left = self.until.since(executor::now());
                let turn = executor::timeout(left, self.turn.next());
                futures_util::select_biased! {
                    word = pin!(turn.fuse()) => word,
                    circle = pin!(edges.refused().fuse()) => return Err(TxnError::Deadlock(Box::new(deadlock_of(&circle)))),
                }
            };
            match word {
                Ok(Some(Woken::HeldBy(holders))) => edges.renew(&holders),
                Ok(Some(woken)) => return Ok(woken),
                Ok(None) | Err(_) => return Ok(self.waits.queues.borrow().timed_out(self.id)),
            }
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.waits.turns.borrow_mut().remove(&self.id);
        self.waits.queues.borrow_mut().give_up(self.id);
    }
}

/// The waits of one request: one for each holder of its key.
pub(crate) struct Edges(Vec<Edge>);

impl Edges {
    /// Reports the waits to the deadlock detector.
    pub(crate) fn note(host: &Rc<CoreHost>, waits: impl Iterator<Item = Wait>, is_first: bool) -> Edges {
        Edges(waits.map(|wait| Edge::note(host, wait, is_first)).collect())
    }

    /// The key has other holders.
    fn renew(&mut self, holders: &[TimeStamp]) {
        self.0.truncate(holders.len());
        self.0.iter_mut().zip(holders).for_each(|(edge, holder)| edge.renew(*holder));
        let Some(first) = self.0.first() else { return };
        let note = |&holder: &TimeStamp| Edge::note(&first.host, Wait { holder, ..first.wait.clone() }, first.is_first);
        let more: Vec<Edge> = holders[self.0.len()..].iter().map(note).collect();
        self.0.extend(more);
    }

    /// The first cycle that one of the waits closes; never if none does.
    async fn refused(&mut self) -> Vec<Wait> {
        let mut cycles: FuturesUnordered<_> = self.0.iter_mut().map(Edge::refused).collect();
        match cycles.next().await {
            Some(cycle) => cycle,
            None => pending().await,
        }
    }
}

/// A wait as the detector of deadlocks knows it, until this is dropped.
struct Edge {
    host: Rc<CoreHost>,
    wait: Wait,
    name: u64,
    /// The first lock of a transaction closes no circle: nobody waits for one that holds nothing. It is told of for those who list
    /// waits.
    is_first: bool,
    refused: Answer<Vec<Wait>>,
    /// It closed a circle, and was told again.
    is_confirmed: bool,
}

impl Edge {
    /// Tells core 0 of a wait.
    fn note(host: &Rc<CoreHost>, wait: Wait, is_first: bool) -> Edge {
        let (name, refused) = Self::tell(host, &wait, is_first);
        Edge { host: host.clone(), wait, name, is_first, refused, is_confirmed: false }
    }

    fn tell(host: &CoreHost, wait: &Wait, is_first: bool) -> (u64, Answer<Vec<Wait>>) {
        let (place, refused) = reply();
        let name = host.next_number();
        let place = Some(place).filter(|_| !is_first);
        host.control(CoreId(0), Control::Wait { name, wait: wait.clone(), refused: place });
        (name, refused)
    }

    fn end(&self) {
        self.host.control(CoreId(0), Control::WaitEnded { txn: self.wait.txn, name: self.name });
    }

    /// It waits for another transaction. Of a first lock this is not told: on a busy key that would be a word for everybody who waits
    /// with each hand-over, for a list that shows who held the key a second ago at most.
    fn renew(&mut self, holder: TimeStamp) {
        self.is_confirmed = false;
        self.wait.holder = holder;
        if !self.is_first {
            self.tell_again();
        }
    }

    fn tell_again(&mut self) {
        self.end();
        (self.name, self.refused) = Self::tell(&self.host, &self.wait, self.is_first);
    }

    /// The circle that the wait closes; never if it closes none.
    async fn refused(&mut self) -> Vec<Wait> {
        loop {
            let Some(circle) = self.refused.next().await else { return pending().await };
            if self.is_confirmed {
                return circle;
            }
            executor::sleep(DOUBT).await;
            self.is_confirmed = true;
            self.tell_again();
        }
    }
}

impl Drop for Edge {
    fn drop(&mut self) {
        self.end();
    }
}

/// All waits of this node.
///
/// # Errors
/// If the node is closing.
pub(crate) async fn all(host: &CoreHost) -> Result<Vec<deadlock::WaitForEntry>, String> {
    let (place, answer) = reply();
    host.control(CoreId(0), Control::Waits { reply: place });
    let waits = answer.wait().await.ok_or("TiKV is Closing")?;
    let entry = |(wait, lasted): (Wait, Duration)| deadlock::WaitForEntry {
        wait_time: lasted.as_millis() as u64,
        ..entry_of(&wait)
    };
    Ok(waits.into_iter().map(entry).collect())
}

/// A cycle as clients are told. `circle` begins with the refused wait, as in messages between nodes; `wait_chain` ends with it.
fn deadlock_of(circle: &[Wait]) -> kv::Deadlock {
    let refused = circle.first();
    let deadlock_key = circle.last().map(|wait| wait.key.clone()).unwrap_or_default();
    kv::Deadlock {
        lock_ts: refused.map_or(0, |wait| wait.holder.0),
        lock_key: refused.map(|wait| wait.key.clone()).unwrap_or_default(),
        deadlock_key_hash: key_hash(&deadlock_key),
        wait_chain: circle.iter().skip(1).chain(refused).map(entry_of).collect(),
        deadlock_key,
    }
}
