//! The ring and the table of its operations in flight.
//!
//! An operation belongs to a [`Handler`], which owns the operation's buffers and descriptor. The table keeps the
//! handler alive until the last completion of the operation.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue};
use slab::Slab;

use super::buffers::ProvidedBuffers;
use super::inbox::{NOTIFICATION, Notifier};
use crate::system::affinity::CpuSet;
use crate::system::ring_setup::{self, RingMode};
use crate::types::CoreMetrics;
use crate::types::metrics::add;

/// The `user_data` of entries whose completion needs no handling.
pub(super) const IGNORED: u64 = u64::MAX;

/// The capacities of a ring. They do not limit the number of operations: the excess waits in memory.
#[derive(Clone, Copy, Debug, smart_default::SmartDefault)]
pub(crate) struct RingSizes {
    /// Entries of the submission queue; at least 2.
    #[default(256)]
    pub(crate) submissions: u32,
    #[default(1024)]
    pub(crate) completions: u32,
    /// Provided receive buffers; a power of two.
    #[default(64)]
    pub(crate) buffers: u16,
    #[default(16 << 10)]
    pub(crate) buffer_bytes: usize,
}

/// One completion of an operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    /// The tag that the handler gave the operation.
    pub(super) tag: u8,
    /// A count or a descriptor, or a negated error number.
    pub(super) result: i32,
    pub(super) flags: u32,
}

impl Completion {
    pub(super) fn count(self) -> io::Result<usize> {
        usize::try_from(self.result).map_err(|_| io::Error::from_raw_os_error(-self.result))
    }

    /// Returns whether the operation had no effect and can be retried.
    pub(super) fn is_retryable(self) -> bool {
        matches!(-self.result, libc::EINTR | libc::EAGAIN)
    }
}

/// The owner of operations.
pub(super) trait Handler {
    fn complete(self: Rc<Self>, ring: &Ring, completion: Completion);

    /// Queues the handler's operations. If [`Ring::defer`] asked for it, the event loop calls this once it has run its
    /// tasks, just before it submits.
    fn flush(self: Rc<Self>, _ring: &Ring) {}

    /// Returns whether a stopping core waits for the handler's operations instead of cancelling them.
    fn runs_to_completion(&self) -> bool {
        false
    }
}

/// Identifies an operation by a serial number (high bits) and its table index (low bits), so that a late cancellation
/// cannot hit a newer operation with the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpId(u64);

struct Op {
    id: OpId,
    handler: Rc<dyn Handler>,
    tag: u8,
}

/// An entry that is not in the submission queue yet.
struct Queued {
    entry: squeue::Entry,
    /// See [`Ring::start_inline`].
    is_inline: bool,
}

pub(super) struct Ring {
    uring: RefCell<IoUring>,
    /// Present in [`RingMode::Full`].
    buffers: Option<ProvidedBuffers>,
    ops: RefCell<Slab<Op>>,
    serial: Cell<u32>,
    queued: RefCell<VecDeque<Queued>>,
    /// The handlers whose `flush` is due.
    deferred: RefCell<VecDeque<Rc<dyn Handler>>>,
    /// Whether a queued operation should be submitted before the next task runs.
    is_urgent: Cell<bool>,
    notifier: Notifier,
    is_closing: Cell<bool>,
    metrics: Rc<CoreMetrics>,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Ring>>> = const { RefCell::new(None) };
}

impl Ring {
    pub(super) fn new(
        mode: RingMode,
        sizes: RingSizes,
        worker_cpus: &CpuSet,
        metrics: Rc<CoreMetrics>,
    ) -> io::Result<Rc<Ring>> {
        let uring = ring_setup::create(mode, sizes.submissions, sizes.completions)?;
        // This fails before Linux 5.14, where the workers then stay on the core's CPU.
        let _ = uring.submitter().register_iowq_aff(&worker_cpus.mask());
        let buffers = match mode {
            RingMode::Full => Some(ProvidedBuffers::register(&uring, sizes.buffers, sizes.buffer_bytes)?),
            RingMode::Basic => None,
        };
        Ok(Rc::new(Ring {
            uring: RefCell::new(uring),
            buffers,
            ops: RefCell::default(),
            serial: Cell::new(0),
            queued: RefCell::default(),
            deferred: RefCell::default(),
            is_urgent: Cell::new(false),
            notifier: Notifier::default(),
            is_closing: Cell::new(false),
            metrics,
        }))
    }

    pub(super) fn set_current(ring: Option<Rc<Ring>>) {
        CURRENT.set(ring);
    }

    pub(super) fn try_current() -> Option<Rc<Ring>> {
        CURRENT.try_with(|ring| ring.borrow().clone()).ok().flatten()
    }

    pub(super) fn current() -> Rc<Ring> {
        Ring::try_current().expect("called on an io_uring core")
    }

