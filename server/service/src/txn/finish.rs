//! The last step of a command, which reads nothing: it picks the commit timestamp, and lists the changes.

use mvcc::txn::command::Prewritten;
use mvcc::txn::{LocksByKey, Planned, TimeStamp};
use proto::kvrpcpb::PrewriteResponse;

/// The result of a command's reads.
pub(super) trait Finish: Send + 'static {
    type Response: Send + 'static;

    /// Returns locks that can stand in for those of the plan. With them, `finish` can run on another thread.
    fn memory_locks(&self) -> LocksByKey;

    /// Makes `finish` pick no commit timestamp.
    fn fall_back(&mut self) {}

    /// The result is boxed, because a response is large and passes through several steps.
    fn finish(self: Box<Self>, max_ts: TimeStamp) -> Box<Planned<Self::Response>>;
}

impl<A: Send + 'static> Finish for Planned<A> {
    type Response = A;

    fn memory_locks(&self) -> LocksByKey {
        self.plan.in_memory.iter().cloned().collect()
    }

    fn finish(self: Box<Self>, _: TimeStamp) -> Box<Planned<A>> {
        self
    }
}

impl Finish for Prewritten {
    type Response = PrewriteResponse;

    fn memory_locks(&self) -> LocksByKey {
        Prewritten::memory_locks(self)
    }

    fn fall_back(&mut self) {
        Prewritten::fall_back(self);
    }

    fn finish(self: Box<Self>, max_ts: TimeStamp) -> Box<Planned<PrewriteResponse>> {
        Box::new(Prewritten::finish(*self, max_ts))
    }
}
