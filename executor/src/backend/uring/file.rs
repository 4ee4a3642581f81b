//! Log files. The operations of one file run one at a time, in submission order.
//!
//! An operation is a sequence of steps, each of which starts when the previous one completes. An `fdatasync` is
//! therefore issued only after the whole write, and a short write is continued.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use io_uring::types::{Fd, FsyncFlags, Timespec};
use io_uring::{opcode, squeue};

use super::ring::{Completion, Handler, Ring};
use crate::system::direct_file::DirectFile;
use crate::types::AlignedBuf;
use crate::types::fault::{FaultAction, LogFault};
use crate::types::log::LogIo;

/// The maximum size of one read or write, because a completion's count is an `i32`.
const TRANSFER_MAX: usize = 1 << 30;

pub(crate) struct File {
    state: Rc<State>,
    ring: Rc<Ring>,
}

struct State {
    file: Arc<DirectFile>,
    /// The first one is in flight.
    ops: RefCell<VecDeque<Op>>,
    /// The duration of the delay that `LogFault` has injected. The kernel reads it for the timeout operation.
    delay: Cell<Timespec>,
}

struct Op {
    work: LogIo,
    step: Step,
    outcome: Rc<Outcome>,
}

#[derive(Clone, Copy)]
enum Step {
    /// Check for an injected fault before the write.
    Start,
    /// An injected delay. Afterwards the operation checks the fault again if `recheck` is set, or else proceeds.
    Delay {
        recheck: bool,
    },
    /// Read or write from this position of the buffer.
    Transfer(usize),
    Sync,
}

#[derive(Default)]
struct Outcome {
    result: Cell<Option<io::Result<AlignedBuf>>>,
    waker: Cell<Option<Waker>>,
}

/// The result of an operation. Dropping it does not stop the operation.
pub(crate) struct FileOp(Rc<Outcome>);

impl Future for FileOp {
    type Output = io::Result<AlignedBuf>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(result) = self.0.result.take() {
            return Poll::Ready(result);
        }
        self.0.waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}

impl File {
    pub(crate) fn new(file: Arc<DirectFile>) -> File {
        let state = State { file, ops: RefCell::default(), delay: Cell::new(Timespec::new()) };
        File { state: Rc::new(state), ring: Ring::current() }
    }

    pub(crate) fn start(&self, work: LogIo) -> FileOp {
        let outcome = Rc::new(Outcome::default());
        self.state.ops.borrow_mut().push_back(Op { work, step: Step::Start, outcome: Rc::clone(&outcome) });
        if self.state.ops.borrow().len() == 1 {
            self.state.advance(&self.ring);
        }
        FileOp(outcome)
    }
}

impl State {
    /// Starts the next step of the first operation, if there is one.
    fn advance(self: &Rc<Self>, ring: &Ring) {
        loop {
            let Some(entry) = self.ops.borrow_mut().front_mut().map(|op| self.next_entry(op)) else { return };
            match entry {
                Ok(entry) => {
                    // SAFETY: `self` owns the file, the delay and the buffer, whose heap memory does not move with the
                    // queue. None of them is touched before the completion.
                    unsafe { ring.start(Rc::clone(self) as Rc<dyn Handler>, 0, entry) };
                    return ring.set_urgent();
                }
                Err(error) => self.finish(Err(error)),
            }
        }
    }

    fn next_entry(&self, op: &mut Op) -> io::Result<squeue::Entry> {
        if matches!(op.step, Step::Start) {
            let injected = if op.work.is_read() { FaultAction::Proceed } else { LogFault::before_write() };
            op.step = match injected {
                FaultAction::Proceed => first_step(&op.work),
                FaultAction::Error(error) => return Err(error),
                FaultAction::Delay { duration, recheck } => {
                    self.delay.set(duration.into());
                    Step::Delay { recheck }
                }
            };
        }
        let fd = Fd(self.file.as_raw_fd());
        Ok(match (op.step, &mut op.work) {
            (Step::Delay { .. }, _) => opcode::Timeout::new(self.delay.as_ptr()).build(),
            (Step::Transfer(position), LogIo::Write { offset, bytes, .. }) => {
                let len = (bytes.len() - position).min(TRANSFER_MAX) as u32;
                opcode::Write::new(fd, bytes.as_mut_ptr().wrapping_add(position), len)
                    .offset(*offset + position as u64)
                    .build()
            }
            (Step::Transfer(position), LogIo::Read { offset, bytes }) => {
                let len = (bytes.len() - position).min(TRANSFER_MAX) as u32;
                opcode::Read::new(fd, bytes.as_mut_ptr().wrapping_add(position), len)
                    .offset(*offset + position as u64)
                    .build()
            }
            (Step::Sync, _) => opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build(),
            (Step::Start, _) | (Step::Transfer(_), LogIo::Sync) => unreachable!("see `first_step`"),
        })
    }

    fn finish(&self, result: io::Result<()>) {
        let Op { work, outcome, .. } = self.ops.borrow_mut().pop_front().expect("an operation was in flight");
        outcome.result.set(Some(result.map(|()| work.into_bytes())));
        if let Some(waker) = outcome.waker.take() {
            waker.wake();
        }
    }
}

fn first_step(work: &LogIo) -> Step {
    if matches!(work, LogIo::Sync) { Step::Sync } else { Step::Transfer(0) }
}

impl Op {
    /// Returns the step that follows the completed one, or `None` if the operation is done.
    fn next_step(&self, completion: Completion) -> io::Result<Option<Step>> {
        match self.step {
            Step::Start | Step::Delay { recheck: true } => Ok(Some(Step::Start)),
            Step::Delay { recheck: false } => Ok(Some(first_step(&self.work))),
            // A failed sync is never retried: the kernel may have dropped the pages that it could not write.
            Step::Sync => completion.count().map(|_| None),
            Step::Transfer(_) if completion.is_retryable() => Ok(Some(self.step)),
            Step::Transfer(position) => match completion.count()? {
                0 if self.work.is_read() => Err(io::ErrorKind::UnexpectedEof.into()),
                0 => Err(io::ErrorKind::WriteZero.into()),
                count if position + count < self.work.len() => Ok(Some(Step::Transfer(position + count))),
                _ => Ok(matches!(self.work, LogIo::Write { sync: true, .. }).then_some(Step::Sync)),
            },
        }
    }
}

impl Handler for State {
    fn complete(self: Rc<Self>, ring: &Ring, completion: Completion) {
        let next = self.ops.borrow()[0].next_step(completion);
        match next {
            Ok(Some(step)) => self.ops.borrow_mut()[0].step = step,
            done => self.finish(done.map(drop)),
        }
        self.advance(ring);
    }

    fn runs_to_completion(&self) -> bool {
        true
    }
}
