//! The `BatchCommands` stream. A message carries many commands, and their responses are sent in completion order.
//!
//! One task reads and starts commands. Responses are queued and sent in batches. Reading pauses while too many commands
//! are in flight. Pending pessimistic lock requests do not count, because they may wait for commits that come later in
//! the stream. They have a separate limit, above which they are rejected.
//!
//! `grpc-timeout` applies to the stream: when it expires, the stream and its commands in flight end. A command's own
//! deadline is `max_execution_duration_ms` in its context.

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

use super::{RequestGroup, group_by_context};
use crate::metrics::count;
use crate::response::{encode_region_error, text_error};
use crate::router::region_of;
use crate::{TikvService, command, errors, undetermined};
use shard::{RegionError, RemoteResponse};

/// Maximum number of commands in flight per stream.
const IN_FLIGHT_MAX: usize = 4096;
/// Maximum number of pending pessimistic lock requests per stream, in addition to `IN_FLIGHT_MAX`.
const LOCKS_MAX: usize = 16_384;
/// Maximum number of responses per message, as in TiKV.
const RESPONSES_PER_MESSAGE: usize = 128;
/// Maximum size of the responses in a message. A single response may exceed it.
const BYTES_PER_MESSAGE: usize = 1 << 20;
/// Interval of health feedback on a stream.
const HEALTH_PERIOD: Duration = Duration::from_secs(1);

/// Maximum delay of the response to `Empty`: one day, which cannot overflow a timer.
const DELAY_MS_MAX: u64 = 24 * 3600 * 1000;

struct Stream {
    service: Rc<TikvService>,
    responses: RefCell<VecDeque<Command>>,
    response_ready: Notify,
    capacity_freed: Notify,
    in_flight: Cell<usize>,
    /// The pessimistic lock requests among `in_flight` that have no response yet.
    locks: Cell<usize>,
    is_reading: Cell<bool>,
    /// Delayed responses to `Empty`. The client chooses the delay, so these tasks are cancelled with the stream.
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
    fn respond(&self, id: u64, tag: u32, body: Bytes) {
        if tag == tag::PESSIMISTIC_LOCK {
            self.locks.set(self.locks.get() - 1);
        }
        self.responses.borrow_mut().push_back(Command { id, tag, body });
        self.response_ready.notify();
    }

    /// Responds with the result of a unary call. `Unavailable` becomes a response without a command (tag 0), which
    /// client-go treats as a failed call.
    fn respond_with_result(&self, id: u64, tag: u32, result: Result<Bytes, Status>) {
        match result {
            Ok(body) => self.respond(id, tag, body),
            Err(status) if status.code == Code::Unavailable => self.respond(id, 0, Bytes::new()),
            Err(status) => self.respond(id, tag, encode_region_error(tag, &text_error(status.message))),
        }
    }
}

/// Serves one stream until the client closes it and all responses are sent.
pub(crate) async fn serve(
    service: Rc<TikvService>,
    mut inbound: Box<dyn RawInbound>,
    outbound: Rc<dyn RawOutbound>,
) -> Result<(), Status> {
    let stream = Rc::new(Stream {
        service,
        responses: RefCell::default(),
        response_ready: Notify::new(),
        capacity_freed: Notify::new(),
        in_flight: Cell::new(0),
        locks: Cell::new(0),
        is_reading: Cell::new(true),
        delayed: RefCell::default(),
        next_delayed: Cell::new(0),
    });
    let reader = async {
        let result = read(&stream, &mut inbound).await;
        stream.is_reading.set(false);
        stream.response_ready.notify();
        result
    };
    let (read, written) = futures_util::join!(reader, write(&stream, outbound));
    read.and(written)
}

async fn read(stream: &Rc<Stream>, inbound: &mut Box<dyn RawInbound>) -> Result<(), Status> {
    loop {
        while stream.in_flight.get() - stream.locks.get() >= IN_FLIGHT_MAX {
            stream.capacity_freed.notified().await;
        }
        let Some(message) = poll_fn(|cx| inbound.poll_message(cx)).await else { return Ok(()) };
        let message = message?;
        count(&stream.service.metrics.batches);
        let commands = shallow::batch_commands(&message).map_err(Status::from)?;
        start(stream, commands)?;
    }
}

