//! One core's queues of pessimistic lock requests that wait for a key.
//!
//! A request joins the queue while it holds the key's latch, and the command that removes the lock wakes it under the
//! same latch. No request can therefore start to wait for a lock that is already gone.
//!
//! Waits are reported to the deadlock detector. When a key changes its holder, the detector learns of it after a short
//! delay, so a cycle may include finished waits. A cycle therefore counts only if it is detected again after that
//! delay, as a real deadlock is.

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
use mvcc::txn::{LockWaitQueues, QueueFull, Released, TimeStamp, TxnError, Wait, Waiter, WaiterId, WakeUp, key_hash};
use proto::{deadlock, kvrpcpb as kv};

use proto::deadlock::WaitForEntry;
use shard::{CoordinatorMessage, CoreHost, ReplyReceiver, reply};

/// Maximum number of waiting requests per core.
const WAITERS_MAX: usize = 10_000;
/// The delay before a cycle is checked again, in steps, after the longest round trip.
/// Within this time after a lock's release, the key's other waiters
/// have been woken or have reported the new holder, so the detector no longer has their finished waits. A stall of the
/// core holds up those waiters too, and must not use up the delay: it ends only one step.
const CONFIRM_STEPS: [Duration; 5] = [Duration::from_millis(10); 5];

#[derive(smart_default::SmartDefault)]
pub(crate) struct WaiterManager {
    #[default(RefCell::new(LockWaitQueues::new(WAITERS_MAX)))]
    queues: RefCell<LockWaitQueues>,
    /// Unbounded, but a waiter gets at most one holder change per 10 ms, and waits for at most a second.
    senders: RefCell<BTreeMap<WaiterId, mpsc::UnboundedSender<WakeUp>>>,
    /// Whether the task for delayed wake-ups is running.
    is_timer_running: Cell<bool>,
}

/// A position in a wait queue, and after a wake-up the turn to take the lock. Both are released on drop.
pub(crate) struct WaitHandle {
    manager: Rc<WaiterManager>,
    key: Bytes,
    id: WaiterId,
    until: Instant,
    wake_ups: mpsc::UnboundedReceiver<WakeUp>,
}

impl WaiterManager {
    /// Adds `waiter` to the queue of an encoded key.
    pub(crate) fn enqueue(self: &Rc<Self>, key: &Bytes, waiter: Waiter) -> Result<WaitHandle, QueueFull> {
        let until = waiter.deadline;
        let id = self.queues.borrow_mut().wait(key, waiter)?;
        let (sender, wake_ups) = mpsc::unbounded();
        self.senders.borrow_mut().insert(id, sender);
        Ok(WaitHandle { manager: self.clone(), key: key.clone(), id, until, wake_ups })
    }

    /// Wakes the waiters of removed locks.
    pub(crate) fn on_released(self: &Rc<Self>, all: &[Released]) {
        if self.len() == 0 {
            return;
        }
        for released in all {
            let woken = self.queues.borrow_mut().on_release(executor::now(), released);
            if let Some((id, woken)) = woken {
                self.wake(id, woken);
                self.start_timer();
            }
        }
    }

    /// Records that a lock was written, which may change the holder that waiters wait for.
    pub(crate) fn on_locked(self: &Rc<Self>, key: &Bytes, stored: &Bytes) {
        if self.len() > 0 && self.queues.borrow_mut().on_lock(executor::now(), key, stored) {
            self.start_timer();
        }
    }

