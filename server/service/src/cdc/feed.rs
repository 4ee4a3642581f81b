//! The state of a subscription that its task shares with the Raft loop and the resolver.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use cdc::Selection;
use executor::Notify;
use mvcc::txn::TimeStamp;
use shard::read::{Tap, TapStatus};
use shard::{AppliedWrite, InjectedBug};

use super::consumer::Consumer;
use super::error::FeedError;
use super::quota::{Account, Charge};

/// Fewer bytes of writes wait for the next round. A consumer cannot use them before it, and they share one job.
const WAKE_BYTES: usize = 64 << 10;

/// The applied writes that have no rows yet.
#[derive(Default)]
pub(super) struct Inbox {
    writes: RefCell<Vec<(AppliedWrite, Charge)>>,
    bytes: Cell<usize>,
    has_lost_writes: Cell<bool>,
    pub(super) wake: Notify,
}

impl Inbox {
    pub(super) fn push(&self, write: AppliedWrite, quota: &Arc<Account>) {
        // No later scan could find what a range delete has removed, so its predecessors should not wait.
        let is_urgent = !write.range_deletes.is_empty();
        self.bytes.update(|bytes| bytes + write.bytes());
        match quota.charge(write.bytes()) {
            Ok(charge) => self.writes.borrow_mut().push((write, charge)),
            Err(_) => self.has_lost_writes.set(true),
        }
        if is_urgent || self.bytes.get() >= WAKE_BYTES || self.has_lost_writes.get() {
            self.wake.notify();
        }
    }

    pub(super) fn take(&self) -> Vec<(AppliedWrite, Charge)> {
        self.bytes.set(0);
        self.writes.take()
    }
}

pub(super) struct Feed {
    pub(super) subscriber: Arc<dyn Consumer>,
    pub(super) selection: Selection,
    pub(super) tap: Tap,
    pub(super) inbox: Rc<Inbox>,
    /// The checkpoint, or the highest resolved timestamp since.
    pub(super) resolved: Cell<TimeStamp>,
    /// Every commit up to this timestamp, or its lock, has reached the inbox. The task has yet to report it.
    pub(super) bound: Cell<Option<TimeStamp>>,
    /// While the task sleeps: the `start_ts` of its oldest lock, or [`TimeStamp::MAX`].
    pub(super) idle_limit: Cell<Option<TimeStamp>>,
    /// Whether the resolver waits for a read index.
    pub(super) is_confirming: Cell<bool>,
}

impl Feed {
    pub(super) fn check(&self) -> Result<TapStatus, FeedError> {
        self.subscriber.check()?;
        if self.inbox.has_lost_writes.get() {
            return Err(FeedError::Congested);
        }
        // The mirror writes the versions of a key in any order, so old values would be wrong.
        if !self.selection.is_log && self.tap.shard().ctx.is_standby() {
            return Err(FeedError::Refused("this cluster is a standby; follow the changes of its primary".into()));
        }
        Ok(self.tap.check()?)
    }

    pub(super) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.tap.shard().ctx.config.is_injected(bug)
    }

    pub(super) fn has_writes(&self) -> bool {
        self.inbox.bytes.get() > 0
    }

    /// Resolves up to `bound` behind the rows of the writes so far. An idle subscription's task stays asleep.
    pub(super) fn advance(&self, bound: TimeStamp) {
        match self.idle_limit.get() {
            Some(limit) if !self.has_writes() || self.has_bug(InjectedBug::ResolvedTsOvertakesRows) => {
                self.resolve(bound.min(limit))
            }
            _ => {
                self.bound.set(self.bound.get().max(Some(bound)));
                self.inbox.wake.notify();
            }
        }
    }

    pub(super) fn resolve(&self, ts: TimeStamp) {
        let resolved = self.resolved.get().max(ts);
        // The next round makes up for one that finds the quota exhausted.
        if self.subscriber.clone().send_resolved(resolved).is_ok() {
            self.resolved.set(resolved);
        }
    }
}