    pub(super) fn mode(&self) -> RingMode {
        if self.buffers.is_some() { RingMode::Full } else { RingMode::Basic }
    }

    pub(super) fn buffers(&self) -> Option<&ProvidedBuffers> {
        self.buffers.as_ref()
    }

    pub(super) fn notifier(&self) -> &Notifier {
        &self.notifier
    }

    pub(super) fn metrics(&self) -> &CoreMetrics {
        &self.metrics
    }

    /// Returns whether the core is stopping. Only handlers that run to completion may then start operations.
    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.get()
    }

    /// Returns a descriptor of this ring, to which other rings can post completions.
    pub(super) fn duplicate_fd(&self) -> io::Result<OwnedFd> {
        let uring = self.uring.borrow();
        // SAFETY: the ring keeps its descriptor open while it is borrowed.
        unsafe { BorrowedFd::borrow_raw(uring.as_raw_fd()) }.try_clone_to_owned()
    }

    /// Queues an operation for the next submission.
    ///
    /// # Safety
    /// `handler` must own the memory and the descriptor that `entry` refers to, and must leave them untouched until the
    /// operation's last completion.
    pub(super) unsafe fn start(&self, handler: Rc<dyn Handler>, tag: u8, entry: squeue::Entry) -> OpId {
        self.enqueue(handler, tag, entry, false)
    }

    /// [`Ring::start`] for an *inline* operation: one that always completes during its submission. If the same
    /// `io_uring_enter` also waits, the operation's success does not wake the core, but its failure does. Only in
    /// [`RingMode::Full`].
    ///
    /// # Safety
    /// As for [`Ring::start`].
    pub(super) unsafe fn start_inline(&self, handler: Rc<dyn Handler>, tag: u8, entry: squeue::Entry) -> OpId {
        assert_eq!(self.mode(), RingMode::Full);
        self.enqueue(handler, tag, entry, true)
    }

    /// Queues an operation without a handler.
    ///
    /// # Safety
    /// What `entry` refers to must live as long as the ring.
    pub(super) unsafe fn start_untracked(&self, entry: squeue::Entry) {
        self.queued.borrow_mut().push_back(Queued { entry, is_inline: false });
    }

    fn enqueue(&self, handler: Rc<dyn Handler>, tag: u8, entry: squeue::Entry, is_inline: bool) -> OpId {
        let mut ops = self.ops.borrow_mut();
        let slot = ops.vacant_entry();
        self.serial.set(self.serial.get().wrapping_add(1));
        let id = OpId(u64::from(self.serial.get()) << 32 | slot.key() as u64);
        slot.insert(Op { id, handler, tag });
        self.queued.borrow_mut().push_back(Queued { entry: entry.user_data(id.0), is_inline });
        id
    }

    /// Requests cancellation of an operation. The operation still completes, with `ECANCELED` or with its result.
    pub(super) fn cancel(&self, op: OpId) {
        let mut entry = opcode::AsyncCancel::new(op.0).build().user_data(IGNORED);
        if self.mode() == RingMode::Full {
            entry = entry.flags(squeue::Flags::SKIP_SUCCESS);
        }
        self.queued.borrow_mut().push_back(Queued { entry, is_inline: false });
    }

    /// Schedules a call of [`Handler::flush`] for when the event loop has run its tasks.
    pub(super) fn defer(&self, handler: Rc<dyn Handler>) {
        self.deferred.borrow_mut().push_back(handler);
    }

    /// Makes the event loop submit the queued operations before it runs the next task.
    pub(super) fn set_urgent(&self) {
        self.is_urgent.set(true);
    }

    pub(super) fn has_urgent(&self) -> bool {
        self.is_urgent.get() || self.notifier.is_due()
    }

    pub(super) fn has_unsubmitted(&self) -> bool {
        !self.queued.borrow().is_empty() || !self.deferred.borrow().is_empty()
    }

    /// Lets the deferred handlers queue their operations.
    pub(super) fn flush(&self) {
        loop {
            let Some(handler) = self.deferred.borrow_mut().pop_front() else { return };
            handler.flush(self);
        }
    }

    /// Returns whether completions are pending in the queue or in the kernel. Makes no system call.
    pub(super) fn has_completions(&self) -> bool {
        let mut uring = self.uring.borrow_mut();
        !uring.completion().is_empty() || needs_enter(&mut uring)
    }

    /// Submits the queued operations, and makes the kernel post the completions that it holds. Skips the system call if
    /// there are neither.
    pub(super) fn submit(&self) {
        self.enter(false);
    }

    /// Submits the queued operations and sleeps until there is a completion to handle. May return early.
    pub(super) fn submit_and_wait(&self) {
        self.enter(true);
    }

    fn enter(&self, wait: bool) {
        self.is_urgent.set(false);
        self.notifier.on_submit();
        let mut uring = self.uring.borrow_mut();
        loop {
            let inline = self.fill_submission_queue(&mut uring);
            let is_last = self.queued.borrow().is_empty();
            let submissions = uring.submission().len() as u32;
            if !wait && submissions == 0 && !needs_enter(&mut uring) {
                return;
            }
            // Each inline operation posts a completion at once, so the wait must ask for one more than that.
            let wanted = if wait && is_last { inline + 1 } else { 0 };
            add(&self.metrics.ring_enters_total, 1);
            // SAFETY: the handlers own the resources of the submitted entries, and no extended argument is passed.
            let entered = unsafe {
                uring.submitter().enter::<libc::sigset_t>(submissions, wanted, EnterFlags::GETEVENTS.bits(), None)
            };
            match entered.map_err(|error| (error.raw_os_error(), error)) {
                Ok(_) if is_last => return,
                Ok(_) => {}
                // A signal, a completion queue overflow or a lack of kernel memory. Unsubmitted entries stay queued,
                // and the event loop retries after it has handled the completions.
                Err((Some(libc::EINTR | libc::EBUSY | libc::EAGAIN | libc::ENOMEM), _)) => return,
                Err((_, error)) => panic!("io_uring_enter failed: {error}"),
            }
        }
    }

    /// Moves queued entries to the submission queue while they fit. Returns the number of inline operations among them.
    fn fill_submission_queue(&self, uring: &mut IoUring) -> u32 {
        let (mut queued, mut queue, mut inline) = (self.queued.borrow_mut(), uring.submission(), 0);
        while queue.capacity() - queue.len() >= 2
            && let Some(Queued { entry, is_inline }) = queued.pop_front()
        {
            let pushed = if is_inline {
                inline += 1;
                // The linked no-op posts a completion only if the operation fails. That extra completion ends the wait.
                let linked_nop = opcode::Nop::new().build().user_data(IGNORED).flags(squeue::Flags::SKIP_SUCCESS);
                // SAFETY: the contract of `start_inline`.
                unsafe { queue.push_multiple(&[entry.flags(squeue::Flags::IO_LINK), linked_nop]) }
            } else {
                // SAFETY: the contract of `start`.
                unsafe { queue.push(&entry) }
            };
            pushed.expect("two entries are free");
        }
        inline
    }

    /// Passes the completions in the queue to their handlers. No system call.
    pub(super) fn reap(&self) {
        if self.uring.borrow_mut().submission().cq_overflow() {
            add(&self.metrics.ring_overflows_total, 1);
        }
        // The loop is bounded, because in `RingMode::Basic` the kernel keeps posting completions while it runs.
        let available = self.uring.borrow_mut().completion().len();
        for _ in 0..available {
            let entry = self.uring.borrow_mut().completion().next().expect("counted above");
            match entry.user_data() {
                IGNORED => {}
                NOTIFICATION => self.notifier.on_failure(),
                _ => self.dispatch(&entry),
            }
        }
    }

    fn dispatch(&self, entry: &cqueue::Entry) {
        let index = entry.user_data() as u32 as usize;
        let mut ops = self.ops.borrow_mut();
        assert_eq!(ops[index].id, OpId(entry.user_data()), "an operation stays in the table until its last completion");
        let (handler, tag) = if cqueue::more(entry.flags()) {
            (Rc::clone(&ops[index].handler), ops[index].tag)
        } else {
            let op = ops.remove(index);
            (op.handler, op.tag)
        };
        drop(ops);
        handler.complete(self, Completion { tag, result: entry.result(), flags: entry.flags() });
    }

    /// Submits the last sends, cancels all but the file operations, and waits until the kernel uses no buffer.
    pub(super) fn shut_down(&self) {
        self.flush();
        self.is_closing.set(true);
        let cancellable = |(_, op): (usize, &Op)| (!op.handler.runs_to_completion()).then_some(op.id);
        let ids: Vec<OpId> = self.ops.borrow().iter().filter_map(cancellable).collect();
        ids.into_iter().for_each(|id| self.cancel(id));
        // The first submission does not wait: inline operations may be all that is left.
        self.submit();
        self.reap();
        while !self.ops.borrow().is_empty() {
            self.submit_and_wait();
            self.reap();
        }
        // A notification that is still in flight may end with this ring.
        self.notifier.on_failure();
        self.flush();
    }

    #[cfg(test)]
    pub(super) fn ops_in_flight(&self) -> usize {
        self.ops.borrow().len()
    }
}

/// Returns whether the kernel holds completions that it posts only during `io_uring_enter`.
fn needs_enter(uring: &mut IoUring) -> bool {
    let queue = uring.submission();
    queue.taskrun() || queue.cq_overflow()
}