    /// Starts the task that delivers delayed wake-ups, unless it is running.
    fn start_timer(self: &Rc<Self>) {
        if self.is_timer_running.replace(true) {
            return;
        }
        let manager = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            loop {
                let next = manager.queues.borrow().next_wake();
                let Some(next) = next else { break };
                executor::sleep_until(next).await;
                let due = manager.queues.borrow_mut().poll(executor::now());
                due.into_iter().for_each(|(id, woken)| manager.wake(id, woken));
            }
            manager.is_timer_running.set(false);
        });
    }

    /// Returns the number of waiting requests.
    pub(crate) fn len(&self) -> usize {
        self.queues.borrow().len()
    }

    fn wake(&self, id: WaiterId, woken: WakeUp) {
        let mut senders = self.senders.borrow_mut();
        let sender = match woken {
            WakeUp::HeldBy(_) => senders.get(&id).cloned(),
            _ => senders.remove(&id),
        };
        if let Some(sender) = sender {
            // The send fails only if the waiter has just given up.
            let _ = sender.unbounded_send(woken);
        }
    }
}

impl WaitHandle {
    /// Waits for a wake-up or the timeout. Fails with [`TxnError::Deadlock`] if one of `edges` closes a cycle.
    pub(crate) async fn wait(&mut self, mut edges: Edges) -> Result<WakeUp, TxnError> {
        loop {
            let event = {
                let left = self.until.since(executor::now());
                let next = executor::timeout(left, self.wake_ups.next());
                futures_util::select_biased! {
                    event = pin!(next.fuse()) => event,
                    cycle = pin!(edges.deadlock().fuse()) => return Err(TxnError::Deadlock(deadlock_of(&cycle).into())),
                }
            };
            match event {
                Ok(Some(WakeUp::HeldBy(holders))) => edges.retarget(&holders),
                Ok(Some(woken)) => return Ok(woken),
                Ok(None) | Err(_) => return Ok(self.manager.queues.borrow().timed_out(self.id)),
            }
        }
    }

    /// Gives up the position in the queue, but not the turn.
    pub(crate) fn leave_queue(&self) {
        self.manager.senders.borrow_mut().remove(&self.id);
        self.manager.queues.borrow_mut().cancel(self.id);
    }
}

impl Drop for WaitHandle {
    fn drop(&mut self) {
        self.leave_queue();
        self.manager.queues.borrow_mut().end_turn(&self.key, self.id);
    }
}

/// A request's edges in the wait-for graph: one for each holder of its key.
pub(crate) struct Edges(Vec<Edge>);

impl Edges {
    /// Reports the waits to the deadlock detector. `is_first` means that the request is for its transaction's first
    /// lock.
    pub(crate) fn report(host: &Rc<CoreHost>, waits: impl Iterator<Item = Wait>, is_first: bool) -> Edges {
        Edges(waits.map(|wait| Edge::report(host, wait, is_first)).collect())
    }

    /// Points the edges at the key's new holders.
    fn retarget(&mut self, holders: &[TimeStamp]) {
        self.0.truncate(holders.len());
        self.0.iter_mut().zip(holders).for_each(|(edge, holder)| edge.retarget(*holder));
        let Some(first) = self.0.first() else { return };
        let report =
            |&holder: &TimeStamp| Edge::report(&first.host, Wait { holder, ..first.wait.clone() }, first.is_first);
        let more: Vec<Edge> = holders[self.0.len()..].iter().map(report).collect();
        self.0.extend(more);
    }

    /// Resolves to the first cycle that an edge closes. Stays pending if there is none.
    async fn deadlock(&mut self) -> Vec<Wait> {
        let mut cycles: FuturesUnordered<_> = self.0.iter_mut().map(Edge::deadlock).collect();
        match cycles.next().await {
            Some(cycle) => cycle,
            None => pending().await,
        }
    }
}

/// An edge in the deadlock detector's wait-for graph, removed on drop.
struct Edge {
    host: Rc<CoreHost>,
    wait: Wait,
    id: u64,
    /// Whether the wait is for the transaction's first lock. It cannot close a cycle, because the transaction holds
    /// nothing yet. It is reported only so that it appears in the list of lock waits.
    is_first: bool,
    cycles: ReplyReceiver<Vec<Wait>>,
    /// Whether the edge closed a cycle and was reported again to confirm it.
    is_confirmed: bool,
}

