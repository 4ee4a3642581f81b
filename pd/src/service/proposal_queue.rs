//! The leader's uncommitted changes.
//!
//! Commands change the leader's in-memory state at once and queue their changes. The changes queued during one journal
//! write are proposed as one batch, and leave the queue when committed. A response is sent only after the changes that
//! its request made or saw are committed.
//!
//! The queue belongs to one term. When the term ends, all waiters get an error.

use crate::signal::Signal;
use crate::state::State;
use bytes::{Bytes, BytesMut};
use executor::Notify;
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

/// The term has ended. The queued changes may or may not be committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Closed(pub(crate) String);

/// The queue stayed full until the timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("PD's journal is too slow: {0} bytes are waiting to be committed")]
pub(crate) struct Backlog(pub(crate) usize);

struct QueuedChanges {
    number: u64,
    revision: i64,
    changes: Bytes,
}

/// The queue of uncommitted changes.
pub(crate) struct ProposalQueue {
    state: Rc<RefCell<State>>,
    queue: RefCell<VecDeque<QueuedChanges>>,
    bytes: Cell<usize>,
    /// The sequence numbers of the last queued, proposed and committed changes.
    queued: Cell<u64>,
    proposed: Cell<u64>,
    committed: Cell<u64>,
    /// The last committed revision, up to which watchers may see events.
    revision: Cell<i64>,
    closed: RefCell<Option<Closed>>,
    /// Wakes the Raft loop when there is something to propose.
    wake: Rc<Notify>,
    /// Raised on a commit and when the queue is closed.
    progress: Signal,
}

impl ProposalQueue {
    /// Creates an empty queue. All of `state` must be committed, except for its pending changes.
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
            closed: RefCell::new(None),
            wake,
            progress: Signal::default(),
        }
    }

    /// Waits until the queue has space for a command's changes.
    pub(crate) async fn admit(&self) -> Result<(), Backlog> {
        if self.bytes.get() <= QUEUE_BYTES_MAX {
            return Ok(());
        }
        let space = self
            .progress
            .wait(|| (self.bytes.get() <= QUEUE_BYTES_MAX || self.closed.borrow().is_some()).then_some(()));
        executor::timeout(ADMIT_TIMEOUT, space).await.map_err(|_| Backlog(self.bytes.get()))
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
    pub(crate) async fn wait_committed(&self) -> Result<(), Closed> {
        let number = self.enqueue_changes();
        self.progress
            .wait(|| {
                if self.committed.get() >= number {
                    return Some(Ok(()));
                }
                self.closed.borrow().clone().map(Err)
            })
            .await
    }

    /// Returns the last revision that watchers may see.
    pub(crate) fn committed_revision(&self) -> i64 {
        self.revision.get()
    }

    /// Waits until a revision above `seen` is committed or the queue is closed.
    pub(crate) async fn revision_above(&self, seen: i64) -> Result<i64, Closed> {
        self.progress
            .wait(|| {
                let committed = self.revision.get();
                if committed > seen {
                    return Some(Ok(committed));
                }
                self.closed.borrow().clone().map(Err)
            })
            .await
    }

    /// Returns the reason if the queue is closed.
    pub(crate) fn closed(&self) -> Option<Closed> {
        self.closed.borrow().clone()
    }

    /// Waits until the queue is closed.
    pub(crate) async fn until_closed(&self) -> Closed {
        self.progress.wait(|| self.closed.borrow().clone()).await
    }

    /// Closes the queue at the end of the term. Only the first reason is kept.
    pub(crate) fn close(&self, reason: &str) {
        self.closed.borrow_mut().get_or_insert_with(|| Closed(reason.to_owned()));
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
        while queue.front().is_some_and(|queued| queued.number <= number) {
            let queued = queue.pop_front().expect("the queue is not empty");
            self.bytes.set(self.bytes.get() - queued.changes.len());
            self.revision.set(queued.revision);
        }
        drop(queue);
        self.committed.set(self.committed.get().max(number));
        self.progress.raise();
    }
}
