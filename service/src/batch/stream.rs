//! `BatchCommands`: many commands in one message, each answered once, in whatever order they are ready.
//!
//! One task reads and starts the commands; answers gather in a queue and leave together, as many as are ready. A stream
//! has a bound on commands in flight: above it nothing more is read until some are answered. Pessimistic locks do not count until
//! they have an answer: they may wait for transactions whose commits come behind them. They have a bound of their own, above which
//! they are refused.
//!
//! A `grpc-timeout` is the stream's: when it passes, the stream ends, and with it whatever is in flight. It is no deadline
//! of a command; that is in the command's own context (`max_execution_duration_ms`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use executor::{Class, Notify, Task};
use futures_util::FutureExt as _;
use prost::Message as _;
use proto::rpc::{Code, RawInbound, RawOutbound, Status};
use proto::shallow::{self, Command, tag};
use proto::{kvrpcpb, tikvpb};

use super::{Together, gather};
use crate::metrics::count;
use crate::response::refusal;
use crate::router::region_of;
use crate::{TikvService, command, errors, undetermined};
use shard::{Answered, RegionError};

/// Commands of one stream that may be in flight.
const IN_FLIGHT_MAX: usize = 4096;
/// Pessimistic locks of one stream that may be without an answer besides.
const LOCKS_MAX: usize = 16_384;
/// Answers in one message, as TiKV groups them.
const ANSWERS_PER_MESSAGE: usize = 128;
/// Bytes of answers in one message, the last one apart.
const BYTES_PER_MESSAGE: usize = 1 << 20;
/// Time between health reports on a stream.
const HEALTH_PERIOD: Duration = Duration::from_secs(1);

/// Longest delay of an answer to `Empty`: a day, which clocks can count.
const DELAY_MS_MAX: u64 = 24 * 3600 * 1000;

/// What the commands of one stream share.
struct Stream {
    service: Rc<TikvService>,
    answers: RefCell<VecDeque<Command>>,
    answered: Notify,
    room: Notify,
    in_flight: Cell<usize>,
    /// Pessimistic locks among them that have no answer yet.
    locks: Cell<usize>,
    reading: Cell<bool>,
    /// Answers that the client wants late. A client chooses how late, so they end with the stream.
    delayed: RefCell<BTreeMap<u64, Task<()>>>,
    next_delayed: Cell<u64>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        for task in std::mem::take(self.delayed.get_mut()).into_values() {
            task.cancel();
        }
    }
}

impl Stream {
    fn answer(&self, id: u64, tag: u32, body: Bytes) {
        if tag == tag::PESSIMISTIC_LOCK {
            self.locks.set(self.locks.get() - 1);
        }
        self.answers.borrow_mut().push_back(Command { id, tag, body });
        self.answered.notify();
    }

    /// Answers with the result of a unary call. client-go takes a response without a command for a failed call.
    fn answer_call(&self, id: u64, tag: u32, result: Result<Bytes, Status>) {
        match result {
            Ok(body) => self.answer(id, tag, body),
            Err(status) if status.code == Code::Unavailable => self.answer(id, 0, Bytes::new()),
            Err(status) => {
                self.answer(id, tag, refusal(&proto::errorpb::Error { message: status.message, ..Default::default() }));
            }
        }
    }
}

/// Serves one stream until the client closes it and all answers have left.
pub(crate) async fn serve(
    service: Rc<TikvService>,
    mut inbound: Box<dyn RawInbound>,
    outbound: Rc<dyn RawOutbound>,
) -> Result<(), Status> {
    let stream = Rc::new(Stream {
        service,
        answers: RefCell::default(),
        answered: Notify::new(),
        room: Notify::new(),
        in_flight: Cell::new(0),
        locks: Cell::new(0),
        reading: Cell::new(true),
        delayed: RefCell::default(),
        next_delayed: Cell::new(0),
    });
    let reader = async {
        let result = read(&stream, &mut inbound).await;
        stream.reading.set(false);
        stream.answered.notify();
        result
    };
    let (read, written) = futures_util::join!(reader, write(&stream, outbound));
    read.and(written)
}

async fn read(stream: &Rc<Stream>, inbound: &mut Box<dyn RawInbound>) -> Result<(), Status> {
    loop {
        while stream.in_flight.get() - stream.locks.get() >= IN_FLIGHT_MAX {
            stream.room.notified().await;
        }
        let Some(message) = poll_fn(|cx| inbound.poll_message(cx)).await else { return Ok(()) };
        let message = message?;
        count(&stream.service.metrics.batches);
        let commands = shallow::batch_commands(&message).map_err(Status::from)?;
        start(stream, commands)?;
    }
}

