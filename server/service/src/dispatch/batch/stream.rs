//! The `BatchCommands` stream. A message carries many commands, and their responses are sent in completion order.
//!
//! One task reads commands into the stream's [`Intake`] and starts them. It yields regularly, so that the connection
//! reads more and sends responses. These are queued and sent in batches. No command starts while too many are in flight.
//! Pending pessimistic lock requests do not count, because they may wait for commits that come later in the stream.
//! They have a separate limit, above which they are rejected.
//!
//! All that a stream holds is charged to its connection's share of the request quota. It starts fewer commands and reads
//! less ahead as that quota fills.
//!
//! `grpc-timeout` applies to the stream: when it expires, the stream and its commands in flight end. A command's own
//! deadline is `max_execution_duration_ms` in its context.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use base::quota::{Charge, Quota, SMALL_BYTES, Share};
use base::{CancelOnDrop, Cancellation, Instant};
use bytes::Bytes;
use executor::{Class, Notify, Task};
use proto::rpc::{Code, LocalFuture, RawInbound, RawOutbound, Status};
use proto::shallow::{self, Command, StoreStatus, tag};
use shard::{Origin, RequestTimes};

use super::held::HeldRejections;
use super::start::{start_single, start_slice};
use crate::TikvService;
use crate::state::intake::{Intake, Parsed, Received};
use crate::state::metrics::count;
use crate::types::command;
use crate::types::response::{encode_region_error, text_error};
use crate::types::response_quota::COUNTED_MIN;

/// No more commands start while a stream has this many in flight.
const IN_FLIGHT_MAX: usize = 4096;
/// A stream may have this many in flight even if the quota is exhausted.
const IN_FLIGHT_MIN: usize = 64;
/// The charge for a command in flight, which stands for its task and then for its small response.
const COMMAND_BYTES: u64 = COUNTED_MIN as u64;
/// A stream reads ahead up to this part of the free quota.
const READ_AHEAD_DIVISOR: u64 = 16;
/// A stream stops reading ahead while this many responses wait for its client.
const UNSENT_MAX: usize = 1024;
/// How long a stream starts commands before it yields.
const RUN_TIME_MAX: Duration = Duration::from_micros(500);
/// A larger message is split into commands in the blocking pool.
const PARSED_ON_CORE_MAX: usize = 256 << 10;
/// Maximum number of responses per message, as in TiKV.
const RESPONSES_PER_MESSAGE: usize = 128;
/// Maximum size of the responses in a message. A single response may exceed it.
const BYTES_PER_MESSAGE: usize = 1 << 20;
/// Interval of health feedback on a stream.
const HEALTH_PERIOD: Duration = Duration::from_secs(1);

/// The state that a stream shares with the tasks of its commands.
pub(super) struct Stream {
    pub(super) service: Rc<TikvService>,
    /// The user, if its commands must be authorized.
    pub(super) caller: Option<Rc<net::Caller>>,
    pub(super) origin: Origin,
    responses: RefCell<VecDeque<Command>>,
    response_ready: Notify,
    capacity_freed: Notify,
    /// The commands that have left the intake and whose responses have not been sent.
    pub(super) in_flight: Cell<usize>,
    /// The pessimistic lock requests among `in_flight` that have no response yet.
    pub(super) locks: Cell<usize>,
    pub(super) held: HeldRejections,
    share: Rc<Share>,
    /// For the commands in flight and the held rejections.
    charge: RefCell<Charge>,
    is_reading: Cell<bool>,
    /// Set once the stream has ended.
    cancellation: Cancellation,
    /// Delayed responses to `Empty`. The client chooses the delay, so these tasks are cancelled with the stream.
    pub(super) delayed: RefCell<BTreeMap<u64, Task<()>>>,
    pub(super) next_delayed: Cell<u64>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        for task in std::mem::take(self.delayed.get_mut()).into_values() {
            task.cancel();
        }
    }
}

impl Stream {
    pub(super) fn respond(&self, id: u64, tag: u32, body: Bytes) {
        self.respond_as(id, tag, tag, body);
    }

    /// Responds to a command of type `tag` with a response of type `response_tag`.
    fn respond_as(&self, id: u64, tag: u32, response_tag: u32, body: Bytes) {
        if tag == tag::PESSIMISTIC_LOCK {
            self.locks.set(self.locks.get() - 1);
        }
        let mut responses = self.responses.borrow_mut();
        responses.push_back(Command { id, tag: response_tag, body });
        // The writer waits only after it has emptied the queue.
        if responses.len() == 1 {
            self.response_ready.notify();
        }
    }

    /// Returns the times of a command that was read at `arrived`.
    pub(super) fn times(&self, arrived: Instant) -> RequestTimes {
        RequestTimes { arrived, queued: arrived, deadline: None, origin: self.origin }
    }

    pub(super) fn cancellation_of(&self, tag: u32) -> Option<Cancellation> {
        command::is_long_read(tag).then(|| self.cancellation.clone())
    }