impl Edge {
    /// Reports a wait to core 0.
    fn report(host: &Rc<CoreHost>, wait: Wait, is_first: bool) -> Edge {
        let (id, cycles) = Self::send(host, &wait, is_first);
        Edge { host: host.clone(), wait, id, is_first, cycles, is_confirmed: false }
    }

    fn send(host: &CoreHost, wait: &Wait, is_first: bool) -> (u64, ReplyReceiver<Vec<Wait>>) {
        let (sender, cycles) = reply();
        let id = host.unique_id();
        let sender = (!is_first).then_some(sender);
        host.control(CoreId(0), CoordinatorMessage::Wait { id, wait: wait.clone(), on_deadlock: sender });
        (id, cycles)
    }

    fn retract(&self) {
        self.host.control(CoreId(0), CoordinatorMessage::WaitEnded { txn: self.wait.txn, id: self.id });
    }

    /// Points the edge at a new holder. The wait for a first lock does not report this: on a hot key it would cost a
    /// message per waiter and holder change, only to update the list of lock waits, whose entries last at most a
    /// second.
    fn retarget(&mut self, holder: TimeStamp) {
        self.is_confirmed = false;
        self.wait.holder = holder;
        if !self.is_first {
            self.report_again();
        }
    }

    fn report_again(&mut self) {
        self.retract();
        (self.id, self.cycles) = Self::send(&self.host, &self.wait, self.is_first);
    }

    /// Resolves to the confirmed cycle that this edge closes. Stays pending if there is none.
    async fn deadlock(&mut self) -> Vec<Wait> {
        loop {
            let Some(cycle) = self.cycles.next().await else { return pending().await };
            if self.is_confirmed {
                return cycle;
            }
            // The end of a wait on a distant node may still be on its way to the detector.
            executor::sleep(self.host.node.resources.longest_round_trip()).await;
            for step in CONFIRM_STEPS {
                executor::sleep(step).await;
            }
            self.is_confirmed = true;
            self.report_again();
        }
    }
}

impl Drop for Edge {
    fn drop(&mut self) {
        self.retract();
    }
}

/// Returns all lock waits on this node. Fails if the node is shutting down.
pub(crate) async fn list_lock_waits(host: &CoreHost) -> Result<Vec<deadlock::WaitForEntry>, String> {
    let (reply, receiver) = reply();
    host.control(CoreId(0), CoordinatorMessage::Waits { reply });
    let waits = receiver.wait().await.ok_or("TiKV is Closing")?;
    let entry = |(wait, elapsed): (Wait, Duration)| deadlock::WaitForEntry {
        wait_time: elapsed.as_millis() as u64,
        ..entry_of(&wait)
    };
    Ok(waits.into_iter().map(entry).collect())
}

/// Converts a cycle for clients. `cycle` starts with the wait that closed it, as in the messages between nodes. The
/// client's `wait_chain` ends with that wait.
fn deadlock_of(cycle: &[Wait]) -> kv::Deadlock {
    let rejected = cycle.first();
    let deadlock_key = cycle.last().map(|wait| wait.key.clone()).unwrap_or_default();
    kv::Deadlock {
        lock_ts: rejected.map_or(0, |wait| wait.holder.0),
        lock_key: rejected.map(|wait| wait.key.clone()).unwrap_or_default(),
        deadlock_key_hash: key_hash(&deadlock_key),
        wait_chain: cycle.iter().skip(1).chain(rejected).map(entry_of).collect(),
        deadlock_key,
    }
}

/// Converts a wait to its protobuf form.
pub fn entry_of(wait: &Wait) -> WaitForEntry {
    WaitForEntry {
        txn: wait.txn.0,
        wait_for_txn: wait.holder.0,
        key_hash: key_hash(&wait.key),
        key: wait.key.clone(),
        resource_group_tag: wait.tag.clone(),
        ..Default::default()
    }
}