/// Starts the commands of one message: those of this core, where puts and gets go together, and those of each other core in one letter.
fn start(stream: &Rc<Stream>, commands: Vec<Command>) -> Result<(), Status> {
    let arrived = executor::now();
    let service = &stream.service;
    // Before any of them is started: a message for another cluster ends the stream, and nothing of it is done.
    for command in commands.iter().filter(|command| command::is_served(command.tag)) {
        service.check_cluster(&command.body)?;
    }
    let mut here = Vec::with_capacity(commands.len());
    stream.in_flight.set(stream.in_flight.get() + commands.len());
    for command in commands {
        if command.tag == tag::PESSIMISTIC_LOCK {
            stream.locks.set(stream.locks.get() + 1);
            if stream.locks.get() > LOCKS_MAX {
                let reason = "too many requests wait for locks".into();
                let error = errors::region_error(RegionError::ServerIsBusy { reason, backoff_ms: 100 });
                stream.answer(command.id, command.tag, refusal(&error));
                continue;
            }
        }
        if command.tag == tag::EMPTY {
            start_empty(stream, command);
            continue;
        }
        if command.tag == tag::GET_HEALTH_FEEDBACK {
            let answer =
                kvrpcpb::GetHealthFeedbackResponse { health_feedback: Some(health(service)), ..Default::default() };
            stream.answer(command.id, command.tag, answer.encode_to_vec().into());
            continue;
        }
        if !command::is_served(command.tag) {
            // An answer without a command: the client learns that we do not know it.
            stream.answer(command.id, 0, Bytes::new());
            continue;
        }
        let Ok(region) = region_of(&command.body) else {
            answer_malformed(stream, &command);
            continue;
        };
        let core = service.host.route(region);
        if core == service.host.core {
            here.push(command);
        } else {
            start_there(stream, core, command, arrived);
        }
    }
    let (groups, alone) = gather(here, |command| (command.tag == tag::RAW_PUT).then_some(&command.body));
    groups.into_iter().for_each(|puts| start_puts(stream, puts, arrived));
    let (groups, alone) = gather(alone, |command| (command.tag == tag::RAW_GET).then_some(&command.body));
    groups.into_iter().for_each(|gets| start_gets(stream, gets, arrived));
    alone.into_iter().for_each(|command| start_here(stream, command, arrived));
    Ok(())
}

fn start_empty(stream: &Rc<Stream>, command: Command) {
    let request = tikvpb::BatchCommandsEmptyRequest::decode(command.body).unwrap_or_default();
    let answer = tikvpb::BatchCommandsEmptyResponse { test_id: request.test_id }.encode_to_vec();
    if request.delay_time == 0 {
        return stream.answer(command.id, tag::EMPTY, answer.into());
    }
    let number = stream.next_delayed.get();
    stream.next_delayed.set(number + 1);
    let weak = Rc::downgrade(stream);
    let task = executor::spawn_local(Class::Foreground, async move {
        executor::sleep(Duration::from_millis(request.delay_time.min(DELAY_MS_MAX))).await;
        if let Some(stream) = weak.upgrade() {
            stream.delayed.borrow_mut().remove(&number);
            stream.answer(command.id, tag::EMPTY, answer.into());
        }
    });
    stream.delayed.borrow_mut().insert(number, task);
}

fn answer_malformed(stream: &Stream, command: &Command) {
    let error = proto::errorpb::Error { message: "the request cannot be decoded".into(), ..Default::default() };
    stream.answer(command.id, command.tag, refusal(&error));
}

/// Runs a command on this core. If it ends at once, as reads from memory do, no task is made.
fn start_here(stream: &Rc<Stream>, command: Command, arrived: Instant) {
    let mut work = stream.service.execute(command.tag, command.body.clone(), arrived, None);
    match (&mut work).now_or_never() {
        Some(answered) => finish(stream, command, answered, arrived),
        None => {
            let stream = stream.clone();
            executor::spawn_local(Class::Foreground, async move {
                let answered = work.await;
                finish(&stream, command, answered, arrived);
            });
        }
    }
}

/// Runs raw puts on this core as one write, or each by itself if that is refused.
fn start_puts(stream: &Rc<Stream>, puts: Together<Command>, arrived: Instant) {
    let stream = stream.clone();
    executor::spawn_local(Class::Foreground, async move {
        match stream.service.put_together(&puts, |command| &command.body, arrived).await {
            Some(answer) => {
                puts.requests.iter().for_each(|command| stream.answer(command.id, command.tag, answer.clone()));
            }
            None => puts.requests.into_iter().for_each(|command| start_here(&stream, command, arrived)),
        }
    });
}