    /// Returns how many more commands may start.
    pub(super) fn capacity(&self) -> usize {
        let limit = ((self.share.allowance() / COMMAND_BYTES) as usize).clamp(IN_FLIGHT_MIN, IN_FLIGHT_MAX);
        limit.saturating_sub(self.in_flight.get() - self.locks.get())
    }

    /// Sends a rejection after `hold_ms`. Meanwhile its command takes no capacity.
    pub(super) fn reject(self: &Rc<Self>, id: u64, tag: u32, body: Bytes, hold_ms: u32) {
        if hold_ms == 0 || !self.held.has_space(self.share.allowance()) {
            return self.respond(id, tag, body);
        }
        self.in_flight.update(|commands| commands - 1);
        self.locks.update(|locks| locks - usize::from(tag == tag::PESSIMISTIC_LOCK));
        self.capacity_freed.notify();
        if self.held.push(Command { id, tag, body }, executor::now() + Duration::from_millis(hold_ms.into())) {
            executor::spawn_local(Class::Foreground, self.clone().send_held());
        }
    }

    async fn send_held(self: Rc<Self>) {
        while let Some(due) = self.held.next_due().await {
            self.in_flight.update(|commands| commands + due.len());
            self.responses.borrow_mut().extend(due);
            self.response_ready.notify();
        }
    }

    fn update_charge(&self) {
        let commands = (self.in_flight.get() - self.locks.get()) as u64;
        self.charge.borrow_mut().set(in_steps(commands * COMMAND_BYTES + self.held.bytes()));
    }

    /// Responds with the result of a unary call. `Unavailable` and `PermissionDenied` become a response without a
    /// command (tag 0), which client-go treats as a failed call.
    pub(super) fn respond_with_result(&self, id: u64, tag: u32, result: Result<Bytes, Status>) {
        match result {
            Ok(body) => self.respond(id, tag, body),
            Err(Status { code: Code::Unavailable | Code::PermissionDenied, .. }) => {
                self.respond_as(id, tag, 0, Bytes::new())
            }
            Err(status) => self.respond(id, tag, encode_region_error(tag, &text_error(status.message))),
        }
    }
}

/// Rounds a charge down, so that a lightly used stream never has to change it.
fn in_steps(bytes: u64) -> u64 {
    bytes - bytes % SMALL_BYTES
}

/// Serves one stream until the client closes it and all responses are sent.
pub(crate) async fn serve(
    service: Rc<TikvService>,
    caller: Option<Rc<net::Caller>>,
    origin: Origin,
    mut inbound: Box<dyn RawInbound>,
    outbound: Rc<dyn RawOutbound>,
) -> Result<(), Status> {
    let client = CancelOnDrop::default();
    let share =
        inbound.take_charge().map_or_else(|| Share::new(&Quota::new(u64::MAX)), |charge| charge.share().clone());
    let stream = Rc::new(Stream {
        cancellation: client.0.clone(),
        service,
        caller,
        origin,
        responses: RefCell::default(),
        response_ready: Notify::new(),
        capacity_freed: Notify::new(),
        in_flight: Cell::new(0),
        locks: Cell::new(0),
        held: HeldRejections::default(),
        charge: Charge::new(&share).into(),
        share,
        is_reading: Cell::new(true),
        delayed: RefCell::default(),
        next_delayed: Cell::new(0),
    });
    let reader = async {
        let result = read(&stream, inbound).await;
        stream.is_reading.set(false);
        stream.response_ready.notify();
        result
    };
    let (read, written) = futures_util::join!(reader, write(&stream, outbound));
    read.and(written)
}

type Parsing = LocalFuture<Result<Parsed, Status>>;

/// The receiving side of a stream.
struct Reader<'a> {
    stream: &'a Rc<Stream>,
    inbound: Box<dyn RawInbound>,
    /// A large message in the blocking pool. Later ones stay unread meanwhile.
    parsing: Option<(Parsing, Option<Charge>)>,
    intake: Intake,
    intake_charge: Charge,
    /// Local commands of the latest slice that have not started. They count as in flight.
    singles: VecDeque<Received>,
    /// How the inbound stream ended. The commands that were read before still run.
    end: Option<Result<(), Status>>,
}

async fn read(stream: &Rc<Stream>, inbound: Box<dyn RawInbound>) -> Result<(), Status> {
    let (intake, intake_charge) = (Intake::new(stream.service.read_ahead.clone()), Charge::new(&stream.share));
    let mut reader =
        Reader { stream, inbound, parsing: None, intake, intake_charge, singles: VecDeque::new(), end: None };
    loop {
        let mut freed = std::pin::pin!(stream.capacity_freed.notified());
        let step = poll_fn(|cx| match reader.poll(cx) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending if reader.is_blocked() => freed.as_mut().poll(cx).map(|()| None),
            Poll::Pending => Poll::Pending,
        });
        if let Some(result) = step.await {
            return result;
        }
    }
}

