//! The leader's uncommitted changes.
//!
//! Commands change the leader's in-memory state at once and queue their changes. The changes queued during one journal
//! write are proposed as one batch, and leave the queue when committed. A response is sent only after the changes that
//! its request made or saw are committed.
//!
//! The queue belongs to one term. When the term ends, all waiters get an error.

use super::not_leader;
use crate::signal::Signal;
use bytes::{Bytes, BytesMut};
use executor::Notify;
use pd_core::state::State;
use proto::rpc::Status;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

/// The maximum size of a proposal, unless a single command is larger.
const PROPOSAL_BYTES: usize = 512 << 10;
/// New commands wait while the queue is larger than this.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// How long a command waits for space in the queue before it is rejected.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Region heartbeats wait while this many changes are queued.
const HEARTBEAT_BACKLOG_MAX: usize = 1024;

struct QueuedChanges {
    number: u64,
    revision: i64,
    changes: Bytes,
}

pub(crate) struct ProposalQueue {
    state: Rc<RefCell<State>>,
    queue: RefCell<VecDeque<QueuedChanges>>,
    bytes: Cell<usize>,
    /// The sequence number of the last queued changes.
    queued: Cell<u64>,
    /// The sequence number of the last proposed changes.
    proposed: Cell<u64>,
    /// The sequence number of the last committed changes.
    committed: Cell<u64>,
    /// The last committed revision, up to which watchers may see events.
    revision: Cell<i64>,
    /// The term has ended. The queued changes may or may not be committed.
    closed: Cell<bool>,
    /// Wakes the Raft loop when there is something to propose.
    wake: Rc<Notify>,
    /// Raised on a commit and when the queue is closed.
    progress: Signal,
}

impl ProposalQueue {
    /// Creates an empty queue. All of `state` must be committed, except for the changes that `State::take_changes` has
    /// yet to return.
    pub(crate) fn new(state: Rc<RefCell<State>>, wake: Rc<Notify>) -> ProposalQueue {
        let revision = state.borrow().space().revision();
        ProposalQueue {
            state,
            queue: RefCell::default(),
            bytes: Cell::new(0),
            queued: Cell::new(0),
            proposed: Cell::new(0),
            committed: Cell::new(0),
            revision: Cell::new(revision),
            closed: Cell::new(false),
            wake,
            progress: Signal::default(),
        }
    }

    /// Waits until the queue has space for a command's changes.
    pub(crate) async fn admit(&self) -> Result<(), Status> {
        if self.bytes.get() <= QUEUE_BYTES_MAX {
            return Ok(());
        }
        let space = self.progress.wait(|| (self.bytes.get() <= QUEUE_BYTES_MAX || self.is_closed()).then_some(()));
        executor::timeout(ADMIT_TIMEOUT, space).await.map_err(|_| {
            let text = format!("PD's journal is too slow: {} bytes are waiting to be committed", self.bytes.get());
            Status::resource_exhausted(text)
        })
    }

    /// Waits until a region heartbeat may add a change. After a pause of the disk, the Raft loops apply the whole queue
    /// at once, and a queue full of regions would take longer than the election timeout.
    pub(crate) async fn admit_heartbeat(&self) -> Result<(), Status> {
        self.wait_for(|| (self.queue.borrow().len() < HEARTBEAT_BACKLOG_MAX).then_some(())).await?;
        self.admit().await?;
        if self.is_closed() { Err(not_leader()) } else { Ok(()) }
    }

    /// Returns the size of the queue in bytes.
    pub(crate) fn backlog(&self) -> usize {
        self.bytes.get()
    }

    /// Moves the state's pending changes to the queue. Returns the sequence number to wait for.
    pub(crate) fn enqueue_changes(&self) -> u64 {
        let (changes, revision) = {
            let mut state = self.state.borrow_mut();
            (state.take_changes(), state.space().revision())
        };
        if !changes.is_empty() {
            let mut bytes = BytesMut::new();
            changes.iter().for_each(|change| change.encode(&mut bytes));
            self.queued.set(self.queued.get() + 1);
            self.bytes.set(self.bytes.get() + bytes.len());
            let queued = QueuedChanges { number: self.queued.get(), revision, changes: bytes.freeze() };
            self.queue.borrow_mut().push_back(queued);
            self.wake.notify();
        }
        self.queued.get()
    }

    /// Waits until all changes so far are committed.
    pub(crate) async fn wait_committed(&self) -> Result<(), Status> {
        let number = self.enqueue_changes();
        self.wait_for(|| (self.committed.get() >= number).then_some(())).await
    }

    /// Waits until `ready` returns a value. Fails if the queue is closed first.
    async fn wait_for<T>(&self, ready: impl Fn() -> Option<T>) -> Result<T, Status> {
        self.progress.wait(|| ready().map(Ok).or_else(|| self.is_closed().then(|| Err(not_leader())))).await
    }

    /// Returns the last revision that watchers may see.
    pub(crate) fn committed_revision(&self) -> i64 {
        self.revision.get()
    }

    /// Waits for a committed revision above `seen` and returns the latest one.
    pub(crate) async fn next_revision(&self, seen: i64) -> Result<i64, Status> {
        self.wait_for(|| Some(self.revision.get()).filter(|revision| *revision > seen)).await
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    pub(crate) async fn until_closed(&self) {
        self.progress.wait(|| self.is_closed().then_some(())).await;
    }

    /// Closes the queue at the end of the term.
    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.progress.raise();
    }

    /// Returns the next batch to propose and its last sequence number. The changes stay queued until committed.
    pub(crate) fn next_proposal(&self) -> Option<(u64, Bytes)> {
        let queue = self.queue.borrow();
        let mut rest = queue.iter().skip_while(|queued| queued.number <= self.proposed.get()).peekable();
        let first = rest.next()?;
        let fits = |bytes: usize, more: &QueuedChanges| bytes + more.changes.len() <= PROPOSAL_BYTES;
        let (mut last, mut record) = (first.number, first.changes.clone());
        if rest.peek().is_some_and(|second| fits(record.len(), second)) {
            let mut joined = BytesMut::from(&record[..]);
            for queued in rest {
                if !fits(joined.len(), queued) {
                    break;
                }
                joined.extend_from_slice(&queued.changes);
                last = queued.number;
            }
            record = joined.freeze();
        }
        self.proposed.set(last);
        Some((last, record))
    }

    /// Returns whether all queued changes are committed.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.borrow().is_empty()
    }

    /// Records that all changes up to `number` are committed.
    pub(crate) fn committed(&self, number: u64) {
        let mut queue = self.queue.borrow_mut();
        while let Some(queued) = queue.pop_front_if(|queued| queued.number <= number) {
            self.bytes.set(self.bytes.get() - queued.changes.len());
            self.revision.set(queued.revision);
        }
        drop(queue);
        self.committed.set(self.committed.get().max(number));
        self.progress.raise();
    }
}
