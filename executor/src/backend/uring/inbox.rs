//! Wake-ups from other threads. This inbox is a core's queue of woken tasks, and is unrelated to a shard's inbox.
//!
//! Only a sleeping core is notified. Another core sends it a message from ring to ring if the kernel supports that, and
//! any other thread writes to an eventfd.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use io_uring::opcode;
use io_uring::squeue::Flags;
use io_uring::types::Fd;

use super::ring::{Completion, Handler, IGNORED, Ring};
use crate::sync::wake_queue::WakeQueue;
use crate::system::clock::Stopwatch;
use crate::system::ring_setup::RingMode;
use crate::types::metrics::add;

/// A core's queue of remote wake-ups, shared with other threads.
pub(super) struct Inbox {
    tasks: WakeQueue,
    eventfd: File,
    /// The core's ring, if other rings can post completions to it.
    ring: Option<OwnedFd>,
}

impl Inbox {
    /// Wakes `task`, unless `is_queued` shows that it is already in the queue.
    pub(super) fn wake(self: &Arc<Inbox>, task: usize, is_queued: &Arc<AtomicBool>) {
        if self.tasks.push(task, is_queued) {
            self.notify();
        }
    }

    fn notify(self: &Arc<Inbox>) {
        let own = Ring::try_current().filter(|own| own.mode() == RingMode::Full && !own.is_closing());
        let (Some(own), Some(target)) = (own, &self.ring) else { return self.signal_eventfd() };
        own.notifier().notify(&own, self, target.as_raw_fd());
    }

    fn signal_eventfd(&self) {
        (&self.eventfd).write_all(&1u64.to_ne_bytes()).expect("the counter of an eventfd is far from its limit");
    }
}

/// The `user_data` of a notification. Only its failure posts a completion, so that the sender can sleep on.
pub(super) const NOTIFICATION: u64 = IGNORED - 1;
/// How long a notification waits for those of further tasks, to share their system call.
const DELAY_NANOS: u64 = 50_000;

/// Sends notifications from one ring to others.
#[derive(Default)]
pub(super) struct Notifier {
    /// The recipients so far, which keeps the descriptors of their rings open.
    recipients: RefCell<BTreeMap<RawFd, Arc<Inbox>>>,
    /// Runs from the first notification that is not submitted.
    oldest: Cell<Option<Stopwatch>>,
}

impl Notifier {
    fn notify(&self, own: &Ring, inbox: &Arc<Inbox>, target: RawFd) {
        self.recipients.borrow_mut().entry(target).or_insert_with(|| Arc::clone(inbox));
        let entry = opcode::MsgRingData::new(Fd(target), 0, IGNORED, None).build();
        // SAFETY: the ring owns this notifier, and with it the descriptor. The operation uses no buffer.
        unsafe { own.start_untracked(entry.user_data(NOTIFICATION).flags(Flags::SKIP_SUCCESS)) };
        self.oldest.update(|oldest| oldest.or_else(|| Some(Stopwatch::start())));
    }

    /// Returns whether a notification should be submitted before the next task runs.
    pub(super) fn is_due(&self) -> bool {
        self.oldest.get().is_some_and(|oldest| oldest.nanos() >= DELAY_NANOS)
    }

    pub(super) fn on_submit(&self) {
        self.oldest.set(None);
    }

    /// Wakes every core that a failed notification may have been meant for.
    pub(super) fn on_failure(&self) {
        self.recipients.borrow().values().for_each(|inbox| inbox.signal_eventfd());
    }
}

/// The core's end of its inbox. It keeps a read of the eventfd in flight.
pub(super) struct InboxReader {
    inbox: Arc<Inbox>,
    counter: Cell<u64>,
    ring: Rc<Ring>,
}

impl InboxReader {
    pub(super) fn new(ring: &Rc<Ring>) -> io::Result<Rc<InboxReader>> {
        // SAFETY: no pointer is involved.
        let eventfd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        if eventfd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the kernel has just created the descriptor, and nothing else owns it.
        let eventfd = unsafe { File::from_raw_fd(eventfd) };
        let target = (ring.mode() == RingMode::Full).then(|| ring.duplicate_fd()).transpose()?;
        let inbox = Inbox { tasks: WakeQueue::default(), eventfd, ring: target };
        Ok(Rc::new(InboxReader { inbox: Arc::new(inbox), counter: Cell::new(0), ring: Rc::clone(ring) }))
    }

    pub(super) fn inbox(&self) -> Arc<Inbox> {
        Arc::clone(&self.inbox)
    }

    /// Starts the read of the eventfd.
    pub(super) fn start(self: &Rc<Self>, ring: &Ring) {
        let entry = opcode::Read::new(Fd(self.inbox.eventfd.as_raw_fd()), self.counter.as_ptr().cast(), 8).build();
        // SAFETY: the reader owns the descriptor and the counter, which nothing else accesses.
        unsafe { ring.start(Rc::clone(self) as Rc<dyn Handler>, 0, entry) };
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inbox.tasks.is_empty()
    }

    /// Marks the core as sleeping. Returns false if a task was woken and the core must not sleep.
    pub(super) fn prepare_sleep(&self) -> bool {
        self.inbox.tasks.prepare_sleep()
    }

    pub(super) fn finish_sleep(&self) {
        self.inbox.tasks.finish_sleep();
    }

    /// Passes the ids of the woken tasks to `schedule`.
    pub(super) fn drain(&self, mut schedule: impl FnMut(usize)) {
        self.inbox.tasks.drain(|task| {
            add(&self.ring.metrics().remote_wakes_total, 1);
            schedule(task);
        });
    }
}

impl Handler for InboxReader {
    fn complete(self: Rc<Self>, ring: &Ring, completion: Completion) {
        if !ring.is_closing() {
            assert!(completion.result > 0 || completion.is_retryable(), "failed to read the eventfd: {completion:?}");
            self.start(ring);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{on_rings, until};
    use super::*;

    #[test]
    fn a_failed_notification_is_repeated_through_the_eventfd() {
        on_rings(|ring| async move {
            let reader = InboxReader::new(&ring).expect("an eventfd");
            reader.start(&ring);
            let not_a_ring = reader.inbox.eventfd.as_raw_fd();
            ring.notifier().notify(&ring, &reader.inbox, not_a_ring);
            until(|| reader.counter.get() == 1).await;
        });
    }
}