impl Reader<'_> {
    /// Reads the available messages, and starts commands for a limited time. Unless [`Reader::is_blocked`], the task is
    /// woken when there is more to do.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let now = executor::now();
        let is_drained = self.read_messages(cx, now);
        self.start_commands(now);
        self.intake_charge.set(in_steps(self.intake.bytes()));
        self.stream.update_charge();
        if self.intake.is_empty()
            && self.singles.is_empty()
            && let Some(result) = self.end.take()
        {
            return Poll::Ready(result);
        }
        if self.can_start() || (!is_drained && self.can_read()) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn can_read(&self) -> bool {
        let has_space = self.intake.bytes() < SMALL_BYTES.max(self.stream.share.allowance() / READ_AHEAD_DIVISOR);
        self.end.is_none() && has_space && self.stream.responses.borrow().len() < UNSENT_MAX
    }

    fn can_start(&self) -> bool {
        !self.singles.is_empty() || (!self.intake.is_empty() && self.stream.capacity() > 0)
    }

    /// Returns whether the reader waits for responses to be sent.
    fn is_blocked(&self) -> bool {
        !self.can_start() && (!self.intake.is_empty() || !self.can_read())
    }

    /// Returns whether all available messages were read.
    fn read_messages(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        while self.can_read() {
            if let Some((parsing, charge)) = &mut self.parsing {
                let Poll::Ready(parsed) = parsing.as_mut().poll(cx) else { return true };
                self.end = parsed.map(|parsed| self.intake.append(parsed, charge.take())).err().map(Err);
                self.parsing = None;
                continue;
            }
            match self.inbound.poll_message(cx) {
                Poll::Pending => return true,
                Poll::Ready(None) => self.end = Some(Ok(())),
                Poll::Ready(Some(message)) => {
                    self.end = message.and_then(|message| self.receive(&message, now)).err().map(Err);
                }
            }
        }
        false
    }

    fn receive(&mut self, message: &Bytes, arrived: Instant) -> Result<(), Status> {
        let service = &self.stream.service;
        count(&service.metrics.batches);
        let charge = self.inbound.take_charge().filter(|_| message.len() >= COUNTED_MIN);
        if message.len() > PARSED_ON_CORE_MAX {
            self.parsing = Some((Box::pin(parse_in_pool(service.clone(), message.clone(), arrived)), charge));
            return Ok(());
        }
        // A message for another cluster closes the stream before any of its commands starts.
        let check = |header: &_| service.check_cluster(header);
        self.intake.push(shallow::batch_commands(message)?, (message.len(), charge), arrived, check)
    }

    fn start_commands(&mut self, started: Instant) {
        let mut now = started;
        while self.can_start() && now.since(started) < RUN_TIME_MAX {
            match self.singles.pop_front() {
                Some(received) => start_single(self.stream, received, now),
                None => start_slice(self.stream, &mut self.intake, &mut self.singles, now),
            }
            if self.can_start() {
                now = executor::now();
            }
        }
    }
}

async fn parse_in_pool(service: Rc<TikvService>, message: Bytes, arrived: Instant) -> Result<Parsed, Status> {
    let parse = move || shallow::batch_commands(&message).map(|commands| Parsed::new(commands, arrived));
    let parsed = executor::blocking(Class::Foreground, parse).await?;
    parsed.headers().try_for_each(|header| service.check_cluster(header))?;
    Ok(parsed)
}

/// Sends responses as they become ready, batching those that are queued.
async fn write(stream: &Rc<Stream>, outbound: Rc<dyn RawOutbound>) -> Result<(), Status> {
    let mut health_sent: Option<Instant> = None;
    loop {
        let responses = take_responses(stream);
        if responses.is_empty() {
            if !stream.is_reading.get() && stream.in_flight.get() == 0 && stream.held.bytes() == 0 {
                return Ok(());
            }
            stream.response_ready.notified().await;
            continue;
        }
        let now = executor::now();
        // client-go reads the health feedback from the batch message, not from the `GetHealthFeedback` response in it.
        let is_requested = responses.iter().any(|response| response.tag == tag::GET_HEALTH_FEEDBACK);
        let due = is_requested || health_sent.is_none_or(|sent| now.since(sent) >= HEALTH_PERIOD);
        let status = due.then(|| {
            health_sent = Some(now);
            StoreStatus {
                transport_layer_load: stream.service.transport_load(),
                health_feedback: stream.service.health(),
            }
        });
        let mut parts = shallow::encode_batch_response(&responses, status.as_ref());
        count(&stream.service.metrics.batch_responses);
        poll_fn(|cx| outbound.poll_send_parts(cx, &mut parts)).await?;
        stream.in_flight.set(stream.in_flight.get() - responses.len());
        stream.update_charge();
        stream.capacity_freed.notify();
    }
}

fn take_responses(stream: &Stream) -> Vec<Command> {
    let mut queue = stream.responses.borrow_mut();
    let mut bytes = 0;
    let mut count = 0;
    for response in queue.iter().take(RESPONSES_PER_MESSAGE) {
        if count > 0 && bytes + response.body.len() > BYTES_PER_MESSAGE {
            break;
        }
        bytes += response.body.len();
        count += 1;
    }
    queue.drain(..count).collect()
}