/// Starts the commands of one message. Local raw puts and gets are grouped; other cores get one message each.
fn start(stream: &Rc<Stream>, commands: Vec<Command>) -> Result<(), Status> {
    let arrived = executor::now();
    let service = &stream.service;
    // A message for another cluster closes the stream before any of its commands starts.
    for command in commands.iter().filter(|command| command::is_supported(command.tag)) {
        service.check_cluster(&command.body)?;
    }
    let mut local = Vec::with_capacity(commands.len());
    stream.in_flight.set(stream.in_flight.get() + commands.len());
    for command in commands {
        if command.tag == tag::PESSIMISTIC_LOCK {
            stream.locks.set(stream.locks.get() + 1);
            if stream.locks.get() > LOCKS_MAX {
                let reason = "too many requests wait for locks".into();
                let error = errors::region_error(RegionError::ServerIsBusy { reason, backoff_ms: 100 });
                stream.respond(command.id, command.tag, encode_region_error(command.tag, &error));
                continue;
            }
        }
        if command.tag == tag::EMPTY {
            start_empty(stream, command);
            continue;
        }
        if command.tag == tag::GET_HEALTH_FEEDBACK {
            let response =
                kvrpcpb::GetHealthFeedbackResponse { health_feedback: Some(health(service)), ..Default::default() };
            stream.respond(command.id, command.tag, response.encode_to_vec().into());
            continue;
        }
        if !command::is_supported(command.tag) {
            // A response without a command tells the client that the command is unsupported.
            stream.respond(command.id, 0, Bytes::new());
            continue;
        }
        let Ok(region) = region_of(&command.body) else {
            respond_malformed(stream, &command);
            continue;
        };
        let core = service.host.route(region);
        if core == service.host.core {
            local.push(command);
        } else {
            start_remote(stream, core, command, arrived);
        }
    }
    let (groups, singles) = group_by_context(local, |command| (command.tag == tag::RAW_PUT).then_some(&command.body));
    groups.into_iter().for_each(|puts| start_puts(stream, puts, arrived));
    let (groups, singles) = group_by_context(singles, |command| (command.tag == tag::RAW_GET).then_some(&command.body));
    groups.into_iter().for_each(|gets| start_gets(stream, gets, arrived));
    singles.into_iter().for_each(|command| start_local(stream, command, arrived));
    Ok(())
}

fn start_empty(stream: &Rc<Stream>, command: Command) {
    let request = tikvpb::BatchCommandsEmptyRequest::decode(command.body).unwrap_or_default();
    let response = tikvpb::BatchCommandsEmptyResponse { test_id: request.test_id }.encode_to_vec();
    if request.delay_time == 0 {
        return stream.respond(command.id, tag::EMPTY, response.into());
    }
    let number = stream.next_delayed.get();
    stream.next_delayed.set(number + 1);
    let weak = Rc::downgrade(stream);
    let task = executor::spawn_local(Class::Foreground, async move {
        executor::sleep(Duration::from_millis(request.delay_time.min(DELAY_MS_MAX))).await;
        if let Some(stream) = weak.upgrade() {
            stream.delayed.borrow_mut().remove(&number);
            stream.respond(command.id, tag::EMPTY, response.into());
        }
    });
    stream.delayed.borrow_mut().insert(number, task);
}

fn respond_malformed(stream: &Stream, command: &Command) {
    let error = text_error("failed to decode the request".into());
    stream.respond(command.id, command.tag, encode_region_error(command.tag, &error));
}

/// Runs a command on this core. No task is spawned if it completes at once, as cached reads do.
fn start_local(stream: &Rc<Stream>, command: Command, arrived: Instant) {
    let mut work = stream.service.execute(command.tag, command.body.clone(), arrived, None);
    if let Some(result) = (&mut work).now_or_never() {
        return finish(stream, command, result, arrived);
    }
    let stream = stream.clone();
    executor::spawn_local(Class::Foreground, async move {
        let result = work.await;
        finish(&stream, command, result, arrived);
    });
}

/// Runs raw puts on this core as one write, or individually if that write is rejected.
fn start_puts(stream: &Rc<Stream>, puts: RequestGroup<Command>, arrived: Instant) {
    let stream = stream.clone();
    executor::spawn_local(Class::Foreground, async move {
        match stream.service.put_group(&puts, |command| &command.body, arrived).await {
            Some(response) => {
                puts.requests.iter().for_each(|command| stream.respond(command.id, command.tag, response.clone()));
            }
            None => puts.requests.into_iter().for_each(|command| start_local(&stream, command, arrived)),
        }
    });
}