/// Answers raw gets of this core from one read view, or each by itself as far as that does not do.
fn start_gets(stream: &Rc<Stream>, gets: Together<Command>, arrived: Instant) {
    let answers = stream.service.get_together(&gets, |command| &command.body, arrived);
    for (command, answer) in gets.requests.into_iter().zip(answers) {
        match answer {
            Some(answer) => stream.answer(command.id, command.tag, answer),
            None => start_here(stream, command, arrived),
        }
    }
}

fn start_there(stream: &Rc<Stream>, core: base::CoreId, command: Command, arrived: Instant) {
    count(&stream.service.metrics.hops);
    let (weak, kept) = (Rc::downgrade(stream), command.clone());
    let then = move |answered| {
        if let Some(stream) = weak.upgrade() {
            finish(&stream, kept, answered, arrived);
        }
    };
    if stream.service.host.ask(core, (command.tag, command.body.clone()), arrived, None, then).is_err() {
        again(stream, command, arrived);
    }
}

fn finish(stream: &Rc<Stream>, command: Command, answered: Answered, arrived: Instant) {
    match answered {
        Answered::Bytes(body) => stream.answer(command.id, command.tag, body),
        Answered::Undetermined => stream.answer_call(command.id, command.tag, undetermined::response(command.tag)),
        Answered::Malformed(_) => answer_malformed(stream, &command),
        Answered::Moving(_) => again(stream, command, arrived),
    }
}

/// The region is on its way: the unary path waits and asks again.
fn again(stream: &Rc<Stream>, command: Command, arrived: Instant) {
    let stream = stream.clone();
    executor::spawn_local(Class::Foreground, async move {
        executor::sleep(Duration::from_millis(1)).await;
        let Command { id, tag, body } = command;
        stream.answer_call(id, tag, stream.service.call(tag, body, arrived, None).await);
    });
}

/// Sends answers as they get ready, all that there are in one message.
async fn write(stream: &Rc<Stream>, outbound: Rc<dyn RawOutbound>) -> Result<(), Status> {
    let mut health_sent: Option<Instant> = None;
    loop {
        let answers = take_answers(stream);
        if answers.is_empty() {
            if !stream.reading.get() && stream.in_flight.get() == 0 {
                return Ok(());
            }
            stream.answered.notified().await;
            continue;
        }
        let now = executor::now();
        // client-go takes the feedback that it asked for from the enclosing message.
        let is_requested = answers.iter().any(|answer| answer.tag == tag::GET_HEALTH_FEEDBACK);
        let due = is_requested || health_sent.is_none_or(|sent| now.since(sent) >= HEALTH_PERIOD);
        let health = due.then(|| health(&stream.service));
        if due {
            health_sent = Some(now);
        }
        let mut message = Some(shallow::encode_batch_response(&answers, health.as_ref()));
        count(&stream.service.metrics.batch_answers);
        poll_fn(|cx| outbound.poll_send(cx, &mut message)).await?;
        stream.in_flight.set(stream.in_flight.get() - answers.len());
        stream.room.notify();
    }
}

fn take_answers(stream: &Stream) -> Vec<Command> {
    let mut queue = stream.answers.borrow_mut();
    let mut bytes = 0;
    let mut count = 0;
    for answer in queue.iter().take(ANSWERS_PER_MESSAGE) {
        if count > 0 && bytes + answer.body.len() > BYTES_PER_MESSAGE {
            break;
        }
        bytes += answer.body.len();
        count += 1;
    }
    queue.drain(..count).collect()
}

/// From 1 (healthy) to 100. Clients send replica reads elsewhere while it is high.
fn slow_score(service: &TikvService) -> i32 {
    let node = &service.host.node;
    match (node.stalls.load(Ordering::Relaxed) > 0, node.storage.is_throttled()) {
        (true, _) => 100,
        // The lowest score at which client-go prefers other replicas.
        (false, true) => 80,
        (false, false) => 1,
    }
}

/// The store's health as clients are told.
pub(crate) fn health(service: &TikvService) -> kvrpcpb::HealthFeedback {
    kvrpcpb::HealthFeedback {
        store_id: service.host.node.store.0,
        feedback_seq_no: executor::unix_time().millis(),
        slow_score: slow_score(service),
    }
}