/// Serves raw gets on this core from one snapshot, and the remaining ones individually.
fn start_gets(stream: &Rc<Stream>, gets: RequestGroup<Command>, arrived: Instant) {
    let responses = stream.service.get_group(&gets, |command| &command.body, arrived);
    for (command, response) in gets.requests.into_iter().zip(responses) {
        match response {
            Some(response) => stream.respond(command.id, command.tag, response),
            None => start_local(stream, command, arrived),
        }
    }
}

fn start_remote(stream: &Rc<Stream>, core: base::CoreId, command: Command, arrived: Instant) {
    count(&stream.service.metrics.hops);
    let (weak, sent) = (Rc::downgrade(stream), command.clone());
    let on_response = move |result| {
        if let Some(stream) = weak.upgrade() {
            finish(&stream, sent, result, arrived);
        }
    };
    if stream.service.host.forward(core, (command.tag, command.body.clone()), arrived, None, on_response).is_err() {
        retry(stream, command, arrived);
    }
}

fn finish(stream: &Rc<Stream>, command: Command, result: RemoteResponse, arrived: Instant) {
    match result {
        RemoteResponse::Bytes(body) => stream.respond(command.id, command.tag, body),
        RemoteResponse::Undetermined => {
            stream.respond_with_result(command.id, command.tag, undetermined::response(command.tag))
        }
        RemoteResponse::Malformed(_) => respond_malformed(stream, &command),
        RemoteResponse::NeedsReroute(_) => retry(stream, command, arrived),
    }
}

/// Retries a command on the unary path, which waits for a migrating region or a full mailbox.
fn retry(stream: &Rc<Stream>, command: Command, arrived: Instant) {
    let stream = stream.clone();
    executor::spawn_local(Class::Foreground, async move {
        executor::sleep(Duration::from_millis(1)).await;
        let Command { id, tag, body } = command;
        stream.respond_with_result(id, tag, stream.service.call(tag, body, arrived, None).await);
    });
}

/// Sends responses as they become ready, batching those that are queued.
async fn write(stream: &Rc<Stream>, outbound: Rc<dyn RawOutbound>) -> Result<(), Status> {
    let mut health_sent: Option<Instant> = None;
    loop {
        let responses = take_responses(stream);
        if responses.is_empty() {
            if !stream.is_reading.get() && stream.in_flight.get() == 0 {
                return Ok(());
            }
            stream.response_ready.notified().await;
            continue;
        }
        let now = executor::now();
        // client-go reads the health feedback from the batch message, not from the `GetHealthFeedback` response in it.
        let is_requested = responses.iter().any(|response| response.tag == tag::GET_HEALTH_FEEDBACK);
        let due = is_requested || health_sent.is_none_or(|sent| now.since(sent) >= HEALTH_PERIOD);
        let health = due.then(|| health(&stream.service));
        if due {
            health_sent = Some(now);
        }
        let mut message = Some(shallow::encode_batch_response(&responses, health.as_ref()));
        count(&stream.service.metrics.batch_responses);
        poll_fn(|cx| outbound.poll_send(cx, &mut message)).await?;
        stream.in_flight.set(stream.in_flight.get() - responses.len());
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

/// Returns a score from 1 (healthy) to 100. Clients send replica reads to other stores while it is high.
fn slow_score(service: &TikvService) -> i32 {
    let node = &service.host.node;
    // `stalls` is the number of shards whose Raft log is stalled.
    match (node.resources.stalls.load(Ordering::Relaxed) > 0, node.resources.storage.is_throttled()) {
        (true, _) => 100,
        // The lowest score at which client-go prefers other replicas.
        (false, true) => 80,
        (false, false) => 1,
    }
}

/// Returns the store's health feedback for clients.
pub(crate) fn health(service: &TikvService) -> kvrpcpb::HealthFeedback {
    kvrpcpb::HealthFeedback {
        store_id: service.host.node.store.0,
        feedback_seq_no: executor::unix_time().millis(),
        slow_score: slow_score(service),
    }
}
